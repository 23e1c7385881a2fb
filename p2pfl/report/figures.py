"""The figures in a site's receipt. A later release may add keys, and keeps their meaning."""

from __future__ import annotations

import math
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from p2pfl.support.records import Count, Number, Record, Text

CLASSES_MAX = 20
"""Of the confusion matrix."""
COLUMNS_MAX = 24
"""Whose importance is measured."""
SUBGROUP_COLUMNS_MAX = 8
LEVELS_MAX = 12
"""Of one column of subgroups."""
NAME_LENGTH_MAX = 60
"""The name of a level, or of a column of subgroups, is cut to so many characters."""
WARNINGS_MAX = 10
LEFT_OUT_MAX = 20
DESCRIBED_MAX = 100
"""The first columns of a spec, whose values a site describes."""
FEW = 5
"""In a `Description`: any count from 1 to 9."""
LOG_ODDS_MAX = 20.0
OTHER = -1
"""In `Confusion.answers`: any class that has no row of its own in the matrix."""
UNSURE_SHARE_MAX = 0.05
"""Fewer unsure rows hardly move a score, and get no warning."""
_CELLS_MAX = 64

Rows = Annotated[Count, Field(ge=1)]
Share = Annotated[float, Field(ge=0, le=1)]
Size = Annotated[Number, Field(ge=0)]
Index = Annotated[int, Field(ge=OTHER, le=2**20)]


class Cell(NamedTuple):
    """Rows to which the model gives about the same probability.

    That is the probability of the second of two classes, or else of the likeliest class.

    Attributes:
        hit_share: of the rows that have that class.
        probability: its mean.
        log_odds, spread: the mean and the standard deviation of its log odds.
    """

    rows: Rows
    hit_share: Share
    probability: Share
    log_odds: Annotated[float, Field(ge=-LOG_ODDS_MAX, le=LOG_ODDS_MAX)]
    spread: Annotated[float, Field(ge=0, le=LOG_ODDS_MAX)]

    @property
    def hits(self) -> int:
        """The rows that have the class."""
        return round(self.rows * self.hit_share)


class Confusion(NamedTuple):
    """The rows of one class, counted by the class that the model answers."""

    true: Index
    answers: Annotated[dict[Index, Rows], Field(min_length=1, max_length=CLASSES_MAX + 1)]


class Band(NamedTuple):
    """Rows for which the model predicts about the same quantity; the figures are means."""

    rows: Rows
    predicted: Number
    true: Number


class Residual(NamedTuple):
    """Rows with about the same error, the prediction minus the truth."""

    rows: Rows
    error: Number


class Errors(Record):
    """How a quantity is predicted.

    Attributes:
        mae, rmse: the mean absolute error, and the root of the mean squared one.
        mean, deviation: of the label.
        bands, residuals: ascending.
    """

    mae: Size
    rmse: Size
    mean: Number
    deviation: Size
    bands: Annotated[tuple[Band, ...], Field(min_length=1, max_length=_CELLS_MAX)]
    residuals: Annotated[tuple[Residual, ...], Field(min_length=1, max_length=_CELLS_MAX)]


class Subgroup(Record):
    """The rows with one value of a column, or with one range of them.

    Attributes:
        score: the accuracy, or for a quantity the mean absolute error.
        true, predicted: the mean of the quantity, or the share of the second of two classes.
        recalls: of each of two classes, the share that the model recognises.
    """

    level: Text
    rows: Rows
    score: Size
    true: Number | None = None
    predicted: Number | None = None
    auc: Share | None = None
    recalls: tuple[Share, Share] | None = None


class Subgroups(Record):
    """The subgroups of one column that are large enough to be told."""

    column: Text
    groups: Annotated[tuple[Subgroup, ...], Field(max_length=LEVELS_MAX)] = ()


class Gain(Record):
    """The AUC or R² of this model, and of one that the site has trained alone.

    Attributes:
        margin: half the width of the 95 % confidence interval of their difference.
    """

    together: Number
    alone: Number
    margin: Size


class Values(Record):
    """One column, over all rows of a site.

    Attributes:
        mean, deviation: of numbers.
        days: of dates, since 1970; nine tenths lie between them.
        levels: the rows of the commonest values of a category.
    """

    missing: Count = 0
    mean: Number | None = None
    deviation: Size | None = None
    days: tuple[Number, Number] | None = None
    levels: Annotated[dict[Text, Count], Field(max_length=LEVELS_MAX)] = Field({})

    @property
    def is_flag(self) -> bool:
        """Whether the mean and the deviation are those of a column that has only 0 and 1."""
        if self.mean is None or not 0 <= self.mean <= 1:
            return False
        return math.isclose((self.deviation or 0) ** 2, self.mean * (1 - self.mean), rel_tol=0.01)


class Description(Record):
    """All rows of a site, be they trained on or held out.

    Attributes:
        classes, columns: by their places in the spec.
        label: if that is a quantity.
    """

    rows: Rows
    classes: dict[Index, Count] = Field({})
    label: Values | None = None
    columns: Annotated[dict[Index, Values], Field(max_length=DESCRIBED_MAX)] = Field({})


class Figures(Record):
    """One site's figures, of its held-out rows but for the `description`.

    Attributes:
        cells: ascending; none for a quantity.
        is_cut_at_half: of two classes, no cell has rows on both sides of the probability 0.5.
        confusion: of more than two classes, those that have enough rows.
        importance: by a column's place in the spec, how much the loss grows if it is shuffled; for
            a quantity the loss is the squared error, in deviations of the label.
        warnings: about the site's data.
        is_reviewed: its statistics have been checked, and compared with those of the others.
        is_grouped: the rows of one person, or other `--group`, are held out together.
        left_out: sentences on the columns that the swarm or some of its sites leave out.
        unsure_share, is_history_partial: see `RowHistory`; release 0.4 gives no such share.
    """

    version: Literal[1] = 1
    cells: Annotated[tuple[Cell, ...], Field(max_length=_CELLS_MAX)] = ()
    is_cut_at_half: bool = False
    confusion: Annotated[tuple[Confusion, ...], Field(max_length=CLASSES_MAX)] = ()
    errors: Errors | None = None
    subgroups: Annotated[tuple[Subgroups, ...], Field(max_length=SUBGROUP_COLUMNS_MAX)] = ()
    importance: Annotated[dict[Index, Number], Field(max_length=COLUMNS_MAX)] = Field({})
    gain: Gain | None = None
    warnings: Annotated[tuple[Text, ...], Field(max_length=WARNINGS_MAX)] = ()
    is_reviewed: bool = False
    is_grouped: bool = False
    description: Description | None = None
    left_out: Annotated[tuple[Text, ...], Field(max_length=LEFT_OUT_MAX)] = ()
    unsure_share: Share | None = None
    is_history_partial: bool = False
