"""Converts the cells of one column to numbers or dates, and guesses what they are.

What a column does not show by itself, its decimal mark or its order of day and month, it takes from
the other columns. What none shows is an error that names the cell and the option. With
privacy no row may change how another is read, so any spelling but the default needs its option.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from itertools import filterfalse

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.products.tables.cells.dates import (
    ORDERS,
    Order,
    has_offset,
    is_iso,
    numeric_date,
    parse_dates,
    possible_orders,
    readings,
)
from p2pfl.products.tables.cells.durations import is_certain, parse_hours
from p2pfl.products.tables.cells.files import Locator, inline
from p2pfl.products.tables.cells.identifiers import name_words
from p2pfl.products.tables.cells.missing import Missing
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns.table import Dates, Kind, Numbers
from p2pfl.support import shell
from p2pfl.support.readers.columns import BREAK, NumberColumn, RawColumn, TextColumn
from p2pfl.support.readers.grid import name_key, quoted
from p2pfl.support.readers.numbers import (
    Mark,
    ParsedNumbers,
    decide_mark,
    first_ambiguous,
    parse_number,
    parse_numbers,
    proven_marks,
)

PRIVATE_HINT = "with --epsilon that is not taken from the rows, so give"

_SAMPLE_CELLS = 200
_DATE_WORDS = {"date", "datum", "fecha", "dob", "birthdate", "birthday", "timestamp", "at"}
_MARK_HINT = "name the decimal mark with --decimal . or --decimal ,"
_TYPICAL_FACTOR = 10
"""A value within this factor of a column's typical one fits the column."""
_FRACTION_MAX = 2
"""A column whose typical value is larger does not hold percentages as fractions."""
_TRUTH = {"true": "1", "false": "0"}


class CellError(ConfigError):
    """A cell cannot be read; the text begins with its row and column."""


@dataclass(eq=False)
class Field:
    """A column on its way to a type.

    Attributes:
        name: as the header spells it.
        cells: its texts.
        row_numbers: (rows,) for messages.
        missing: its spellings of "no value".
        is_category: the source stores it as one.
    """

    name: str
    cells: RawColumn
    row_numbers: NDArray[np.int64]
    missing: Missing
    is_category: bool = False

    @cached_property
    def look(self) -> Kind:
        """What most of its cells are; a column without values counts as numbers."""
        sample = self.sample
        if 2 * sum(parse_number(cell) is not None for cell in sample) >= len(sample):
            return "date" if self._has_numeric_dates(sample) else "number"
        if 2 * sum(bool(readings(cell)) for cell in sample) > len(sample):
            return "date"
        return "category"

    @cached_property
    def has_durations(self) -> bool:
        """Whether most of its cells are durations or times of day, with their seconds."""
        return self.look == "category" and 2 * sum(map(is_certain, self.sample)) > len(self.sample)

    @cached_property
    def marks(self) -> set[Mark]:
        """The decimal marks that its cells prove."""
        return proven_marks(self.cells) if self.look == "number" else set()

    @cached_property
    def orders(self) -> tuple[set[Order], str | None]:
        """The orders of day and month that its cells allow, and a cell for which it matters."""
        texts, _ = self.distinct
        return (set(ORDERS), None) if is_iso(texts) else possible_orders(texts)

    @cached_property
    def distinct(self) -> tuple[TextColumn, NDArray[np.intp]]:
        """Its different cells, and for each row its index among them."""
        texts, codes = self.cells.distinct()
        return TextColumn(texts), codes

    @property
    def is_called_date(self) -> bool:
        """Whether its name says that it holds dates."""
        return bool(_DATE_WORDS & set(name_words(self.name)))

    def error(self, row: int, problem: str) -> CellError:
        """An error about the cell at an index."""
        place = f"row {self.row_numbers[row]}, column {quoted(self.name)}"
        return CellError(f"{place}: {quoted(self.cells[row])} {problem}")

    def option(self, flag: str, value: str) -> str:
        """An option for this column, as a shell takes it."""
        return f"{flag} {shell.quote(f'{self.name}={value.strip()[:40]}')}"

    @cached_property
    def sample(self) -> list[str]:
        """Some cells that have a value."""
        sample = [c for c in self.cells.sample(_SAMPLE_CELLS) if not self.missing.is_blank(c)]
        if len(sample) >= _SAMPLE_CELLS / 10 or len(self.cells) <= 2 * _SAMPLE_CELLS:
            return sample
        if isinstance(self.cells, NumberColumn):
            return sample
        sample = []
        for piece in self.cells.pieces():
            cells = piece.text().split(BREAK)
            blanks = set(filter(self.missing.is_blank, set(cells)))
            sample += filterfalse(blanks.__contains__, cells)
            if len(sample) >= _SAMPLE_CELLS:
                break
        return sample[: 2 * _SAMPLE_CELLS]

    def _has_numeric_dates(self, sample: list[str]) -> bool:
        if not sample or not self.is_called_date:
            return False
        return all(numeric_date(cell) is not None for cell in sample)


