"""What a kind of column brings, from the cells of a file to the inputs of the network.

    cells --convert--> Column --of--> ColumnSummary --fit--> ColumnSpec --encoder--> inputs

Inputs are dense, and feed the whole network. A column with too many values for that may also sort
its rows into *buckets*, each of which has a weight of its own in the output.

A column with a *backbone* is embedded by a pretrained model. It needs no hidden layers, and a site
embeds only what its own options or its own pinned spec ask for, whatever its peers offer.

Summaries and specs come from peers, so their fields carry their own bounds. A spec is part of the
layout's digest: the JSON of a released one never changes, and neither do its inputs.
"""

from __future__ import annotations

import operator
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Protocol, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import Field as Bounds
from pydantic import GetPydanticSchema

from p2pfl.learning.numpy_learner import Floats
from p2pfl.products.media import Backbone
from p2pfl.products.tables.cells.conversion import Converter, Field
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.columns.table import Column, Table
from p2pfl.support.records import Count, Record, StrictRecord, Text

BUCKETS_MAX = 16_384
Buckets = Annotated[int, Bounds(ge=0, le=BUCKETS_MAX)]
type Sift = Callable[[Table, str, Field, ReadOptions], Table]
"""(a table with a label, the key of one column, its cells, the options) -> the rows that stay."""

_RIDGE = 1e-3


@dataclass(frozen=True, kw_only=True)
class ColumnKind:
    """A kind of column.

    Attributes:
        plural: what a description calls such columns.
        convert: reads cells as this kind; raises `ConfigError` for one that is not.
        summary, spec: its records; their `kind` is its name.
        claims: whether it could read a column that the guess has left out, for this reason. It
            does if the table has no other features.
        sift: leaves out the rows from which nothing should be learnt.
        takes_any_cell: no text in it shows that a row holds units or a footnote.
    """

    plural: str
    convert: Callable[[Field, Converter], Column]
    summary: type[ColumnSummary]
    spec: type[ColumnSpec]
    claims: Callable[[Field, str], bool] = lambda column, reason: False
    sift: Sift | None = None
    takes_any_cell: bool = False


class Change(NamedTuple):
    """A figure in which new rows differ from a summary."""

    figure: Literal["mean", "level"]
    before: float
    after: float
    level: str = ""


class ColumnSummary(Record):
    """What a site publishes about a column.

    Attributes:
        missing: rows without a value.
    """

    kind: str
    name: Text
    missing: Count = 0

    @classmethod
    @abstractmethod
    def of(cls, column: Any, columns: int = 1, people: People = EACH_ROW) -> Self:
        """Summarize a column in a table of so many columns; no figure has under 10 people."""

    @property
    @abstractmethod
    def rows(self) -> int:
        """The number of values."""

    @property
    def backbone(self) -> Backbone | None:
        """The model that embeds its cells; sites that differ in it cannot train together."""
        return None

    @property
    def tallies(self) -> Mapping[str, int]:
        """The rows that were left out because of this column, by a word for the reason."""
        return {}

    def withheld(self) -> Self:
        """The same without any figure."""
        return type(self)(kind=self.kind, name=self.name)

    def commonest(self) -> tuple[str, int]:
        """The most frequent value that is known, and its rows."""
        return "", 0

    def changes(self, new: Any, limit: float, people: People) -> Iterator[Change]:
        """Where a share of new rows of this kind is further than `limit` from the summary's."""
        return iter(())


@dataclass(frozen=True, kw_only=True)
class Fitting:
    """What the spec of a column depends on, besides its summaries.

    Attributes:
        kinds: the number of columns of each; a wide table has fewer inputs for each column.
        buckets: the most that the column may have; a power of two, or 0.
        has_classes: the label is no quantity.
    """

    kinds: Counter[str]
    buckets: int
    has_classes: bool = False


class ColumnEncoder(Protocol):
    """Turns the rows of one column into inputs."""

    def fill(self, out: Floats, rows: NDArray[np.intp]) -> None:
        """Write the inputs of (n,) rows into (n, width) zeros."""
        ...


