"""Describes a site's rows for the report, from the summary that it publishes anyway.

The summary stays among the members, but these figures go into every export. So the rows of fewer
than `CELL_ROWS` people are given as `FEW`, and the largest count beside them takes up the rest.
"""

from __future__ import annotations

import math
from collections import Counter

import numpy as np

from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.columns.spellings import LevelIndex
from p2pfl.products.tables.columns.table import Categories, Column, Table, level_key
from p2pfl.products.tables.kinds.category import CategorySummary
from p2pfl.products.tables.kinds.date import DateSummary
from p2pfl.products.tables.kinds.number import NumberSummary
from p2pfl.products.tables.kinds.protocol import ColumnSummary
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.report.figures import (
    DESCRIBED_MAX,
    FEW,
    LEVELS_MAX,
    NAME_LENGTH_MAX,
    Description,
    Values,
)
from p2pfl.support.records import CELL_ROWS, NUMBER_MAX


def describe_rows(summary: Summary, spec: Spec, table: Table) -> Description | None:
    """Of the columns that the model reads; None if the site has too few people.

    Args:
        table: tells whose the rows are; it may differ from the summary in a few people.
    """
    people = table.people
    if min(summary.rows, people.count(np.arange(table.rows))) < CELL_ROWS:
        return None
    own = summary.features
    columns = {
        place: _values(own[key], summary.rows, table.features.get(key), people)
        if key in own
        else Values(missing=summary.rows)
        for place, key in enumerate(list(spec.features)[:DESCRIBED_MAX])
    }
    label = summary.label
    return Description(
        rows=summary.rows,
        classes=_classes(label, spec) if isinstance(label, CategorySummary) else {},
        label=_values(label, summary.rows, table.label, people)
        if isinstance(label, NumberSummary)
        else None,
        columns=columns,
    )


def _classes(label: CategorySummary, spec: Spec) -> dict[int, int]:
    numbers = {level_key(name): at for at, name in enumerate(spec.classes)}
    # A small class stands in a summary with 0 rows, and so does one of a study that is not here.
    counts = {
        level_key(name): rows or FEW for name, rows in label.levels.items() if rows or label.others
    }
    largest = max(counts, key=counts.__getitem__)
    counts[largest] = max(counts[largest] + label.rows - sum(counts.values()), FEW)
    return {numbers[key]: rows for key, rows in counts.items() if key in numbers}


def _values(column: ColumnSummary, rows: int, cells: Column | None, people: People) -> Values:
    if cells is None:  # the swarm's spec has it as another kind
        return Values(missing=rows)
    missing = column.missing
    if 0 < min(missing, people.count(cells.is_missing) or missing) < CELL_ROWS:
        missing = FEW
    elif 0 < min(rows - missing, people.count(~cells.is_missing)) < CELL_ROWS:
        missing = rows - FEW
    if isinstance(column, CategorySummary):
        levels = Counter(column.levels).most_common(LEVELS_MAX)
        others = rows - column.missing - sum(count for _, count in levels)
        if isinstance(cells, Categories):
            places = LevelIndex([name for name, _ in levels]).places(cells.spelled.levels)
            is_other = np.append(places == len(levels), False)[cells.spelled.codes]
            others = min(others, people.count(is_other) or others)
        if 0 < others < CELL_ROWS or missing == FEW:
            levels = levels[:-1]  # or the few other rows could be counted
        return Values(missing=missing, levels={name[:NAME_LENGTH_MAX]: n for name, n in levels})
    if not (isinstance(column, NumberSummary) and column.groups):
        return Values(missing=missing)
    if isinstance(column, DateSummary):
        first, last = column.quantiles([0.05, 0.95]).round()
        return Values(missing=missing, days=(first, last))
    if len(column.groups) == 1 and not column.groups[0].is_constant:
        return _nearly_constant(column, rows, missing)
    return Values(missing=missing, mean=_short(column.mean), deviation=_short(column.deviation))


def _nearly_constant(column: NumberSummary, rows: int, missing: int) -> Values:
    """Describe numbers of which too few differ from the rest to form a group of their own.

    Their mean would count those few, as it does the 6 women among 200 patients. So a column of 0
    and 1 is given as if `FEW` rows differed, and any other has no mean.
    """
    exact = Values(mean=_short(column.mean, 15), deviation=_short(column.deviation, 15))
    if not exact.is_flag or column.rows < 2 * CELL_ROWS:
        return Values(missing=missing)
    rare = FEW / (rows - missing)
    mean = rare if column.mean < 0.5 else 1 - rare
    return Values(missing=missing, mean=mean, deviation=math.sqrt(rare * (1 - rare)))


def _short(value: float, digits: int = 4) -> float:
    return max(min(float(f"{value:.{digits}g}"), NUMBER_MAX), -NUMBER_MAX)
