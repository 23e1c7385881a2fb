"""Types the columns that a model learns from: by their cells, where no kind is given."""

from __future__ import annotations

import re
from collections import Counter

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.products.tables.cells import identifiers
from p2pfl.products.tables.cells.conversion import Converter, Field, stray_error
from p2pfl.products.tables.cells.dates import readings, unix_date
from p2pfl.products.tables.cells.editions import Rule
from p2pfl.products.tables.cells.levels import Levels, count_levels
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.columns.table import Categories, Column, Numbers
from p2pfl.support import shell
from p2pfl.support.readers.columns import BREAK, NumberColumn
from p2pfl.support.readers.grid import quoted
from p2pfl.support.readers.numbers import ParsedNumbers

_SCALE_STEPS = 12
"""Numbers and words with so few values, such as 1, 2, 3 and "4+", are the levels of a scale."""

_SUBJECTS_MIN = 10
"""With so many values, a column called `patient` names persons, however often each repeats."""

_PADDED = re.compile(r"\x00(0[0-9]+) *(?=\x00)")
_VERSION = re.compile(r"\d+(\.\d+)+")
_VERSION_WORDS = {"version", "ver", "firmware", "revision", "rev", "build", "section", "chapter"}
_NO_DATE = re.compile(r"^(?!.*\bdate\b).+ at \w")
"""Quantities such as `weight_at_birth`, whose 3400 is no spreadsheet's date."""
_TIME_WORDS = {"time", "ts", "epoch", "unix", "created", "updated"}
_QUANTITY = re.compile(r"[-+]?\d[\d.,]* ?([^\W\d_][^\d]{0,7}|°.?)")
_WITH_UNIT = re.compile(
    r"([$€£¥₹]|CHF|EUR|GBP|USD|) ?[-+<>≤≥~]? ?(\d[\d.,]*)\s*"
    r"((?:[^\W\d_]|[°/$€£¥₹‰\"'(\[*\xd7]|(?<=\s)10[\^*]).{0,19}|)"
)
"""Wider than `_QUANTITY`, which decides a column's use and so must stay as it is."""
_UNITS_MAX = 3


def guess(column: Field, converter: Converter) -> Column | str:
    """Read a column as what its cells show; return the reason instead if it is of no use.

    Raises:
        ConfigError: a cell is a stray or ambiguous, or the column has too many levels.
    """
    options = converter.options
    if options.follows(Rule.TYPED_COLUMNS) and (found := _special(column, converter)) is not None:
        return found
    if column.look == "number":
        parsed = converter.parse_numbers(column)
        if identifiers.is_numeric_identifier(column.name, parsed.values):
            if all(unix_date(cell) is not None for cell in column.sample) and _is_time(column):
                converter.notes.append(f"{column.option('--kind', 'date')} reads Unix times")
            return identifiers.IDENTIFIER
        if not len(parsed.strays):
            return _numbers_or_codes(column, parsed, converter)
        if has_slips(column, parsed):
            raise stray_error(column, parsed, "a number", is_guess=True)
    elif column.look == "date":
        return converter.dates(column)
    levels = count_levels(column)
    if _may_have_code_na(column, levels.column):
        converter.notes.append(
            f"'NA' in {quoted(column.name)} counts as missing; if it is a code, give "
            f"{column.option('--not-missing', 'NA')}"
        )
    found = _category(levels, converter)
    is_explained = isinstance(found, str) and _unit(levels.column.levels)
    if not is_explained and (cause := unit_as_cause(levels.column)):
        converter.warnings.append(
            f"{cause}, or give {column.option('--kind', 'category')} if the values are codes"
        )
    return found


def unit_as_cause(column: Categories) -> str | None:
    """Say so if nearly all levels are numbers with a unit, and more than a scale has."""
    if len(column.levels) <= _SCALE_STEPS:
        return None
    parts = [found for found in map(_WITH_UNIT.fullmatch, column.levels) if found]
    examples = {unit: one[0] for one in reversed(parts) if (unit := one[1] or one[3])}
    has_few_units = 0 < len(set(map(str.casefold, examples))) <= _UNITS_MAX
    is_measured = len({one[2] for one in parts}) > _SCALE_STEPS
    if not (has_few_units and is_measured and len(parts) >= 0.8 * len(column.levels)):
        return None
    unit, example = min(examples.items())
    return (
        f"{quoted(column.name)} is read as {len(column.levels):,} different texts and not as "
        f"numbers, because of the unit {quoted(unit)} in cells such as {quoted(example)}; move the "
        "unit to the header"
    )


