"""Untrusted TOML gives plain values or a clear error."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import ConfigError
from p2pfl.support.toml import DEPTH_MAX, parse_toml


def test_text_and_bytes_give_the_same_values() -> None:
    text = 'name = "Küche"\n[a.b]\nc = [1, 2.5, true]\nd = 2020-01-01\n'
    assert parse_toml(text) == parse_toml(text.encode())
    assert parse_toml(text)["a"]["b"]["c"] == [1, 2.5, True]


def test_integers_of_64_bits_are_taken_and_no_longer_ones() -> None:
    assert parse_toml(f"a = {2**63 - 1}\nb = {-(2**63)}") == {"a": 2**63 - 1, "b": -(2**63)}
    assert math.isinf(parse_toml("a = inf")["a"])
    for value in (2**63, -(2**63) - 1):
        with pytest.raises(ConfigError, match=r"'a.b' is an integer of 64 bits, expected -2\^63"):
            parse_toml(f"[a]\nb = [{value}]")
    with pytest.raises(ConfigError, match=r"'a' is an integer of 20000 bits"):
        parse_toml("a = 0x" + "f" * 5000)
    with pytest.raises(ConfigError, match=r"not TOML: Exceeds the limit"):
        parse_toml("a = " + "9" * 5000)


@pytest.mark.parametrize(
    "text",
    [
        "a = " + "[" * 5000,
        "a = " + "{b = " * 5000,
        "a = " + "[" * (DEPTH_MAX + 1) + "]" * (DEPTH_MAX + 1),
        ".".join("a" * 3000) + " = 1",
        "[" + ".".join("a" * 3000) + "]",
    ],
)
def test_excessive_nesting_is_a_config_error(text: str) -> None:
    with pytest.raises(ConfigError, match=f"nested deeper than {DEPTH_MAX}|not TOML"):
        parse_toml(text)


def test_nesting_up_to_the_limit_is_accepted() -> None:
    assert parse_toml("a = " + "[" * (DEPTH_MAX - 1) + "]" * (DEPTH_MAX - 1))


@given(st.binary(max_size=60) | st.text(max_size=60))
def test_any_input_gives_a_table_or_a_config_error(text: str | bytes) -> None:
    try:
        found = parse_toml(text)
    except ConfigError as error:
        assert str(error)
    else:
        assert isinstance(found, dict)
