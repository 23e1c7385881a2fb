"""The spec: everything about a table's model on which sites must agree.

It names the label and the columns, and says how each is encoded. It is a fact of the layout, so
only nodes with equal specs mix, and every checkpoint and export holds it.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import Annotated, Any, Literal, TypeAlias

import numpy as np
from pydantic import ConfigDict, Field, model_validator

from p2pfl.tables.columns.limits import CLASSES_MAX, COLUMNS_MAX
from p2pfl.tables.columns.schema import Count, Number, Record, Text
from p2pfl.tables.columns.table import Kind, level_key, name_key
from p2pfl.tables.spec.summary import LEVELS_MAX

FACT = "table-spec"
"""The name of the spec among the facts of a layout, and in a model file's metadata."""

KNOTS_MAX = 33
PRIVATE_KNOTS = 9
"""Each weight gets its share of the noise, so a private model has few."""
KNOTS_AND_LEVELS_MAX = 20_000
"""Of all columns together; it bounds the model that a peer's spec can ask for."""

Deviation: TypeAlias = Annotated[float, Field(ge=1e-100, le=1e101)]


class _Strict(Record):
    model_config = ConfigDict(extra="forbid")


class NumberSpec(_Strict):
    """A column of numbers, or of dates as days since 1970.

    `range = [low, high]` may be given in place of mean, deviation and knots.

    Attributes:
        knots: ascending values at which the column's effect can bend.
        optional: a table may lack the column.
    """

    kind: Literal["number", "date"]
    name: Text
    mean: Number
    deviation: Deviation
    knots: Annotated[tuple[Number, ...], Field(max_length=KNOTS_MAX)] = ()
    optional: bool = False

    @model_validator(mode="before")
    @classmethod
    def _from_range(cls, values: Any) -> Any:
        if not isinstance(values, Mapping) or "range" not in values:
            return values
        knots = np.linspace(*_ends(values["range"]), PRIVATE_KNOTS).tolist()
        return _without_range(values) | {"knots": knots}

    @model_validator(mode="after")
    def _ascends(self) -> NumberSpec:
        if any(low >= high for low, high in pairwise(self.knots)):
            raise ValueError(f"the knots of '{self.name}' must ascend")
        return self


class CategorySpec(_Strict):
    """A categorical column; values that are not among `levels` share a few hashed inputs."""

    kind: Literal["category"] = "category"
    name: Text
    levels: Annotated[tuple[Text, ...], Field(max_length=LEVELS_MAX)] = ()
    optional: bool = False

    @model_validator(mode="after")
    def _is_distinct(self) -> CategorySpec:
        _require_distinct(f"the levels of '{self.name}'", [*map(level_key, self.levels)])
        return self


class ClassLabel(_Strict):
    """A label with classes; of two, the second is the positive one.

    Attributes:
        negative: if given, these values form the class `negative` and all others `positive`.
    """

    kind: Literal["category"] = "category"
    name: Text
    classes: Annotated[tuple[Text, ...], Field(min_length=1, max_length=CLASSES_MAX)]
    negative: Annotated[tuple[Text, ...], Field(max_length=CLASSES_MAX)] = ()

    @model_validator(mode="after")
    def _is_distinct(self) -> ClassLabel:
        _require_distinct("the classes", [*map(level_key, self.classes)])
        if self.negative and self.classes != ("negative", "positive"):
            raise ValueError('with negative, classes must be ["negative", "positive"]')
        return self


class NumberLabel(_Strict):
    """A label that is a quantity; the model predicts it in deviations from the mean."""

    kind: Literal["number"] = "number"
    name: Text
    mean: Number
    deviation: Deviation

    @model_validator(mode="before")
    @classmethod
    def _from_range(cls, values: Any) -> Any:
        has_range = isinstance(values, Mapping) and "range" in values
        return _without_range(values) if has_range else values


ColumnSpec: TypeAlias = Annotated[NumberSpec | CategorySpec, Field(discriminator="kind")]
LabelSpec: TypeAlias = Annotated[ClassLabel | NumberLabel, Field(discriminator="kind")]


class Spec(_Strict):
    """The label, the encoding of each column, and the model.

    Attributes:
        rows: of all sites together; the fewer, the stronger the weight decay.
        hidden: the units of each hidden layer; none gives an additive model.
    """

    version: Literal[1] = 1
    rows: Annotated[Count, Field(ge=1)] = 1000
    hidden: Annotated[tuple[Annotated[int, Field(ge=1, le=256)], ...], Field(max_length=4)] = (
        64,
        64,
    )
    label: LabelSpec
    columns: Annotated[tuple[ColumnSpec, ...], Field(min_length=1, max_length=COLUMNS_MAX)]

    @property
    def features(self) -> dict[str, ColumnSpec]:
        """The columns by `name_key`."""
        return {name_key(column.name): column for column in self.columns}

    @property
    def kinds(self) -> dict[str, Kind]:
        """The kind of each column, by name."""
        return {column.name: column.kind for column in self.columns}

    @property
    def classes(self) -> tuple[str, ...]:
        """The label's classes; none for regression."""
        return self.label.classes if isinstance(self.label, ClassLabel) else ()

    def facts(self) -> dict[str, str]:
        """The spec as facts of a `Layout`; the short ones make a difference easy to tell."""
        return {
            "classes": ", ".join(self.classes) or "a number",
            "columns": ", ".join(self.kinds),
            "hidden": ", ".join(map(str, self.hidden)) or "no layers, as with --epsilon",
            "label": self.label.name,
            FACT: self.model_dump_json(),
        }

    def for_privacy(self) -> Spec:
        """The spec of the small, additive model that is trained with differential privacy."""
        return self.model_copy(update={"hidden": (), "columns": tuple(map(_thin, self.columns))})

    @model_validator(mode="after")
    def _is_bounded(self) -> Spec:
        _require_distinct("the names", [name_key(one.name) for one in (self.label, *self.columns)])
        size = sum(len(c.knots if isinstance(c, NumberSpec) else c.levels) for c in self.columns)
        if size > KNOTS_AND_LEVELS_MAX:
            raise ValueError(f"has {size:,} knots and levels, at most {KNOTS_AND_LEVELS_MAX:,} fit")
        return self


def _thin(column: ColumnSpec) -> ColumnSpec:
    if isinstance(column, CategorySpec) or len(column.knots) <= PRIVATE_KNOTS:
        return column
    kept = np.linspace(0, len(column.knots) - 1, PRIVATE_KNOTS).round().astype(int)
    return column.model_copy(update={"knots": tuple(column.knots[at] for at in kept)})


def _ends(given: Any) -> tuple[float, float]:
    match given:
        case [int() | float() as low, int() | float() as high] if -1e100 < low < high < 1e100:
            return low, high
    raise ValueError("range must be [low, high], as in [18, 90]")


def _without_range(values: Mapping[str, Any]) -> dict[str, Any]:
    """Replace `range` by a mean in its middle, two deviations from either end."""
    if both := {"mean", "deviation", "knots"}.intersection(values):
        raise ValueError(f"range replaces {', '.join(sorted(both))}; give one or the other")
    low, high = _ends(values["range"])
    others = {key: value for key, value in values.items() if key != "range"}
    return others | {"mean": (low + high) / 2, "deviation": (high - low) / 4}


def _require_distinct(what: str, keys: list[str]) -> None:
    seen = set()
    for key in keys:
        if key in seen:
            raise ValueError(f"{what} have '{key}' twice")
        seen.add(key)