def _special(column: Field, converter: Converter) -> Column | str | None:
    """Type persons, durations, stored categories and false dates; None for all else."""
    has_messages = identifiers.holds_messages(column.name, column.sample, _word_counter(converter))
    if has_messages and converter.options.follows(Rule.MESSAGES):
        return identifiers.FREE_TEXT
    is_called_person = identifiers.names_subject(column.name)
    if converter.options.follows(Rule.PERSONAL_COLUMNS) and not has_messages:
        is_called_person = identifiers.names_person(column.name, has_texts=column.look != "number")
    if is_called_person and len(column.cells.distinct(_SUBJECTS_MIN)[0]) >= _SUBJECTS_MIN:
        return identifiers.IDENTIFIER
    if column.has_durations:
        parsed = converter.parse_hours(column)
        return None if len(parsed.strays) else converter.hours(column, parsed)
    if column.look == "date" and _NO_DATE.search(" ".join(identifiers.name_words(column.name))):
        parsed = converter.parse_numbers(column)
        return None if len(parsed.strays) else Numbers(column.name, parsed.values)
    is_coded = column.look == "number" and column.is_category
    is_version = column.look == "date" and not column.is_called_date and _has_versions(column)
    return _category(count_levels(column), converter) if is_coded or is_version else None


def _has_versions(column: Field) -> bool:
    """Whether cells such as 2.1.10 are versions, by the name or since many are no dates."""
    if not all(_VERSION.fullmatch(cell.strip()) for cell in column.sample):
        return False
    others = sum(not readings(cell) for cell in column.sample)
    is_named = bool(_VERSION_WORDS & set(identifiers.name_words(column.name)))
    return is_named or others > len(column.sample) / 10


def _is_time(column: Field) -> bool:
    return column.is_called_date or bool(_TIME_WORDS & set(identifiers.name_words(column.name)))


def _numbers_or_codes(column: Field, parsed: ParsedNumbers, converter: Converter) -> Column:
    """Whole numbers with zeros in front are codes, unless they are too many for a category."""
    numbers = Numbers(column.name, parsed.values)
    example = padded_code(column, numbers)
    if example is None:
        return numbers
    seen = f"{quoted(column.name)} has zeros in front, as in {quoted(example)}"
    levels = count_levels(column)
    if (
        converter.options.follows(Rule.TYPED_COLUMNS)
        and len(levels.column.levels) <= limits.LEVELS_MAX
    ):
        found = _category(levels, converter) if levels.is_whole else None
        if isinstance(found, Categories):
            option = column.option("--kind", "number")
            converter.notes.append(f"{seen}, so it holds codes; {option} makes it a quantity")
            return found
    converter.notes.append(f"{seen}; if it holds codes, give {column.option('--kind', 'category')}")
    return numbers


def padded_code(column: Field, numbers: Numbers) -> str | None:
    """Return a cell such as 01067, if all are whole and the name is not that of a quantity."""
    if isinstance(column.cells, NumberColumn) or identifiers.is_quantity(column.name):
        return None
    if (numbers.values % 1 > 0).any() or (numbers.values < 0).any():
        return None
    for piece in column.cells.pieces():
        for found in _PADDED.finditer(f"{BREAK}{piece.text()}{BREAK}"):
            if float(found[1]) not in column.missing.numbers:
                return found[1]
    return None


def _may_have_code_na(column: Field, found: Categories) -> bool:
    """Whether NA stands among other codes of two capitals, as North America and Namibia do."""
    is_coded = all(len(level) == 2 and level.isupper() for level in found.levels)
    if not is_coded or len(found.levels) < 2 or not found.is_missing.any():
        return False
    return "NA" in column.distinct[0] and column.missing.is_blank("NA")


def has_slips(column: Field, parsed: ParsedNumbers) -> bool:
    """Whether the texts among a column's numbers are slips, rather than levels or codes."""
    numbers = parsed.values[~np.isnan(parsed.values)]
    texts = Counter(column.cells[row].strip().casefold() for row in parsed.strays[:1000].tolist())
    if len(np.unique(numbers)) + len(texts) <= _SCALE_STEPS:
        is_rare = len(parsed.strays) == 1 or len(parsed.strays) < len(numbers) / 100
        return is_rare and len(numbers) > 1
    has_fractions = bool((numbers != np.round(numbers)).any())
    return has_fractions or len(texts) <= 5 or len(parsed.strays) <= len(numbers) / 20


def _word_counter(converter: Converter) -> identifiers.WordCounter:
    is_any_script = converter.options.follows(Rule.UNSPACED_TEXT)
    return identifiers.count_words if is_any_script else identifiers.count_spaced_words


def _category(levels: Levels, converter: Converter) -> Categories | str:
    column = levels.column
    filled = int(column.counts.sum())
    if unit := _unit(column.levels):
        return f"numbers with a unit, such as {unit}, which belongs in the header"
    count = _word_counter(converter)
    if reason := identifiers.why_no_category(column.name, column.levels, filled, count):
        return reason
    if identifiers.names_files(column.name, column.levels):
        return identifiers.FILE_NAMES
    if not levels.is_whole or len(column.levels) > limits.LEVELS_MAX:
        raise ConfigError(
            f"column {quoted(column.name)} has more than {limits.LEVELS_MAX:,} different values, "
            f"which is the limit; group them, or give --ignore {shell.quote(column.name)}"
        )
    return column


def _unit(levels: tuple[str, ...]) -> str | None:
    """Return an example if many levels are all like "72 kg"."""
    if len(levels) <= 64:
        return None
    units = {found and found[1].casefold() for found in map(_QUANTITY.fullmatch, levels)}
    return quoted(levels[0]) if None not in units and len(units) <= 3 else None
