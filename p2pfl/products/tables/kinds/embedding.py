"""What images and texts have in common: a frozen backbone turns each cell into a unit vector.

A summary is the mean of the vectors. The inputs are a vector minus the swarm's mean, scaled to a
root mean square length of `LENGTH`, and a flag for "missing". Without the mean, sites that have
different classes pull the model to and fro along the direction that all vectors share.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, model_validator

from p2pfl.learning.numpy_learner import Floats
from p2pfl.products import media
from p2pfl.products.media import Backbone
from p2pfl.products.tables.cells import conversion
from p2pfl.products.tables.cells.editions import Rule
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.columns.table import Kind, name_key
from p2pfl.products.tables.kinds.protocol import ColumnEncoder, ColumnSpec, ColumnSummary, Fitting
from p2pfl.support.records import CELL_ROWS, Count, Record

LENGTH = 20.0
"""At this length the rate and the weight decay of tables fit."""
PRIVATE_LENGTH = 8.0
"""Of the vector itself, since a mean would come from the rows."""

_DECIMALS = 4
_VARIANCE_MIN = 0.01
_NEARER_SHARE = 0.1
"""A spec is outdated if a new mean is nearer to a site's by so much of the variance."""

Mean = Annotated[
    tuple[Annotated[float, Field(ge=-1, le=1)], ...], Field(max_length=media.WIDTH_MAX)
]


@dataclass(frozen=True, eq=False)
class Embeddings:
    """A column of images or texts. Each different cell is embedded once, and `take` copies none.

    Attributes:
        name: as the header spells it.
        sources: the different cells; they never leave the site.
        embedded: a row for each of them.
        codes: (rows,) an index into both.
        tallies: see `ColumnSummary.tallies`.
    """

    kind: ClassVar[Kind]
    name: str
    backbone: Backbone
    sources: Sequence[Any]
    embedded: media.Embedded
    codes: NDArray[np.intp]
    tallies: Mapping[str, int] = field(default_factory=dict)

    @property
    def is_missing(self) -> NDArray[np.bool_]:
        """(rows,) whether a row has no value."""
        return np.logical_not(self.embedded.present[self.codes])

    def take(self, rows: NDArray[np.intp]) -> Self:
        """The column of these rows only."""
        return replace(self, codes=self.codes[rows])

    def bits(self) -> NDArray[np.uint64]:
        """Of the content, whatever a file is called."""
        return self.embedded.digests[self.codes]

    def cells(self) -> list[Any]:
        """See `Column`."""
        sources = list(self.sources)
        return [sources[code] for code in self.codes.tolist()]

    def describe(self) -> str:
        """Its name and its backbone."""
        return f"{self.name} ({self.backbone.name})"

    def mean(self) -> NDArray[np.float64]:
        """(width,) of the vectors that are there."""
        counts = np.bincount(self.codes[~self.is_missing], minlength=len(self.sources))
        return np.asarray(counts.astype(np.float32) @ self.embedded.vectors / counts.sum(), float)


def embedder_of(
    column: conversion.Field, converter: conversion.Converter, medium: media.Kind
) -> media.Embedder:
    """The backbone that the spec pins for a column; without a spec, the user's.

    Raises:
        ConfigError: it cannot be had.
    """
    options = converter.options
    pin = options.pins.get(name_key(column.name))
    if pin is not None:
        return options.embedders.pinned(pin)
    found = options.embedders.named(medium)
    return found if options.follows(Rule.IMAGES_AS_SHOWN) else found.former or found


class _Pinned(Record):
    """The fields of a summary or a spec that name its backbone; see `media.Backbone`."""

    kind: media.Kind
    model: Annotated[str, Field(max_length=100)]
    digest: Annotated[str, Field(max_length=64)]
    dimensions: Annotated[int, Field(ge=1, le=media.WIDTH_MAX)]
    mean: Mean = ()

    @property
    def backbone(self) -> Backbone:
        """See `ColumnSpec`."""
        return Backbone(self.kind, self.model, self.digest, self.dimensions)

    def centre(self) -> NDArray[np.float64]:
        """(dimensions,) the mean; zero if it has none."""
        return np.array(self.mean) if self.mean else np.zeros(self.dimensions)

    @model_validator(mode="after")
    def _is_of_its_backbone(self) -> Self:
        if len(self.mean) not in (0, self.backbone.width):
            raise ValueError(f"mean has {len(self.mean)} values, expected {self.dimensions}")
        return self


def _pin(backbone: Backbone) -> dict[str, Any]:
    """The fields of `_Pinned` for a backbone."""
    names = {"kind": backbone.kind, "model": backbone.name}
    return names | {"digest": backbone.digest, "dimensions": backbone.width}


class EmbeddingSummary(_Pinned, ColumnSummary):
    """A column of images or texts.

    Attributes:
        mean: of the vectors; none if too few of them differ.
        values: rows that have one.
        counted: its `tallies`.
    """

    kind: media.Kind
    values: Count = 0
    counted: Annotated[
        dict[Annotated[str, Field(pattern="^[a-z]{1,16}$")], Count], Field(max_length=4)
    ] = Field({})

    @classmethod
    def of(cls, column: Embeddings, columns: int = 1, people: People = EACH_ROW) -> Self:
        """See `ColumnSummary`."""
        missing = int(column.is_missing.sum())
        values = len(column.codes) - missing
        contents = len(np.unique(column.bits()[~column.is_missing]))
        is_shared = contents >= CELL_ROWS and people.are_enough(~column.is_missing)
        return cls(
            name=column.name,
            missing=missing,
            values=values,
            mean=_rounded(column.mean()) if is_shared else (),
            counted=dict(column.tallies),
            **_pin(column.backbone),
        )

    @property
    def rows(self) -> int:
        """See `ColumnSummary`."""
        return self.values

    @property
    def tallies(self) -> Mapping[str, int]:
        """See `ColumnSummary`."""
        return self.counted

    def withheld(self) -> Self:
        """With its name and its backbone."""
        return type(self)(name=self.name, **_pin(self.backbone))


