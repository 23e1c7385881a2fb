"""Why a site leaves a column out, as it tells the others.

The reader's own words may quote a cell, so only these codes are published.
"""

from __future__ import annotations

from p2pfl.products.tables.cells import identifiers
from p2pfl.products.tables.columns.table import Table

IDENTIFIER = "identifier"
REPEATING = "repeating"
"""It was taken for an identifier, though it is not called one and its values repeat."""
FREE_TEXT = "text"
FILE_NAMES = "files"
UNREADABLE = "unreadable"
GUESSES = frozenset({IDENTIFIER, REPEATING, FREE_TEXT, FILE_NAMES, UNREADABLE})

IGNORED = "ignored"
GROUP = "group"
UNLISTED = "unlisted"
KEPT_OUT = frozenset({IGNORED, GROUP, UNLISTED})
"""By the user's choice; see `Summary.naming_only`."""
UNNAMED = "unnamed"
UNTOLD = ""
"""Stands for the reason where a summary tells none."""

_CODES = {
    identifiers.IDENTIFIER: IDENTIFIER,
    identifiers.FREE_TEXT: FREE_TEXT,
    identifiers.FILE_NAMES: FILE_NAMES,
    "ignored": IGNORED,
    "the group": GROUP,
    "not in the spec": UNLISTED,
    "without a name": UNNAMED,
}


def reason_for(table: Table, name: str) -> str:
    """The code for one of `Table.left_out`."""
    code = _CODES.get(table.left_out[name], UNREADABLE)
    repeats = any(groups.name == name for groups in table.groups)
    if code == IDENTIFIER and repeats and not identifiers.names_identifier(name):
        return REPEATING
    return code


def taken_for_names(table: Table) -> list[str]:
    """The columns whose cells were taken to name their rows, or to describe them in prose."""
    guesses = (identifiers.IDENTIFIER, identifiers.FREE_TEXT, identifiers.FILE_NAMES)
    return [name for name, why in table.left_out.items() if why in guesses]


def revisable(table: Table) -> list[str]:
    """The columns that were left out by a guess which other sites can prove wrong.

    One that is called like the identifier or the name of a person is not among them: two sites
    that number their patients from 1 have the same values too.
    """
    return [
        name
        for name in taken_for_names(table)
        if table.left_out[name] != identifiers.FILE_NAMES and not identifiers.is_personal(name)
    ]
