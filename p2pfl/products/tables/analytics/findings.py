"""The document in which a site publishes what it has found, besides the summary of its table."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from p2pfl.products.tables.spec.summary import Summary
from p2pfl.report.figures import Share, Size
from p2pfl.support.records import Count, Number, Record, Text

PROFILE_CLASSES_MAX = 12
PROFILE_TERMS_MAX = 32
DRIFTS_MAX = 16

Correlations = Annotated[
    dict[Text, Annotated[float, Field(ge=-1, le=1)]], Field(max_length=PROFILE_TERMS_MAX)
]
Profile = Annotated[dict[Text, Correlations], Field(max_length=PROFILE_CLASSES_MAX)]
"""Class, or "" for a quantity -> column, or `column=level` -> its correlation with that."""


class Metrics(Record):
    """One model on one site's held-out rows; None where they are too few, or of the other task."""

    auc: Share | None = None
    precision: Share | None = None
    recall: Share | None = None
    accuracy: Share | None = None
    rmse: Size | None = None
    r2: Number | None = None

    @property
    def main(self) -> float | None:
        """The figure by which models and sites are compared: AUC or R²."""
        return self.r2 if self.auc is None else self.auc


class Scores(Record):
    """The swarm's model beside one that the site has trained by itself.

    Attributes:
        rows: that are held out.
        positive: the class of precision and recall; empty if they are means over the classes.
        gain: the swarm's `Metrics.main` minus that of the site alone.
        margin: half the width of the gain's 95 % confidence interval.
    """

    task: Literal["classification", "regression"]
    rows: Count
    positive: Text = ""
    swarm: Metrics
    alone: Metrics | None = None
    gain: Number | None = None
    margin: Size | None = None


class Drift(Record):
    """A column whose new rows differ from the earlier ones.

    Attributes:
        figure: what `before` and `after` are: the mean, the share of `level`, or that of missing
            values.
    """

    column: Text
    rows: Count
    figure: Literal["mean", "level", "missing"]
    level: Text = ""
    before: Number
    after: Number


class Noised(Record):
    """The differentially private summary of a site's training rows.

    Attributes:
        epsilon: what the release would have spent by itself.
        noise: the standard deviation that was added to each count.
    """

    epsilon: Size
    noise: Size
    summary: Summary


class Findings(Record):
    """One site's document; a site that shares nothing has only its name in it."""

    version: Literal[1] = 1
    site: Text = ""
    scores: Scores | None = None
    profile: Profile = Field({})
    drifts: Annotated[tuple[Drift, ...], Field(max_length=DRIFTS_MAX)] = ()
    noised: Noised | None = None
