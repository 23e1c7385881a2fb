"""What a new spec takes over from earlier ones, for the sites whose summaries are not at hand."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from pydantic import ValidationError

from p2pfl.errors import TaskError
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.kinds.protocol import ColumnSpec
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import (
    ClassLabel,
    LabelSpec,
    Spec,
    lowest_version,
    usual_hidden,
)
from p2pfl.products.tables.spec.summary import Summary


def fit_beside_absent(
    sites: Collection[Summary], earlier: Sequence[Spec], *, rescales: bool = False
) -> Spec:
    """The spec for these sites, with all classes, columns and levels of the earlier specs.

    Args:
        earlier: at least one, the best first.
        rescales: their means and quantiles are not to be kept, since a denied site is in them.

    Raises:
        TaskError: as `fit_spec`, or all that is too much for one spec.
    """
    fitted = fit_spec(sites, _label(earlier))
    columns = fitted.features
    for key, old in _columns(earlier).items():
        new = columns.get(key)
        columns[key] = _optional(old) if new is None else _column(old, new, sites, rescales)
    ordered = tuple(columns[key] for key in sorted(columns))
    try:
        return Spec(
            version=lowest_version(fitted.label, ordered),
            rows=max(spec.rows for spec in (fitted, *earlier)),
            hidden=usual_hidden(ordered),
            label=fitted.label,
            columns=ordered,
        )
    except ValidationError as error:
        why = error.errors()[0]["msg"]
        raise TaskError(f"with what absent sites have, the spec is too large: {why}") from None


def _label(earlier: Sequence[Spec]) -> LabelSpec:
    label = earlier[0].label
    if not isinstance(label, ClassLabel) or label.negative:
        return label
    labels = [spec.label for spec in earlier if isinstance(spec.label, ClassLabel)]
    classes = tuple(name for one in labels if not one.negative for name in one.classes)
    return label.model_copy(update={"classes": classes})  # `fit_spec` drops the repeated ones


def _columns(earlier: Sequence[Spec]) -> dict[str, ColumnSpec]:
    columns: dict[str, ColumnSpec] = {}
    for spec in earlier:
        for key, other in spec.features.items():
            first = columns.setdefault(key, other)
            if first != other and first.is_like(other):
                merged = first.keeping(other)
                columns[key] = _optional(merged) if other.optional else merged
    return columns


def _column(
    old: ColumnSpec, new: ColumnSpec, sites: Collection[Summary], rescales: bool
) -> ColumnSpec:
    """The earlier encoding stays, unless a site at hand gains from the new one."""
    if not old.is_like(new):
        return new
    found = (site.features.get(name_key(new.name)) for site in sites)
    summaries = [one for one in found if one is not None and new.is_like(one) and one.rows]
    is_better = rescales or any(new.serves_better(old, one) for one in summaries)
    column = new.keeping(old) if is_better or new.bucket_count > old.bucket_count else old
    return _optional(column) if old.optional or new.optional else column


def _optional(column: ColumnSpec) -> ColumnSpec:
    return column.model_copy(update={"optional": True})