@dataclass
class Converter:
    """Converts the columns of one source.

    Attributes:
        options: the user's decimal mark and order of dates.
        separator: of a text file.
        marks: the decimal marks that the source's columns prove.
        orders: the orders that the source's columns of dates prove.
        notes: receives sentences on the spellings that were met.
        warnings: receives sentences on what the user should look at.
        locate: finds the image of a cell.
        unreadable: receives `Table.unreadable`.
        units: receives `Table.units`.
    """

    options: ReadOptions
    separator: str | None
    marks: set[Mark]
    orders: set[Order]
    notes: list[str] = field(default_factory=list)
    locate: Locator = inline
    unreadable: dict[int, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    units: dict[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, fields: Iterable[Field], options: ReadOptions, separator: str | None) -> Converter:
        """Learn the source's spellings from all its columns."""
        found = cls(options, separator, set(), set())
        for each in fields:
            found.marks |= each.marks
            if each.look == "date" and len(likely := _likely(*each.orders)) == 1:
                found.orders |= likely
        return found

    @property
    def spelling(self) -> dict[str, str]:
        """The values for `--decimal` and `--dates` that the source proves, by those names."""
        proven: dict[str, Collection[str]] = {"decimal": self.marks, "dates": self.orders}
        return {option: min(values) for option, values in proven.items() if len(values) == 1}

    def parse_numbers(self, column: Field) -> ParsedNumbers:
        """Read a column as numbers, with its strays.

        Raises:
            ConfigError: the decimal mark is ambiguous.
        """
        mark = self._mark(column)
        if mark == "," and self.options.is_private and not self.options.decimal:
            raise ConfigError(f"it seems to have decimal commas; {PRIVATE_HINT} --decimal ,")
        if mark == "," and (self.options.decimal or "," in column.marks):
            self._note("numbers have a decimal comma")
        parsed = parse_numbers(column.cells, mark, column.missing.blanks)
        if column.missing.numbers:
            parsed.values[np.isin(parsed.values, column.missing.numbers)] = np.nan
        self._check_percentages(column, parsed)
        return parsed

    def parse_hours(self, column: Field) -> ParsedNumbers:
        """Read a column as durations, with its strays."""
        texts, codes = column.distinct
        hours = np.full(len(texts), math.nan)
        needs_seconds = any(map(is_certain, texts))  # 59:30 beside 1:02:10 is minutes
        for at, text in enumerate(texts):
            if not column.missing.is_blank(text):
                is_unclear = needs_seconds and ":" in text and not is_certain(text)
                value = None if is_unclear else parse_hours(text)
                hours[at] = math.inf if value is None else value
        values = hours[codes]
        parsed = ParsedNumbers(values, np.flatnonzero(np.isinf(values)))
        values[parsed.strays] = np.nan
        return parsed

    def hours(self, column: Field, parsed: ParsedNumbers) -> Numbers:
        """Take what `parse_hours` has read.

        Raises:
            CellError: a cell is no duration.
        """
        if len(parsed.strays):
            raise stray_error(column, parsed, "a duration such as 36:30:00")
        self._note(f"the times in {quoted(column.name)} are read as hours")
        self.units[name_key(column.name)] = "hours"
        return Numbers(column.name, parsed.values)

    def numbers(self, column: Field) -> Numbers:
        """Read a column that must be numbers; true and false are 1 and 0, and durations hours.

        Raises:
            CellError: a cell is no number, or the decimal mark is ambiguous.
        """
        if column.look == "category":
            if any(":" in cell or is_certain(cell) for cell in column.sample):
                return self.hours(column, self.parse_hours(column))
            cells = TextColumn(_TRUTH.get(cell.strip().lower(), cell) for cell in column.cells)
            column = Field(column.name, cells, column.row_numbers, column.missing)
        parsed = self.parse_numbers(column)
        if len(parsed.strays):
            raise stray_error(column, parsed, "a number")
        return Numbers(column.name, parsed.values)

    def dates(self, column: Field) -> Dates:
        """Read a column that must be dates.

        Raises:
            CellError: a cell is no date, or the order of day and month is ambiguous.
        """
        order = self._order(column)
        texts, codes = column.distinct
        values = parse_dates(texts, order, column.missing.blanks)[codes]
        if has_offset(texts):
            self._note(f"the times in {quoted(column.name)} are converted from their zone to UTC")
        parsed = ParsedNumbers(values, np.flatnonzero(np.isinf(values)))
        if len(parsed.strays):
            is_other_order = bool(readings(column.cells[int(parsed.strays[0])]))
            what = f"a date with the {ORDERS[order]}" if is_other_order else "a date"
            raise stray_error(column, parsed, what)
        placeholders = [readings(text).get(order) for text in column.missing.blanks]
        placeholders += [numeric_date(str(number)) for number in column.missing.numbers]
        if known := [days for days in placeholders if days is not None]:
            values[np.isin(values, known)] = np.nan
        return Dates(column.name, values)

    def _mark(self, column: Field) -> Mark:
        """The decimal mark: by the user, the column, the file, the model's site, the separator."""
        options = self.options
        if options.decimal:
            is_refuted = column.marks and options.decimal not in column.marks
            row = first_ambiguous(column.cells) if is_refuted and not options.is_private else None
            if row is not None:
                raise column.error(
                    row,
                    f"can be read in two ways, and other cells of its column contradict --decimal "
                    f"{options.decimal}; leave that out, or write all numbers alike",
                )
            return options.decimal
        is_proven = len(column.marks) == 1 or len(self.marks) == 1
        if options.trained.decimal and not is_proven:
            mark: Mark | int = options.trained.decimal
        else:
            mark = decide_mark(column.cells, column.marks, self.marks, self.separator)
        if isinstance(mark, int):
            raise column.error(
                mark, f"can be read in two ways, with decimals or with thousands; {_MARK_HINT}"
            )
        if not is_proven and name_key(column.name) in options.trained.sizes:
            self._check_size(column, mark)
        return mark

    def _check_size(self, column: Field, mark: Mark) -> None:
        """Refuse a mark that the file does not prove, if only the other one fits the model."""
        row = first_ambiguous(column.cells)
        if row is None:
            return
        values = parse_numbers(column.cells, mark).values
        others = parse_numbers(column.cells, "," if mark == "." else ".").values
        differs = np.abs(values - others) > 0
        if not differs.any():
            return
        size = self.options.trained.sizes[name_key(column.name)]
        if 1 / _TYPICAL_FACTOR < np.median(np.abs(others[differs])) / size < _TYPICAL_FACTOR:
            raise column.error(
                row,
                f"would be read as {values[row]:g}, but values in training were near {size:g}; "
                f"{_MARK_HINT}",
            )
        if mark not in (cell := column.cells[row]):
            self._note(f"{quoted(cell)} in {quoted(column.name)} is read as {values[row]:g}")

    def _check_percentages(self, column: Field, parsed: ParsedNumbers) -> None:
        """Say that 5% is 0.05, and refuse that for a model which has learnt it as 5."""
        cells = column.cells
        if isinstance(cells, NumberColumn) or not any(one.holds("%") for one in cells.pieces()):
            return
        rows = [at for at, cell in enumerate(cells) if "%" in cell and parsed.values[at] != 0]
        values = np.abs(parsed.values[rows])
        if np.isnan(values).all():
            return
        size = self.options.trained.sizes.get(name_key(column.name), 0)
        if size > _FRACTION_MAX and _TYPICAL_FACTOR * np.nanmedian(values) < size:
            raise column.error(
                rows[0],
                f"would be read as {parsed.values[rows[0]]:g}, but values in training were near "
                f"{size:g}; write the column without percent signs",
            )
        self._note(f"percentages in {quoted(column.name)} are read as fractions: 5% is 0.05")
        self.units[name_key(column.name)] = "fraction"

    def _order(self, column: Field) -> Order:
        possible, doubtful = column.orders
        if len(possible) == len(ORDERS) and doubtful is None:
            return "dmy"  # every cell shows its own order
        if self.options.is_private:
            return self._given_order(column)
        choices = [_likely(possible, doubtful), possible & self.orders]
        if self.options.dates in possible or (self.options.dates and doubtful):
            choices.insert(0, {self.options.dates})
        elif (usual := self.options.trained.dates) and usual in possible:
            is_refuted = usual != "ymd" and len(choices[1]) == 1
            choices.insert(0, choices[1] if is_refuted else {usual})
        if doubtful is None:
            choices.append({min(possible)})
        elif "." in doubtful:
            choices.append(possible & {"dmy"})  # whoever writes points puts the day first
        for orders in choices:
            if len(orders) == 1:
                (order,) = orders
                self._note(f"dates in {quoted(column.name)} have the {ORDERS[order]}")
                return order
        row = next(at for at, cell in enumerate(column.cells) if str(doubtful) in cell)
        raise column.error(row, f"can be read in more than one way; give {_options(choices[0])}")

    def _given_order(self, column: Field) -> Order:
        if self.options.dates is None:
            raise ConfigError(
                f"the dates in {quoted(column.name)} need an order; {PRIVATE_HINT} "
                f"{_options(_likely(*column.orders))}"
            )
        return self.options.dates

    def _note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)


def _options(orders: set[Order]) -> str:
    return " or ".join(f"--dates {order} ({ORDERS[order]})" for order in sorted(orders))


def _likely(orders: set[Order], doubtful: str | None) -> set[Order]:
    """31/01/24 is not the 24th of January 2031, but 24-01-31 may well be in 2024."""
    if doubtful is not None and "-" in doubtful:
        return orders
    return orders - {"ymd"} or orders


def stray_error(
    column: Field, parsed: ParsedNumbers, what: str, *, is_guess: bool = False
) -> CellError:
    """The error for the first cell of a column that is not `what`, which may be our guess."""
    row = int(parsed.strays[0])
    others = len(parsed.strays) - 1
    more = {0: "", 1: ", nor is 1 more cell"}.get(others, f", nor are {others:,} more cells")
    fix = f"{column.option('--missing', column.cells[row])} if it means that there is no value"
    if is_guess:
        fix += f", or {column.option('--kind', 'category')} if the values are codes"
    return column.error(row, f"is not {what}{more}; correct it, or give {fix}")
