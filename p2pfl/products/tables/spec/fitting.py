"""Fits a spec to the summaries of some sites: a pure function that ignores their order.

Where sites read a column differently, it has the kind that most values have; `roles.py` decides
whether it is used at all.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence

from pydantic import ValidationError

from p2pfl.errors import TaskError
from p2pfl.products.tables.columns.limits import CLASSES_MAX, COLUMNS_MAX
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.category import (
    CategorySummary,
    merge_categories,
    number_of,
    sorted_levels,
)
from p2pfl.products.tables.kinds.number import NumberSummary, merge_numbers
from p2pfl.products.tables.kinds.protocol import BUCKETS_MAX, ColumnSpec, ColumnSummary, Fitting
from p2pfl.products.tables.spec.roles import used_columns
from p2pfl.products.tables.spec.spec import (
    ClassLabel,
    LabelSpec,
    NumberLabel,
    Spec,
    lowest_version,
    output_count,
    usual_hidden,
)
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.support.records import NUMBER_MAX

_BUCKET_WEIGHTS = 1 << 17
"""Of all columns and outputs together; every step and every exchange pays for each."""
_BUCKETS_MIN = 256


def fit_spec(summaries: Iterable[Summary], previous: LabelSpec | None = None) -> Spec:
    """The spec for these sites, which have the same label.

    Args:
        summaries: at least one.
        previous: a label that speaks for absent sites; its classes and its range are kept.

    Raises:
        TaskError: no column is left, or there are too many columns or classes.
    """
    sites = sorted(summaries, key=lambda site: (-site.rows, site.model_dump_json()))
    rows = sum(site.rows for site in sites)
    found: dict[str, list[ColumnSummary]] = {}
    for site in sites:
        for key, column in site.features.items():
            found.setdefault(key, []).append(column)
    used = [found[key] for key in sorted(used_columns(sites))]
    if not 0 < len(used) <= COLUMNS_MAX:
        raise TaskError(f"there are {len(used)} columns to learn from, expected 1 to {COLUMNS_MAX}")
    label = _label(sites, previous)
    fitted = _columns(used, len(sites), label, BUCKETS_MAX)
    weights = output_count(label) * sum(column.bucket_count for column in fitted)
    if weights > _BUCKET_WEIGHTS:
        takers = sum(column.bucket_count > 0 for column in fitted)
        each = _BUCKET_WEIGHTS / (output_count(label) * takers)
        buckets = 2 ** int(math.log2(each)) if each >= _BUCKETS_MIN else 0
        fitted = _columns(used, len(sites), label, buckets)
    version = lowest_version(label, fitted)
    hidden = usual_hidden(fitted)
    try:
        return Spec(
            version=version, rows=min(rows, 2**40), hidden=hidden, label=label, columns=fitted
        )
    except ValidationError as error:
        why = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise TaskError(f"the spec is too large: it {why}; --ignore some columns") from None


def _columns(
    used: Sequence[Sequence[ColumnSummary]], sites: int, label: LabelSpec, buckets: int
) -> tuple[ColumnSpec, ...]:
    """The spec of each column, from its summaries at some of so many sites."""
    kinds = [_kind(columns) for columns in used]
    fitting = Fitting(
        kinds=Counter(kinds), buckets=buckets, has_classes=isinstance(label, ClassLabel)
    )
    fitted = []
    for columns, kind in zip(used, kinds, strict=True):
        spec = KINDS[kind].spec.fit([column for column in columns if column.kind == kind], fitting)
        fitted.append(spec.model_copy(update={"optional": len(columns) < sites}))
    return tuple(fitted)


def _kind(columns: Sequence[ColumnSummary]) -> str:
    """The kind of most values; an empty column, which is read as numbers, has no say."""
    return max(
        sorted(KINDS),
        key=lambda kind: sum(column.rows + 0.001 for column in columns if column.kind == kind),
    )


def _label(sites: Sequence[Summary], previous: LabelSpec | None) -> LabelSpec:
    """One site's `negative` holds for all, and one site's quantity is a quantity for all."""
    name = sites[0].label.name
    kept = previous if isinstance(previous, ClassLabel) else None
    negative = sorted_levels(value for site in sites for value in site.negative)
    if negative := negative or (kept.negative if kept else ()):
        classes = ("negative", "positive")
        return ClassLabel(name=name, classes=classes, negative=negative[:CLASSES_MAX])
    if numbers := [site.label for site in sites if isinstance(site.label, NumberSummary)]:
        mean, deviation = merge_numbers(numbers).scale()
        low, high = _bounds(sites, previous)
        return NumberLabel(name=name, mean=mean, deviation=deviation, low=low, high=high)
    if isinstance(previous, NumberLabel):
        return previous
    labels = [site.label for site in sites if isinstance(site.label, CategorySummary)]
    names = sorted_levels([*merge_categories(labels).levels, *(kept.classes if kept else ())])
    if not 0 < len(names) <= CLASSES_MAX:
        raise TaskError(f"the label '{name}' has {len(names)} classes, expected 1 to {CLASSES_MAX}")
    return ClassLabel(name=name, classes=names)


def _bounds(
    sites: Sequence[Summary], previous: LabelSpec | None
) -> tuple[float | None, float | None]:
    """What holds at every site that shows its label."""
    ranges = [(previous.low, previous.high)] if isinstance(previous, NumberLabel) else []
    for site in sites:
        if isinstance(site.label, CategorySummary):  # a few numbers, which it took for classes
            values = [
                value for value in map(number_of, site.label.levels) if abs(value) <= NUMBER_MAX
            ]
            ranges += [(value, value) for value in values]
        elif not site.is_withheld:
            ranges.append((site.low, site.high))
    lows = [low for low, _ in ranges if low is not None]
    highs = [high for _, high in ranges if high is not None]
    return (
        min(lows, default=None) if len(lows) == len(ranges) else None,
        max(highs, default=None) if len(highs) == len(ranges) else None,
    )
