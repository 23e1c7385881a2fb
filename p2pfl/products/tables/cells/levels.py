"""Reads a column as categories."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from p2pfl.products.tables.cells.conversion import Field
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.columns.table import MISSING, Categories, level_key
from p2pfl.support.readers.numbers import parse_number


@dataclass(frozen=True)
class Levels:
    """The different texts of a column, as far as they were counted.

    Attributes:
        column: of the rows that were counted.
        is_whole: False if counting stopped, far beyond `limits.LEVELS_MAX`.
    """

    column: Categories
    is_whole: bool


def count_levels(
    column: Field, *, limit: int | None = 2 * limits.LEVELS_MAX, is_private: bool = False
) -> Levels:
    """Read a column as categories; spellings with one `level_key` are one level.

    Args:
        column: its cells.
        limit: counting stops after the piece that brings more different texts than this.
        is_private: see `ReadOptions`.
    """
    spellings, codes = column.cells.distinct(limit)
    rows = np.bincount(codes, minlength=len(spellings))
    keys = [level_key(spelling) for spelling in spellings]
    missing = column.missing.among(keys, are_numbers=column.look == "number", is_private=is_private)
    commonest = {keys[at]: spellings[at] for at in np.argsort(-rows, kind="stable")[::-1].tolist()}
    ordered = sorted(commonest.keys() - missing, key=_numbers_first)
    index = {key: code for code, key in enumerate(ordered)}
    recoded = np.array([index.get(key, MISSING) for key in keys], np.int32)[codes]
    levels = tuple(" ".join(commonest[key].split()) for key in ordered)
    kept = [
        " ".join(one.split()) if key in index else None
        for one, key in zip(spellings, keys, strict=True)
    ]
    spelled = sorted(set(filter(None, kept)))
    apart = None
    if len(spelled) > len(levels):
        places = {spelling: code for code, spelling in enumerate(spelled)}
        by_cell = np.array([places[one] if one else MISSING for one in kept], np.int32)
        apart = Categories(column.name, tuple(spelled), by_cell[codes])
    return Levels(Categories(column.name, levels, recoded, apart), len(codes) == len(column.cells))


def _numbers_first(key: str) -> tuple[bool, float, str]:
    value = parse_number(key)
    return value is None, value or 0.0, key