class EmbeddingSpec(_Pinned, ColumnSpec):
    """A column of images or texts; a backbone that p2pfl knows needs only its `model`, or nothing.

    Attributes:
        mean: is subtracted from each vector.
        scale: multiplies the rest.
    """

    column_type: ClassVar[type[Embeddings]]
    summary_type: ClassVar[type[EmbeddingSummary]]

    kind: media.Kind
    scale: Annotated[float, Field(ge=1e-3, le=1e3)] = LENGTH
    optional: bool = False

    @classmethod
    def fit(cls, summaries: Sequence[EmbeddingSummary], fitting: Fitting) -> Self:
        """For the backbone of the largest site."""
        first = summaries[0]
        alike = [one for one in summaries if one.backbone == first.backbone]
        spec = cls(name=first.name, **_pin(first.backbone))
        known = [one for one in alike if one.mean and one.rows]
        if not known:
            return spec
        mean = np.average([one.mean for one in known], 0, [one.rows for one in known])
        variance = max(1 - mean @ mean, _VARIANCE_MIN)  # of unit vectors
        scale = round(LENGTH / math.sqrt(variance), 2)
        return spec.model_copy(update={"mean": _rounded(mean), "scale": scale})

    @property
    def size(self) -> int:
        """Its dimensions."""
        return self.dimensions

    @property
    def patterns(self) -> int:
        """As many as there are digests."""
        return 2**64

    def for_privacy(self) -> Self:
        """Without a mean, and shorter."""
        return self.model_copy(update={"mean": (), "scale": PRIVATE_LENGTH})

    @property
    def width(self) -> int:
        """The dimensions, and the flag."""
        return self.dimensions + 1

    def encoder(self, column: Embeddings) -> ColumnEncoder:
        """See `ColumnSpec`."""
        return EmbeddingEncoder(self, column)

    def empty(self, rows: int) -> Embeddings:
        """See `ColumnSpec`."""
        nothing = media.Embedded(
            vectors=np.zeros((1, self.dimensions), np.float32),
            present=np.zeros(1, bool),
            digests=np.zeros(1, np.uint64),
            broken={},
            patients={},
            cut=0,
            fresh=0,
        )
        codes = np.broadcast_to(np.intp(0), rows)
        return self.column_type(self.name, self.backbone, [None], nothing, codes)

    def input_map(self, old: Self) -> NDArray[np.float64]:
        """Exact: another mean is a shift, except where the value is missing."""
        shift = old.scale * (self.centre() - old.centre())
        found = np.eye(self.width + 1, self.width)
        found[: self.dimensions] *= old.scale / self.scale
        found[-2, :-1] = -shift
        found[-1, :-1] = shift
        return found

    def serves_better(self, old: Self, summary: EmbeddingSummary) -> bool:
        """Whether its mean is much nearer to the site's."""
        if not summary.mean or not self.backbone == old.backbone == summary.backbone:
            return False
        before, after = (np.square(one.centre() - summary.centre()).sum() for one in (old, self))
        return bool(before - after > _NEARER_SHARE * (LENGTH / self.scale) ** 2)

    def caution(self, column: Embeddings, row_numbers: NDArray[np.int64]) -> str:
        """Of rows that have no value."""
        is_empty = column.is_missing & ~np.isin(column.codes, list(column.embedded.broken))
        if not is_empty.any():
            return ""
        return (
            f"'{self.name}' has no {self.kind} in {is_empty.sum():,} of {len(row_numbers):,} rows, "
            f"such as row {row_numbers[is_empty.argmax()]}"
        )

    @property
    def bins(self) -> int:
        """One for all values."""
        return 2

    def binned(self, column: Embeddings) -> NDArray[np.intp]:
        """See `ColumnSpec`."""
        return column.is_missing.astype(np.intp)

    def summary_of(self, counts: Sequence[int]) -> EmbeddingSummary:
        """Without a mean."""
        values, missing = counts
        pin = _pin(self.backbone)
        return self.summary_type(name=self.name, values=values, missing=missing, **pin)

    @model_validator(mode="before")
    @classmethod
    def _from_known(cls, values: Any) -> Any:
        if not isinstance(values, Mapping) or "digest" in values:
            return values
        model = values.get("model")
        medium = cls.model_fields["kind"].default
        found = media.known(medium, None if model is None else str(model))
        if found is None:
            raise ValueError(
                f"the model '{str(model)[:100]}' needs its digest; write the spec with "
                f"`p2pfl spec DATA --{medium}-model MODEL`"
            )
        return _pin(found) | dict(values)


class EmbeddingEncoder:
    """Encodes a column of images or texts; a missing value is encoded like the mean."""

    def __init__(self, spec: EmbeddingSpec, column: Embeddings) -> None:
        assert spec.backbone == column.backbone
        self._column = column
        self._mean = spec.centre().astype(np.float32)
        self._scales = column.embedded.present * np.float32(spec.scale)

    def fill(self, out: Floats, rows: NDArray[np.intp]) -> None:
        """Write the inputs of (n,) rows into (n, width) zeros."""
        codes = self._column.codes[rows]
        vectors = self._column.embedded.vectors[codes]
        vectors -= self._mean
        scales = self._scales[codes]
        np.multiply(vectors, scales[:, None], out=out[:, :-1])
        out[:, -1] = scales == 0


def _rounded(mean: NDArray[np.float64]) -> tuple[float, ...]:
    return tuple((mean.clip(-1, 1).round(_DECIMALS) + 0.0).tolist())
