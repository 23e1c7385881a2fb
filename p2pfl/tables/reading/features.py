"""Types the columns that a model learns from: by their cells, where no kind is given."""

from __future__ import annotations

import re
import shlex
from collections import Counter

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.tables.cells import identifiers
from p2pfl.tables.cells.conversion import Converter, Field, stray_error
from p2pfl.tables.cells.levels import Levels, count_levels
from p2pfl.tables.columns import limits
from p2pfl.tables.columns.table import Categories, Column, Dates, Numbers
from p2pfl.tables.readers.grid import quoted
from p2pfl.tables.readers.numbers import ParsedNumbers

_SCALE_STEPS = 12
"""Numbers and words with so few values, such as 1, 2, 3 and "4+", are the levels of a scale."""

_QUANTITY = re.compile(r"[-+]?\d[\d.,]* ?([^\W\d_][^\d]{0,7}|°.?)")


def guess(column: Field, converter: Converter) -> Column | str:
    """Read a column as what its cells show; return the reason instead if it is of no use.

    Raises:
        ConfigError: a cell is a stray or ambiguous, or the column has too many levels.
    """
    if column.look == "number":
        parsed = converter.parse_numbers(column)
        if not len(parsed.strays):
            is_identifier = identifiers.is_numeric_identifier(column.name, parsed.values)
            return identifiers.IDENTIFIER if is_identifier else Numbers(column.name, parsed.values)
        if identifiers.is_numeric_identifier(column.name, parsed.values):
            return identifiers.IDENTIFIER
        if has_slips(column, parsed):
            raise stray_error(column, parsed, "a number", is_guess=True)
    elif column.look == "date":
        parsed = converter.parse_dates(column)
        if len(parsed.strays):
            raise converter.date_error(column, parsed)
        return Dates(column.name, parsed.values)
    return _category(count_levels(column))


def has_slips(column: Field, parsed: ParsedNumbers) -> bool:
    """Whether the texts among a column's numbers are slips, rather than levels or codes."""
    numbers = parsed.values[~np.isnan(parsed.values)]
    texts = Counter(column.cells[row].strip().casefold() for row in parsed.strays[:1000].tolist())
    if len(np.unique(numbers)) + len(texts) <= _SCALE_STEPS:
        is_rare = len(parsed.strays) == 1 or len(parsed.strays) < len(numbers) / 100
        return is_rare and len(numbers) > 1
    has_fractions = bool((numbers != np.round(numbers)).any())
    return has_fractions or len(texts) <= 5 or len(parsed.strays) <= len(numbers) / 20


def _category(levels: Levels) -> Categories | str:
    column = levels.column
    filled = int(column.counts.sum())
    if unit := _unit(column.levels):
        return f"numbers with a unit, such as {unit}, which belongs in the header"
    if reason := identifiers.why_no_category(column.name, column.levels, filled):
        return reason
    if not levels.is_whole or len(column.levels) > limits.LEVELS_MAX:
        raise ConfigError(
            f"column {quoted(column.name)} has more than {limits.LEVELS_MAX:,} different values, "
            f"which is the limit; group them, or give --ignore {shlex.quote(column.name)}"
        )
    return column


def _unit(levels: tuple[str, ...]) -> str | None:
    """Return an example if many levels are all like "72 kg"."""
    if len(levels) <= 64:
        return None
    units = {found and found[1].casefold() for found in map(_QUANTITY.fullmatch, levels)}
    return quoted(levels[0]) if None not in units and len(units) <= 3 else None