class ColumnSpec(StrictRecord):
    """How all sites encode a column.

    Attributes:
        optional: a table may lack the column. Each kind declares it, as its last field.
    """

    kind: str
    name: Text
    if TYPE_CHECKING:
        optional: bool = False

    @classmethod
    @abstractmethod
    def fit(cls, summaries: Sequence[Any], fitting: Fitting) -> Self:
        """The spec for some sites' summaries of this kind, the largest site first."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The values that it lists; a `Spec` bounds their sum, and with it the model."""

    @property
    def patterns(self) -> int:
        """Roughly how many values it tells apart."""
        return max(self.size, 1)

    @property
    def backbone(self) -> Backbone | None:
        """The model that embeds its cells."""
        return None

    def is_like(self, other: ColumnSpec | ColumnSummary) -> bool:
        """Whether both read their cells in the same way."""
        return self.kind == other.kind and self.backbone == other.backbone

    def for_privacy(self) -> Self:
        """With few inputs, since each weight gets its share of the noise."""
        return self

    def as_version_1(self) -> Self | None:
        """The nearest that release 0.3 reads; None if it lacks the kind."""
        return None

    # --- encode ---------------------------------------------------------------------------------

    @property
    @abstractmethod
    def width(self) -> int:
        """The number of inputs."""

    @property
    def sparse_group(self) -> slice | None:
        """The inputs whose weights decay as a group, by a group lasso."""
        return None

    @abstractmethod
    def encoder(self, column: Any) -> ColumnEncoder:
        """The encoder of a column of this kind."""

    @abstractmethod
    def empty(self, rows: int) -> Column:
        """A column in which every value is missing."""

    @property
    def bucket_count(self) -> int:
        """0 if it has none."""
        return 0

    def bucket_of(self, column: Any) -> NDArray[np.int32]:
        """(rows,) the bucket of each row; needed only by a kind that has buckets."""
        raise NotImplementedError

    def bits(self, column: Any) -> NDArray[np.uint64]:
        """As `Column.bits`, and different wherever the inputs are."""
        return np.asarray(column.bits())

    def encode(self, column: Column) -> Floats:
        """(rows, width) the inputs of a whole column."""
        rows = np.arange(len(column.is_missing))
        inputs = np.zeros((len(rows), self.width), np.float32)
        self.encoder(column).fill(inputs, rows)
        return inputs

    # --- carry over -----------------------------------------------------------------------------

    @abstractmethod
    def input_map(self, old: Self) -> NDArray[np.float64]:
        """(width + 1, old width): an earlier spec's inputs, from these and a constant."""

    def carried_buckets(self, old: Self, weights: NDArray[np.float64]) -> NDArray[np.float64]:
        """(bucket_count, outputs) from the weights of an earlier spec's buckets; both have some."""
        raise NotImplementedError

    def keeping(self, old: Self) -> Self:
        """With the values that an earlier spec lists, as far as there is room."""
        return self

    # --- compare --------------------------------------------------------------------------------

    @abstractmethod
    def serves_better(self, old: Self, summary: Any) -> bool:
        """Whether a site with this summary gains enough for all to give up an earlier spec."""

    @property
    def known_levels(self) -> tuple[str, ...] | None:
        """The values that it lists by name; None for a kind that has no such."""
        return None

    def has_level(self, text: str) -> bool:
        """Whether a text is one of them, in any spelling."""
        return False

    @property
    def typical_size(self) -> float:
        """The usual absolute value, by which an ambiguous number is read; 0 if there is none."""
        return 0.0

    def caution(self, column: Any, row_numbers: NDArray[np.int64]) -> str:
        """A sentence on what in rows to predict the model has hardly seen; empty if nothing."""
        return ""

    # --- count, for the noised statistics of a private site -------------------------------------

    @property
    @abstractmethod
    def bins(self) -> int:
        """Of a histogram that depends on the spec alone; the last is for missing values."""

    @abstractmethod
    def binned(self, column: Any) -> NDArray[np.intp]:
        """(rows,) the bin of each row."""

    @abstractmethod
    def summary_of(self, counts: Sequence[int]) -> ColumnSummary:
        """The summary of a column with this histogram."""


def least_squares_map(old: ColumnSpec, new: ColumnSpec, probes: Column) -> NDArray[np.float64]:
    """An `input_map` that fits values of every sort that the column may have."""
    inputs = new.encode(probes).astype(float)
    inputs = np.c_[inputs, np.ones(len(inputs))]
    gram = inputs.T @ inputs + _RIDGE * np.eye(inputs.shape[1])
    return np.linalg.solve(gram, inputs.T @ old.encode(probes)).astype(float)


def one_of(records: Iterable[type[Record]]) -> GetPydanticSchema:
    """The annotation of a field that holds one of these records, told apart by `kind`."""
    union: Any = Annotated[reduce(operator.or_, records), Bounds(discriminator="kind")]
    return GetPydanticSchema(lambda _, handler: handler.generate_schema(union))
