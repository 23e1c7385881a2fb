"""Says in a few lines what was understood of a table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pfl.products.tables.columns.spellings import are_codes
from p2pfl.products.tables.columns.table import Categories, Numbers, Table
from p2pfl.products.tables.kinds import KINDS
from p2pfl.support.readers.grid import quoted
from p2pfl.support.text import printable
from p2pfl.support.units import count_text, list_text

_LISTED = 15


def describe(table: Table) -> list[str]:
    """Return printable lines on rows, label, columns and notes; warnings are not among them."""
    features = list(table.features.values())
    size = f"{count_text(table.rows, 'row')}, {count_text(len(features), 'feature')}"
    lines = [] if table.label is None else [_label(table.label)]
    for name, kind in KINDS.items():
        if columns := [column.describe() for column in features if column.kind == name]:
            lines.append(f"{kind.plural}: {listed(columns)}")
    shares = {column.name: column.is_missing.mean() for column in features}
    gaps = sorted((name for name in shares if shares[name]), key=lambda name: -shares[name])
    if gaps:
        lines.append(f"missing: {listed([f'{name} {_percent(shares[name])}' for name in gaps])}")
    if table.left_out:
        reasons = [f"{name} ({reason})" for name, reason in table.left_out.items()]
        lines.append(f"left out: {listed(reasons)}")
    lines += table.notes
    return [printable(f"{table.source}: {size}"), *(printable(f"  {line}") for line in lines)]


def outline(table: Table) -> list[str]:
    """Return printable lines on the rows, what was left out, and what had to be guessed."""
    line = f"{table.source}, {count_text(table.rows, 'row')}"
    if table.left_out:
        reasons = [f"{name} ({reason})" for name, reason in table.left_out.items()]
        line += f"; left out: {listed(reasons)}"
    return [printable(text) for text in (line, *table.notes)]


def merged_spellings(table: Table) -> list[str]:
    """Return a note that names the spellings that count as one level; none if there are none."""
    found = []
    for column in (table.label, *table.features.values()):
        if not isinstance(column, Categories):
            continue
        merged = [
            spellings
            for spellings in column.variants().values()
            if column is table.label or not are_codes(spellings)
        ]
        if merged:
            first = " = ".join(map(quoted, [*max(merged, key=_second_commonest)][:4]))
            more = f" and {len(merged) - 1:,} more" if len(merged) > 1 else ""
            found.append(f"{first}{more} in {column.name}")
    return [f"spellings that count as one: {listed(found)}"] if found else []


def _second_commonest(spellings: Mapping[str, int]) -> int:
    return sorted(spellings.values())[-2]


def listed(texts: Sequence[str]) -> str:
    """Join texts with commas; of many, only the first ones."""
    return list_text([text[:120] for text in texts], _LISTED)


def _label(label: Numbers | Categories) -> str:
    if isinstance(label, Numbers):
        low, high = label.values.min(), label.values.max()
        return f"label {label.name}: a quantity from {low:.7g} to {high:.7g}"
    classes = [
        f"{level} ({rows:,})" for level, rows in zip(label.levels, label.counts, strict=True)
    ]
    return f"label {label.name}: {count_text(len(classes), 'class', 'classes')}: {listed(classes)}"


def _percent(share: float) -> str:
    if share < 0.01:
        return "<1%"
    return ">99%" if 0.99 < share < 1 else f"{share:.0%}"
