"""Fits a spec to the summaries of some sites: a pure function that ignores their order.

Where sites read a column differently, the rows decide: it has the kind that most values have, and
it is used unless sites with more rows left it out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from p2pfl.errors import TaskError
from p2pfl.tables.columns.limits import CLASSES_MAX, COLUMNS_MAX
from p2pfl.tables.columns.table import name_key
from p2pfl.tables.kinds import KINDS
from p2pfl.tables.kinds.category import CategorySummary, merge_categories, sorted_levels
from p2pfl.tables.kinds.number import NumberSummary, merge_numbers
from p2pfl.tables.kinds.protocol import ColumnSummary, Fitting
from p2pfl.tables.spec.spec import ClassLabel, LabelSpec, NumberLabel, Spec
from p2pfl.tables.spec.summary import Summary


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
    fitting = Fitting(kinds=Counter(kinds))
    fitted = []
    for columns, kind in zip(used, kinds, strict=True):
        spec = KINDS[kind].spec.fit([column for column in columns if column.kind == kind], fitting)
        fitted.append(spec.model_copy(update={"optional": len(columns) < len(sites)}))
    return Spec(rows=min(rows, 2**40), label=_label(sites, previous), columns=tuple(fitted))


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
        return NumberLabel(name=name, mean=mean, deviation=deviation)
    if isinstance(previous, NumberLabel):
        return previous
    labels = [site.label for site in sites if isinstance(site.label, CategorySummary)]
    names = sorted_levels([*merge_categories(labels).levels, *(kept.classes if kept else ())])
    if not 0 < len(names) <= CLASSES_MAX:
        raise TaskError(f"the label '{name}' has {len(names)} classes, expected 1 to {CLASSES_MAX}")
    return ClassLabel(name=name, classes=names)
