"""Parsing and formatting of rates, sizes and durations."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import ConfigError
from p2pfl.support.units import bytes_per_s, duration_text, size_text

RATES = {
    "1000000": 1e6,
    "1_000_000": 1e6,
    "1e6": 1e6,
    "0": 0.0,
    "70000 B/s": 7e4,
    "70000/s": 7e4,
    "500k": 5e5,
    "500 KB/s": 5e5,
    "1MB": 1e6,
    "1mb": 1e6,
    ".5 MB / s": 5e5,
    "1GB/s": 1e9,
    "100KiB": 102_400.0,
    "1 mib/s": 1_048_576.0,
    "2Mi": 2_097_152.0,
    "1GiB": 1_073_741_824.0,
}


@pytest.mark.parametrize(("text", "rate"), RATES.items())
def test_a_rate_is_read_as_people_write_it(text: str, rate: float) -> None:
    assert bytes_per_s(text) == rate


@pytest.mark.parametrize("text", ["", "MB", "/s", "1TB", "fast", "1MB/h", "1,5MB", "1 2MB", "-1"])
def test_an_invalid_rate_shows_an_example(text: str) -> None:
    with pytest.raises(ConfigError, match="is no rate; give bytes per second, as in"):
        bytes_per_s(text)


@pytest.mark.parametrize("text", ["8Mbit", "8 Mbit/s", "8Mbps", "64kbits", "8Mb", "1 Gb / s"])
def test_bits_are_refused_and_not_taken_for_bytes(text: str) -> None:
    with pytest.raises(ConfigError, match="counts bits, of which 8 are a byte; give bytes"):
        bytes_per_s(text)


@given(st.text())
def test_any_text_is_a_rate_or_a_clear_error(text: str) -> None:
    try:
        assert bytes_per_s(text) >= 0
    except ConfigError as error:
        assert "give bytes per second" in str(error)


def test_sizes_and_durations_have_three_digits_and_a_unit() -> None:
    assert [size_text(n) for n in (0, 999, 1000, 3_140_000, 2e13)] == [
        *("0 B", "999 B", "1 kB", "3.14 MB", "20 TB"),
    ]
    assert [duration_text(s) for s in (0.5, 42, 3900, 270_000)] == [
        *("0.5 s", "42 s", "1:05:00", "3 days, 3:00:00"),
    ]
