"""What a site publishes about its table; it serves preprocessing, statistics and quality checks.

Every figure covers at least `CELL_ROWS` people. That hides each from a glance, but it is no
privacy guarantee. What the figures of a column are depends on its kind.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Annotated, ClassVar, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, model_validator

from p2pfl.products.tables.columns.limits import CLASSES_MAX, COLUMNS_MAX
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.columns.table import Categories, Column, Numbers, Table, name_key
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.category import CategorySummary
from p2pfl.products.tables.kinds.number import NumberSummary
from p2pfl.products.tables.kinds.protocol import ColumnSummary, one_of
from p2pfl.products.tables.spec import sketch
from p2pfl.products.tables.spec.reasons import KEPT_OUT, UNTOLD, reason_for
from p2pfl.support.records import CELL_ROWS, NUMBER_MAX, Count, Extended, Number, Text

LabelSummary = Annotated[NumberSummary | CategorySummary, Field(discriminator="kind")]
_AnySummary = Annotated[ColumnSummary, one_of(kind.summary for kind in KINDS.values())]
_Sketch = Annotated[str, Field(pattern=f"^[0-9a-f]{{{2 * sketch.BYTES}}}$")]


class Summary(Extended):
    """One site's table.

    Attributes:
        site: the name of its node.
        left_out: names of the columns that it does not learn from.
        negative: the values of its label that it counts as the class `negative`.
        is_withheld: the site publishes names only.
        low, high: no value of a label that is a quantity lies beyond them; None if none is told.
        reasons: a code of `reasons.py` for each of `left_out`; None if they are not told.
        sketches: by `name_key`, of the categories with many levels; see `sketch.py`.
    """

    added: ClassVar = ("low", "high", "reasons", "sketches")
    version: Literal[1] = 1
    site: Text = ""
    rows: Annotated[Count, Field(ge=1)]
    label: LabelSummary
    columns: Annotated[tuple[_AnySummary, ...], Field(max_length=COLUMNS_MAX)]
    left_out: Annotated[tuple[Text, ...], Field(max_length=COLUMNS_MAX)] = ()
    negative: Annotated[tuple[Text, ...], Field(max_length=CLASSES_MAX)] = ()
    is_withheld: bool = False
    low: Number | None = None
    high: Number | None = None
    reasons: Annotated[tuple[Text, ...], Field(max_length=COLUMNS_MAX)] | None = None
    sketches: Annotated[dict[Text, _Sketch], Field(max_length=COLUMNS_MAX)] = Field({})

    @property
    def left_out_reasons(self) -> dict[str, str]:
        """The code of the reason for each column that is left out, by its name."""
        told = dict(zip(self.left_out, self.reasons or (), strict=False))
        return {name: told.get(name, UNTOLD) for name in self.left_out}

    @property
    def features(self) -> dict[str, ColumnSummary]:
        """The columns by `name_key`."""
        return {name_key(column.name): column for column in self.columns}

    def naming_only(self, keys: Collection[str]) -> Summary:
        """The same without the columns that the user keeps out, unless their keys are among these.

        The very name of a column may be a secret. Other sites need it only if they have it too.
        """
        told = {
            name: reason
            for name, reason in self.left_out_reasons.items()
            if reason not in KEPT_OUT or name_key(name) in keys
        }
        if len(told) == len(self.left_out):
            return self
        return self.model_copy(update={"left_out": tuple(told), "reasons": tuple(told.values())})

    def withheld(self) -> Summary:
        """The same with only the row count and the names of columns and classes."""
        label: ColumnSummary = self.label.withheld()
        if isinstance(self.label, CategorySummary):
            label = CategorySummary(name=label.name, levels=dict.fromkeys(self.label.levels, 0))
        columns = tuple(column.withheld() for column in self.columns)
        kept = {"label": label, "columns": columns, "reasons": self.reasons}
        return self.without_added().model_copy(update=kept | {"is_withheld": True})

    @model_validator(mode="after")
    def _adds_up(self) -> Summary:
        columns = (self.label, *self.columns)
        if len({name_key(column.name) for column in columns}) < len(columns):
            raise ValueError("two columns have the same name")
        if self.low is not None and self.high is not None and self.low > self.high:
            raise ValueError("low is above high")
        if any(column.rows + column.missing > self.rows for column in columns):
            raise ValueError("a column has more rows than the table")
        return self


def summarize(table: Table, site: str = "", negative: Sequence[str] = ()) -> Summary:
    """Summarize a table that has a label.

    Raises:
        pydantic.ValidationError: it is beyond the bounds of a summary.
    """
    assert table.label is not None
    label, people = table.label, table.people
    low, high = _bounds(label.values, people) if isinstance(label, Numbers) else (None, None)
    left_out = tuple(table.left_out)[:COLUMNS_MAX]
    sketches = {
        key: found
        for key, column in table.features.items()
        if isinstance(column, Categories) and (found := sketch.sketch_of(column))
    }
    return Summary(
        site=site,
        rows=table.rows,
        label=_summarize_label(label, people),
        columns=summarize_columns(table.features.values(), people),
        left_out=left_out,
        negative=tuple(negative),
        low=low,
        high=high,
        reasons=tuple(reason_for(table, name) for name in left_out),
        sketches=sketches,
    )


def summarize_columns(
    columns: Collection[Column], people: People = EACH_ROW
) -> tuple[ColumnSummary, ...]:
    """Summarize the features of a table."""
    return tuple(KINDS[column.kind].summary.of(column, len(columns), people) for column in columns)


def _summarize_label(label: Numbers | Categories, people: People) -> LabelSummary:
    if isinstance(label, Numbers):
        return NumberSummary.of(label, people=people)
    is_told = people.counts(label.codes, len(label.levels)) >= CELL_ROWS
    levels = dict(zip(label.levels, (label.counts * is_told).tolist(), strict=True))
    others = len(label.codes) - sum(levels.values())
    return CategorySummary(name=label.name, levels=levels, others=others)


def _bounds(values: NDArray[np.float64], people: People) -> tuple[float | None, float | None]:
    """An extreme that enough people share; else a bound of costs, shares or percentages."""
    least = float(values.min())
    most = float(values.max())
    low = 0.0 if least >= 0 else None
    high = next((top for top in (1.0, 100.0) if least >= 0 and most <= top), None)
    if -NUMBER_MAX <= least < most <= NUMBER_MAX:
        low = least if people.are_enough(values == least) else low
        high = most if people.are_enough(values == most) else high
    return low, high
