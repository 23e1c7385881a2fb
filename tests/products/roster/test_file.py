"""The roster as people write it."""

from __future__ import annotations

import pytest

from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import SwarmKey, group_digits
from p2pfl.products.roster.file import read_roster

A, B, C = (digit * 32 for digit in "abc")
TWO = f'[sites]\nnorth = "{A}"\nsouth = "{B}"\n'
THREE = f'{TWO}east = "{C}"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_ids_are_read_as_they_are_printed_and_in_any_usual_encoding(tmp_path, encoding):
    text = f'colluding = 2\n{TWO}"St. Jürgen" = "{group_digits(C).upper()}"\n'
    (tmp_path / "r").write_text(text, encoding, newline="\r\n")
    roster = read_roster(tmp_path / "r")
    assert roster.names == {A: "north", B: "south", C: "St. Jürgen"}
    assert roster.colluding == 2


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("", "it lists no sites"),
        (f'north = "{A}"', "it lists no sites"),
        (TWO, "each would read the other's figures"),
        (f'{TWO}east = "{A}"', "north and east have the same id"),
        (f'{TWO}north = "{C}"', "not TOML"),
        (f'{TWO}" north" = "{C}"', "a name of its own"),
        (f'{TWO}east = "{C[1:]}"', "site east: .* is not a node id"),
        (f"{TWO}east = 12", "put its id in double quotes"),
        (f'{TWO}st.mary = "{C}"', "a name that has a dot"),
        (f"{THREE}colluding = 2", r"move it above \[sites\]"),
        (f"colluding = 3\n{THREE}", "must be 1 to 2"),
        (f"colluding = true\n{THREE}", "a whole number"),
        (f"coluding = 1\n{THREE}", "unknown key 'coluding'"),
    ],
)
def test_a_mistake_is_one_sentence(tmp_path, text, sentence):
    (tmp_path / "r").write_text(text)
    with pytest.raises(ConfigError, match=f"^--roster .*{sentence}"):
        read_roster(tmp_path / "r")


def test_a_key_in_place_of_an_id_is_not_repeated(tmp_path):
    key = SwarmKey.new().text
    (tmp_path / "r").write_text(f'{TWO}east = "{key}"')
    with pytest.raises(ConfigError, match="is not a node id") as error:
        read_roster(tmp_path / "r")
    assert key[-10:] not in str(error.value)
