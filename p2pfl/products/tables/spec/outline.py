"""Holds the agreement on a spec to an outline: the label, classes and columns of a study.

An outline is written as a spec, but none of its figures counts. The sites still agree on how each
column is encoded, and on nothing else.
"""

from __future__ import annotations

from p2pfl.errors import TaskError
from p2pfl.products.tables.columns.table import Categories, Table, level_key, name_key
from p2pfl.products.tables.kinds.category import CategorySummary
from p2pfl.products.tables.reading.description import listed
from p2pfl.products.tables.spec.spec import ClassLabel, Spec
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.support.readers.grid import quoted


def check_classes(outline: Spec, table: Table) -> None:
    """Raise `TaskError` if a row has a class that the outline does not list."""
    label = table.label
    if not isinstance(label, Categories):
        return
    known = set(map(level_key, outline.classes))
    for code, (level, rows) in enumerate(zip(label.levels, label.counts, strict=True)):
        if rows and level_key(level) not in known:
            row = table.row_numbers[(label.codes == code).argmax()]
            raise TaskError(
                f"{table.source}, row {row}: {quoted(label.name)} is {quoted(level)}, but the "
                f"study has the classes {listed(outline.classes)}; correct the data, or ask for "
                "an amended study"
            )


def outlined_summary(outline: Spec, summary: Summary) -> Summary:
    """Return a site's summary with all of the outline's classes, and no other column's name."""
    label = summary.label
    if isinstance(label, CategorySummary):
        rows = {level_key(name): count for name, count in label.levels.items()}
        levels = {name: rows.get(level_key(name), 0) for name in outline.classes}
        label = label.model_copy(update={"levels": levels})
    return summary.model_copy(update={"label": label, "left_out": (), "reasons": ()})


def outlined_spec(outline: Spec, spec: Spec) -> Spec:
    """Return a spec with the classes in the outline's order, which says which one is positive."""
    if isinstance(outline.label, ClassLabel):
        return spec.model_copy(update={"label": outline.label})
    return spec


def keeps_to(outline: Spec, other: Spec | Summary) -> bool:
    """Whether a peer's spec or summary has the outline's label, classes and columns."""
    label = outline.label
    if (name_key(other.label.name), other.label.kind) != (name_key(label.name), label.kind):
        return False
    if _columns(other) != _columns(outline):
        return False
    if not isinstance(label, ClassLabel):
        return True
    if isinstance(other, Spec):
        return other.label == label
    assert isinstance(other.label, CategorySummary)
    has_same_negative = set(map(level_key, other.negative)) == set(map(level_key, label.negative))
    classes = set(map(level_key, label.classes))
    return has_same_negative and classes.issuperset(map(level_key, other.label.levels))


def _columns(described: Spec | Summary) -> dict[str, object]:
    return {key: (one.kind, one.backbone) for key, one in described.features.items()}
