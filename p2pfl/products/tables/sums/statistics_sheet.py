"""The statistics of all sites as the first table of a paper."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

from p2pfl.products.tables.columns.table import Dates
from p2pfl.products.tables.sums.cautions import outside_note
from p2pfl.products.tables.sums.quartiles import Histogram
from p2pfl.products.tables.sums.sheet import Sheet, study_notes
from p2pfl.products.tables.sums.statistics import ColumnFigures, Statistics
from p2pfl.report.notation import COLUMN_NAMES_MAX
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.units import and_list, date_text, list_text

_HEADER = ("column", "rows", "share", "missing", "mean", "SD", "25%", "median", "75%")
_BARS_MAX = 16
_FEW_BINS = 5


def statistics_sheet(
    found: Statistics, draw: Callable[[Sequence[int]], str] | None = None
) -> Sheet:
    """A line for each column and each level; `draw` adds a picture of each histogram."""
    header = [*_HEADER, "histogram"] if draw else _HEADER
    rows = []
    for column in found.columns:
        missing = "" if column.missing is None else str(column.missing)
        rows.append([column.name, str(column.values), "", missing, *_numbers(column)])
        if draw and column.histogram:
            rows[-1].append(draw(_coarse(column.histogram)).ljust(_BARS_MAX + 2))
        rows += _levels(column)
    return Sheet(
        f"{found.rows:,} rows with a value of {found.columns[0].name}, at {and_list(found.sites)}",
        header,
        [row + [""] * (len(header) - len(row)) for row in rows],
        [*_notes(found), *study_notes(found.study)],
    )


def _levels(column: ColumnFigures) -> Iterator[list[str]]:
    named = [(f"{column.name} = {level}", rows) for level, rows in (column.levels or {}).items()]
    if column.others:
        named.append((f"{column.name}, other levels", column.others))
    for at, (name, rows) in enumerate(named):
        if 0 < rows < CELL_ROWS:
            yield [name, f"<{CELL_ROWS}"]
        elif at in column.rare:
            yield [name, f"<{CELL_ROWS} people"]
        else:
            yield [name, str(rows), f"{rows / column.values:.1%}"]


def _numbers(column: ColumnFigures) -> list[str]:
    if (
        column.mean is None
        or column.deviation is None
        or not (column.quartiles and column.histogram)
    ):
        return []
    if column.kind == Dates.kind:
        return [
            date_text(column.mean),
            f"{column.deviation:.0f} days",
            *map(date_text, column.quartiles),
        ]
    decimals = max(1 - math.floor(math.log10(2.5 * column.histogram.width)), 0)
    moments = (f"{one:z.{decimals}f}" for one in (column.mean, column.deviation))
    return [*moments, *(f"{one:z.15g}" for one in column.quartiles)]


def _coarse(histogram: Histogram) -> list[int]:
    """From the first to the last bin with rows, in a few bars."""
    filled = [at for at, rows in enumerate(histogram.counts) if rows]
    counts = histogram.counts[filled[0] : filled[-1] + 1]
    size = math.ceil(len(counts) / _BARS_MAX)
    return [sum(counts[at : at + size]) for at in range(0, len(counts), size)]


def _notes(found: Statistics) -> Iterator[str]:
    label = found.columns[0]
    if label.missing:
        yield f"The {label.missing:,} rows without a value of {label.name} are in no other figure."
    if steps := [f"{one.name} {_steps(one)}" for one in found.columns if one.histogram]:
        yield f"Quartiles are rounded to multiples of: {list_text(steps, COLUMN_NAMES_MAX)}."
    if rough := [one.name for one in found.columns if _may_be_far_off(one)]:
        yield (
            f"The quartiles of {list_text(rough, COLUMN_NAMES_MAX)} lie too close together for "
            "that, and may be far off. Ask again for precise ones."
        )
    if outside := {one.name: one.outside for one in found.columns if one.outside}:
        yield outside_note(outside)
    for column in found.columns:
        if column.withheld:
            yield f"No figures of {column.name}: {column.withheld}."


def _steps(column: ColumnFigures) -> str:
    assert column.histogram is not None
    steps = column.quartile_steps or (column.histogram.width,)
    return f"{min(steps):g}" if min(steps) == max(steps) else f"{min(steps):g} to {max(steps):g}"


def _may_be_far_off(column: ColumnFigures) -> bool:
    """Whether quartiles that were not narrowed down lie within a few bins, though values differ."""
    if column.quartile_steps or not (column.quartiles and column.histogram):
        return False
    is_varied = sum(rows > 0 for rows in column.histogram.counts) > _FEW_BINS
    low, _, high = column.quartiles
    return is_varied and high - low < _FEW_BINS * column.histogram.width
