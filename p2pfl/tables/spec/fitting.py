"""Fits a spec to the summaries of some sites: a pure function that ignores their order.

Where sites read a column differently, the rows decide: it has the kind that most values have, and
it is used unless sites with more rows left it out.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np

from p2pfl.errors import TaskError
from p2pfl.tables.columns.limits import CLASSES_MAX, COLUMNS_MAX
from p2pfl.tables.columns.table import level_key, name_key
from p2pfl.tables.spec.spec import (
    KNOTS_MAX,
    CategorySpec,
    ClassLabel,
    ColumnSpec,
    LabelSpec,
    NumberLabel,
    NumberSpec,
    Spec,
)
from p2pfl.tables.spec.summary import (
    LEVELS_MAX,
    CategorySummary,
    ColumnSummary,
    NumberSummary,
    Summary,
    merge_categories,
    merge_numbers,
)

_KNOTS_IN_ALL = 2048
_LEVELS_IN_ALL = 4096
"""A wide table gets fewer for each column."""
_KNOTS_MIN = 3
_DIGITS = 6


def fit_spec(summaries: Iterable[Summary], previous: LabelSpec | None = None) -> Spec:
    """The spec for these sites, which have the same label.

    Args:
        summaries: at least one.
        previous: a label that speaks for absent sites; its classes are kept.

    Raises:
        TaskError: no column is left, or there are too many columns or classes.
    """
    sites = sorted(summaries, key=lambda site: (-site.rows, site.model_dump_json()))
    rows = sum(site.rows for site in sites)
    found: dict[str, list[ColumnSummary]] = {}
    votes = Counter[str]()
    for site in sites:
        votes.subtract(dict.fromkeys(map(name_key, site.left_out), site.rows))
        for key, column in site.features.items():
            found.setdefault(key, []).append(column)
            votes[key] += site.rows
    used = [found[key] for key in sorted(found) if votes[key] >= 0]
    if not 0 < len(used) <= COLUMNS_MAX:
        raise TaskError(f"there are {len(used)} columns to learn from, expected 1 to {COLUMNS_MAX}")
    kinds = [_kind(columns) for columns in used]
    categories = kinds.count("category")
    knots = min(max(_KNOTS_IN_ALL // max(len(used) - categories, 1), _KNOTS_MIN), KNOTS_MAX)
    levels = min(_LEVELS_IN_ALL // max(categories, 1), LEVELS_MAX)
    fitted = []
    for columns, kind in zip(used, kinds, strict=True):
        spec = _column([column for column in columns if column.kind == kind], knots, levels)
        fitted.append(spec.model_copy(update={"optional": len(columns) < len(sites)}))
    return Spec(rows=min(rows, 2**40), label=_label(sites, previous), columns=tuple(fitted))


def _kind(columns: Sequence[ColumnSummary]) -> str:
    """The kind of most values; an empty column, which is read as numbers, has no say."""
    return max(
        ("category", "date", "number"),
        key=lambda kind: sum(column.rows + 0.001 for column in columns if column.kind == kind),
    )


def _column(columns: Sequence[ColumnSummary], knots: int, levels: int) -> ColumnSpec:
    numbers = [column for column in columns if isinstance(column, NumberSummary)]
    if not numbers:
        texts = merge_categories([one for one in columns if isinstance(one, CategorySummary)])
        return CategorySpec(name=texts.name, levels=_sorted_levels(list(texts.levels)[:levels]))
    merged = merge_numbers(numbers)
    mean, deviation = _scale(merged)
    return NumberSpec(
        kind=merged.kind,
        name=merged.name,
        mean=mean,
        deviation=deviation,
        knots=_knots(merged, knots, _digits(mean, deviation)),
    )


def _label(sites: Sequence[Summary], previous: LabelSpec | None) -> LabelSpec:
    """One site's `negative` holds for all, and one site's quantity is a quantity for all."""
    name = sites[0].label.name
    kept = previous if isinstance(previous, ClassLabel) else None
    negative = _sorted_levels(value for site in sites for value in site.negative)
    if negative := negative or (kept.negative if kept else ()):
        classes = ("negative", "positive")
        return ClassLabel(name=name, classes=classes, negative=negative[:CLASSES_MAX])
    if numbers := [site.label for site in sites if isinstance(site.label, NumberSummary)]:
        mean, deviation = _scale(merge_numbers(numbers))
        return NumberLabel(name=name, mean=mean, deviation=deviation)
    if isinstance(previous, NumberLabel):
        return previous
    labels = [site.label for site in sites if isinstance(site.label, CategorySummary)]
    names = _sorted_levels([*merge_categories(labels).levels, *(kept.classes if kept else ())])
    if not 0 < len(names) <= CLASSES_MAX:
        raise TaskError(f"the label '{name}' has {len(names)} classes, expected 1 to {CLASSES_MAX}")
    return ClassLabel(name=name, classes=names)


def _scale(column: NumberSummary) -> tuple[float, float]:
    """Mean and deviation, rounded to be read; a constant column is scaled by its size."""
    if not column.groups:
        return 0.0, 1.0
    deviation = column.deviation
    if deviation <= max(1e-13 * abs(column.mean), 1e-100):
        deviation = max(abs(column.mean), 1.0)
    deviation = _rounded(min(deviation, 1e100), _DIGITS)
    return _rounded(column.mean, _digits(column.mean, deviation)), deviation


def _knots(column: NumberSummary, most: int, digits: int) -> tuple[float, ...]:
    """Quantiles of the groups, among which a frequent value counts once."""
    rows = Counter[float]()
    for group in column.groups:
        rows[_rounded(group.mean, digits)] += group.rows
    if len(rows) <= most:
        return tuple(rows)
    weights = np.array(list(rows.values()), float)
    for _ in range(8):
        weights = np.minimum(weights, weights.sum() / (most - 1))
    at = np.searchsorted(weights.cumsum() / weights.sum(), np.linspace(0, 1 - 1e-9, most))
    return tuple(np.unique(np.array(list(rows))[at]).tolist())


def _digits(mean: float, deviation: float) -> int:
    """Significant digits that tell values apart, even where they lie far from zero."""
    return _DIGITS + int(math.log10(max(abs(mean) / deviation, 1)))


def _rounded(value: float, digits: int) -> float:
    return float(f"{value:.{digits}g}")


def _sorted_levels(levels: Iterable[str]) -> tuple[str, ...]:
    """The first spelling of each level: numbers by value, then texts."""
    spellings: dict[str, str] = {}
    for level in levels:
        spellings.setdefault(level_key(level), level)
    return tuple(spellings[key] for key in sorted(spellings, key=lambda key: (number_of(key), key)))


def number_of(level: str) -> float:
    """The number that a level spells; infinite if it spells none."""
    try:
        value = float(level_key(level))
    except ValueError:
        return math.inf
    return value if math.isfinite(value) else math.inf
