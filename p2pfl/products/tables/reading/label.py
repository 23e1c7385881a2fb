"""Types the column to predict: two classes, many classes, or a quantity."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.products.tables.cells.conversion import Converter, Field, stray_error
from p2pfl.products.tables.cells.editions import Rule
from p2pfl.products.tables.cells.levels import count_levels
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.columns.table import MISSING, Categories, Kind, Numbers, level_key
from p2pfl.products.tables.reading.features import has_slips, padded_code, unit_as_cause
from p2pfl.support.readers.grid import quoted

BINARY = ("negative", "positive")
"""The classes under `--negative`."""

_CODES_MAX = 20
"""Whole numbers with more different values are a quantity."""


def read_label(column: Field, kind: Kind | None, converter: Converter) -> Numbers | Categories:
    """Read the label; rows may still lack it.

    Args:
        column: its cells.
        kind: None guesses: texts, two numbers, or a few small whole numbers are classes.
        converter: receives a note if numbers are taken for classes.

    Raises:
        ConfigError: a cell is a stray, or the values are dates or too many for classes.
    """
    if kind == "date" or (kind is None and column.look == "date"):
        raise ConfigError(
            f"the label {quoted(column.name)} holds dates, which cannot be predicted; "
            "add a column with a number of days, and name that"
        )
    if kind not in (None, "number", "category"):
        raise ConfigError(f"the label {quoted(column.name)} must be a number or a category")
    is_current = converter.options.follows(Rule.TYPED_COLUMNS)
    if kind == "number" or (kind is None and is_current and column.has_durations):
        return converter.numbers(column)
    if kind is None and column.look == "number":
        parsed = converter.parse_numbers(column)
        if len(parsed.strays) and has_slips(column, parsed):
            raise stray_error(column, parsed, "a number", is_guess=True)
        numbers = Numbers(column.name, parsed.values)
        is_coded = is_current and (column.is_category or _are_padded_codes(column, numbers))
        if not (len(parsed.strays) or is_coded or _are_codes(numbers)):
            return numbers
    classes = _classes(column, is_guess=kind is None, is_private=converter.options.is_private)
    if kind is None and column.look == "number" and len(classes.levels) > 2:
        converter.notes.append(
            f"the numbers in {quoted(column.name)} are taken as classes; --negative "
            f"{classes.levels[0]} makes two of them, {column.option('--kind', 'number')} a quantity"
        )
    if kind is None and (cause := unit_as_cause(classes)):
        option = column.option("--kind", "category")
        converter.warnings.append(f"the label {cause}, or give {option} if the values are classes")
    return classes


def _are_padded_codes(column: Field, label: Numbers) -> bool:
    known = label.values[~label.is_missing]
    is_few = len(np.unique(known)) <= min(limits.CLASSES_MAX, len(known) / 3)
    return is_few and padded_code(column, label) is not None


def _are_codes(label: Numbers) -> bool:
    known = label.values[~label.is_missing]
    values = np.unique(known)
    if len(values) <= 2:
        return True
    is_small = bool((values == np.round(values)).all() and np.ptp(values) < 100)
    return is_small and len(values) <= min(_CODES_MAX, max(5, len(known) / 3))


def _classes(column: Field, *, is_guess: bool, is_private: bool) -> Categories:
    levels = count_levels(column, is_private=is_private)
    found = levels.column
    filled = int(found.counts.sum())
    has_too_many = not levels.is_whole or len(found.levels) > limits.CLASSES_MAX
    hardly_repeats = is_guess and filled >= 20 and len(found.levels) > 0.8 * filled
    if is_guess and (has_too_many or hardly_repeats) and (cause := unit_as_cause(found)):
        raise ConfigError(f"the label {cause}")
    if has_too_many:
        raise ConfigError(
            f"the label {quoted(column.name)} has more than {limits.CLASSES_MAX:,} classes, which "
            "is the limit; group them, or name another column with --label"
        )
    if hardly_repeats:
        raise ConfigError(
            f"the label {quoted(column.name)} has {len(found.levels):,} different texts in "
            f"{filled:,} rows, such as {quoted(found.levels[0])}, so they are neither classes "
            "nor numbers; name another column with --label"
        )
    return found


def look_alike(label: Categories) -> tuple[str, str] | None:
    """Two classes that differ only in the order of their parts, or in the gaps between words."""
    seen: dict[tuple[str, ...], str] = {}
    for level, key in zip(label.levels, label.keys, strict=True):
        joined = re.sub(r"(?<=[^\W\d_])[\s_-]+(?=[^\W\d_])", "", key)
        parts = tuple(sorted(part.strip(" []'\"") for part in re.split(r"[|;]|,(?!\d)", joined)))
        if (first := seen.setdefault(parts, level)) != level:
            return first, level
    return None


def two_classes(label: Categories, negative: Sequence[str]) -> tuple[Categories, list[str]]:
    """Merge the classes into `BINARY`; also return the given values that no row has."""
    keys = label.keys
    given = [
        part
        for text in negative
        for part in ([text] if level_key(text) in keys else text.split(","))
    ]
    negatives = set(map(level_key, given))
    codes = np.array([*(int(key not in negatives) for key in keys), MISSING], np.int32)
    unseen = [text for text in given if level_key(text) not in keys]
    return Categories(label.name, BINARY, codes[label.codes]), unseen
