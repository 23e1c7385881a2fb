"""The spec: everything about a table's model on which sites must agree.

It names the label and the columns, and says how each is encoded. It is a fact of the layout, so
only nodes with equal specs mix, and every checkpoint and export holds it.

Version 2 adds images, texts, buckets, the bounds of a quantity, and levels that differ only in
their spelling. A spec that needs none of them has version 1, which release 0.3 reads.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from p2pfl.core.parameters.parameters import joined
from p2pfl.product_loader import SPEC_FACT
from p2pfl.products.media import Backbone
from p2pfl.products.tables.columns.limits import CLASSES_MAX, COLUMNS_MAX
from p2pfl.products.tables.columns.table import Kind, level_key, name_key
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.category import CategorySpec
from p2pfl.products.tables.kinds.number import Deviation, NumberSpec, without_range
from p2pfl.products.tables.kinds.protocol import ColumnSpec, one_of
from p2pfl.support.records import Count, Extended, Number, StrictRecord, Text, require_distinct

KNOTS_AND_LEVELS_MAX = 20_000
"""Of all columns together; it bounds the model that a peer's spec can ask for."""
BUCKET_WEIGHTS_MAX = 1 << 20
"""Likewise: the buckets of all columns, times the outputs."""

HIDDEN = (64, 64)

VERSION = 2
"""The newest that this release reads."""


class ClassLabel(StrictRecord):
    """A label with classes; of two, the second is the positive one.

    Attributes:
        negative: if given, these values form the class `negative` and all others `positive`.
    """

    kind: Literal["category"] = "category"
    name: Text
    classes: Annotated[tuple[Text, ...], Field(min_length=1, max_length=CLASSES_MAX)]
    negative: Annotated[tuple[Text, ...], Field(max_length=CLASSES_MAX)] = ()

    def as_column(self) -> ColumnSpec:
        """The spec of a column with the same values, by which they can be counted."""
        return CategorySpec.model_construct(name=self.name, levels=self.classes)

    @model_validator(mode="after")
    def _is_distinct(self) -> ClassLabel:
        require_distinct("the classes", [*map(level_key, self.classes)])
        if self.negative and self.classes != ("negative", "positive"):
            raise ValueError('with negative, classes must be ["negative", "positive"]')
        return self


class NumberLabel(StrictRecord, Extended):
    """A label that is a quantity; the model predicts it in deviations from the mean.

    Attributes:
        low, high: no prediction lies beyond them.
    """

    added: ClassVar = ("low", "high")
    kind: Literal["number"] = "number"
    name: Text
    mean: Number
    deviation: Deviation
    low: Number | None = None
    high: Number | None = None

    @property
    def bounds(self) -> tuple[float, float]:
        """Low and high; infinite where there is none."""
        return (
            -math.inf if self.low is None else self.low,
            math.inf if self.high is None else self.high,
        )

    def as_column(self) -> ColumnSpec:
        """The spec of a column with the same values, by which they can be counted."""
        return NumberSpec(name=self.name, mean=self.mean, deviation=self.deviation)

    @model_validator(mode="before")
    @classmethod
    def _from_range(cls, values: Any) -> Any:
        has_range = isinstance(values, Mapping) and "range" in values
        return without_range(values) if has_range else values

    @model_validator(mode="after")
    def _has_room(self) -> NumberLabel:
        if self.bounds[0] > self.bounds[1]:
            raise ValueError(f"low is {self.low}, which is above high")
        return self


_AnySpec = Annotated[ColumnSpec, one_of(kind.spec for kind in KINDS.values())]
LabelSpec = Annotated[ClassLabel | NumberLabel, Field(discriminator="kind")]


