"""Finds the columns that say which rows belong together, such as the visits of one patient.

Only hashes of their cells are kept.
"""

from __future__ import annotations

import numpy as np

from p2pfl.products.tables.cells import identifiers
from p2pfl.products.tables.cells.conversion import Field
from p2pfl.products.tables.columns.table import Groups, text_hash
from p2pfl.support.readers.columns import NumberColumn, RawColumn

_SUBJECTS_MIN = 5
"""With fewer values, a column called `patient` is a flag or a role."""
_REPEATED_SHARE = 0.05
"""Of an identifier that is not called one; namesakes and chance repeat fewer of its cells."""


def read_groups(column: Field) -> Groups:
    """Read a column as groups; `P7`, `p7`, and also `7`, `007` and `7.0`, are one."""
    texts, codes = column.distinct
    bits = [0 if column.missing.means_none(text) else text_hash(_key(text)) for text in texts]
    return Groups(column.name, np.array(bits, np.uint64)[codes])


def repeating_identifier(column: Field) -> Groups | None:
    """Read a column that is, or is called, an identifier; None if it does not repeat."""
    if not has_repeats(column.cells):
        return None
    groups = read_groups(column)
    filled = int(groups.sizes.sum())
    repeats = filled - len(groups.sizes)
    if identifiers.names_subject(column.name):
        is_identifier = len(groups.sizes) >= _SUBJECTS_MIN
    elif identifiers.names_identifier(column.name):
        is_identifier = identifiers.is_varied(len(groups.sizes), filled)
    else:
        is_identifier = repeats >= _REPEATED_SHARE * filled
    return groups if repeats and is_identifier else None


def repeating_files(column: Field) -> Groups | None:
    """Read a column of file names, whose rows describe one file each; None if none repeats."""
    return read_groups(column) if has_repeats(column.cells) else None


def likeliest_first(found: list[Groups]) -> tuple[Groups, ...]:
    """Persons come before other things, and a few large groups before many small ones."""

    def rank(groups: Groups) -> tuple[bool, bool, int, str]:
        name = groups.name
        is_named = identifiers.names_identifier(name)
        return not identifiers.names_subject(name), not is_named, len(groups.sizes), name

    return tuple(sorted(found, key=rank))


def has_repeats(cells: RawColumn) -> bool:
    """Without a string for each row in memory, since most identifiers never repeat."""
    if isinstance(cells, NumberColumn):
        values = np.sort(cells.values)
    else:
        values = np.sort(np.fromiter(map(hash, filter(None, cells)), np.int64))
    return bool((values[1:] == values[:-1]).any())


def _key(text: str) -> str:
    return text.strip().casefold().removesuffix(".0").lstrip("0")