class Spec(StrictRecord):
    """The label, the encoding of each column, and the model.

    Attributes:
        rows: of all sites together; the fewer, the stronger the weight decay.
        hidden: the units of each hidden layer; none gives an additive model.
    """

    version: Literal[1, 2] = 1
    rows: Annotated[Count, Field(ge=1)] = 1000
    hidden: Annotated[tuple[Annotated[int, Field(ge=1, le=256)], ...], Field(max_length=4)] = HIDDEN
    label: LabelSpec
    columns: Annotated[tuple[_AnySpec, ...], Field(min_length=1, max_length=COLUMNS_MAX)]

    @property
    def features(self) -> dict[str, ColumnSpec]:
        """The columns by `name_key`."""
        return {name_key(column.name): column for column in self.columns}

    @property
    def kinds(self) -> dict[str, Kind]:
        """The kind of each column, by name."""
        return {column.name: column.kind for column in self.columns}

    def lists_level(self, key: str, text: str) -> bool:
        """Whether a text is a level of the column with this `name_key`, or a class of the label."""
        is_label = key == name_key(self.label.name)
        column = self.label.as_column() if is_label else self.features.get(key)
        return column is not None and column.has_level(text)

    @property
    def backbones(self) -> dict[str, Backbone]:
        """Those of the columns that have one, by `name_key`."""
        return {key: one.backbone for key, one in self.features.items() if one.backbone}

    @property
    def classes(self) -> tuple[str, ...]:
        """The label's classes; none for regression."""
        return self.label.classes if isinstance(self.label, ClassLabel) else ()

    @property
    def negative(self) -> tuple[str, ...]:
        """The label's values that count as negative; empty unless they make two classes of it."""
        return self.label.negative if isinstance(self.label, ClassLabel) else ()

    @property
    def outputs(self) -> int:
        """Of the model: one for a quantity, one logit for two classes, or one for each of more."""
        return output_count(self.label)

    def facts(self) -> dict[str, str]:
        """The spec as facts of a `Layout`; the short ones make a difference easy to tell."""
        no_layers = "no layers, as with --epsilon" if usual_hidden(self.columns) else "no layers"
        models = ", ".join(sorted({one.name for one in self.backbones.values()}))
        return ({"backbones": models} if models else {}) | {
            "classes": joined(self.classes) or "a number",
            "columns": joined(list(self.kinds)),
            "hidden": ", ".join(map(str, self.hidden)) or no_layers,
            "label": self.label.name,
            SPEC_FACT: self.model_dump_json(),
        }

    def for_privacy(self) -> Spec:
        """The spec of the small, additive model that is trained with differential privacy."""
        columns = tuple(column.for_privacy() for column in self.columns)
        version = lowest_version(self.label, columns)
        return self.model_copy(update={"version": version, "hidden": (), "columns": columns})

    @model_validator(mode="after")
    def _is_bounded(self) -> Spec:
        require_distinct("the names", [name_key(one.name) for one in (self.label, *self.columns)])
        size = sum(column.size for column in self.columns)
        if size > KNOTS_AND_LEVELS_MAX:
            raise ValueError(f"has {size:,} knots and levels, at most {KNOTS_AND_LEVELS_MAX:,} fit")
        weights = self.outputs * sum(column.bucket_count for column in self.columns)
        if weights > BUCKET_WEIGHTS_MAX:
            raise ValueError(
                f"has {weights:,} weights for buckets, at most {BUCKET_WEIGHTS_MAX:,} fit"
            )
        if self.version < lowest_version(self.label, self.columns):
            raise ValueError(
                "images, texts, buckets, low, high, and two spellings of one level need "
                "version = 2 at the top"
            )
        return self


def output_count(label: LabelSpec) -> int:
    """See `Spec.outputs`."""
    return len(label.classes) if isinstance(label, ClassLabel) and len(label.classes) > 2 else 1


def usual_hidden(columns: Iterable[ColumnSpec]) -> tuple[int, ...]:
    """The hidden layers for these columns; on embeddings alone they gain nothing."""
    return () if all(column.backbone for column in columns) else HIDDEN


def lowest_version(label: LabelSpec, columns: Iterable[ColumnSpec]) -> Literal[1, 2]:
    """The version that a spec with this label and these columns needs."""
    is_bounded = isinstance(label, NumberLabel) and label != label.without_added()
    return 2 if is_bounded or any(column.as_version_1() != column for column in columns) else 1
