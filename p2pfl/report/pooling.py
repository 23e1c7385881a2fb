"""Adds up the sites' scores. No site is trusted to be consistent."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import NormalDist

from p2pfl.learning.comparison.paired import Verdict, verdict_of
from p2pfl.report.estimates import Estimate, Z, share, weighted_mean
from p2pfl.report.sites import Site, by_test_set

RARE_SHARE = 0.3
OTHER_CLASSES = "any other"


@dataclass(frozen=True)
class Comparison:
    """The AUC or R² of the shared model, against that of each site's own at that site.

    Attributes:
        verdict: over all sites, it is also "better" for `Overall.narrow_sites`, unless the shared
            model is worse on the sites' own rows.
    """

    sites: tuple[str, ...]
    together: float
    alone: float
    margin: float
    verdict: Verdict


@dataclass(frozen=True)
class Point:
    """Rows with about the same prediction, and what they turned out to be."""

    rows: int
    predicted: float
    observed: Estimate


@dataclass(frozen=True)
class Matrix:
    """Rows by true class, and then by the model's answer, of the sites that could tell."""

    sites: tuple[str, ...]
    counts: Mapping[str, Mapping[str, int]]


@dataclass(frozen=True)
class Threshold:
    """What is found by flagging the rows above a probability; `flagged` is their share."""

    probability: float
    flagged: float
    recall: float
    precision: float


@dataclass(frozen=True)
class Group:
    """A subgroup over all sites that could tell; see `figures.Subgroup`.

    Attributes:
        recall: the share of the rows of `Overall.focus` that the model recognises.
        recall_rows, recall_sites: those of which the recall is known.
    """

    level: str
    sites: int
    rows: int
    score: Estimate
    true: float | None
    predicted: float | None
    auc: float | None
    recall: Estimate | None
    site_names: tuple[str, ...] = ()
    recall_rows: float = 0
    recall_sites: tuple[str, ...] = ()


@dataclass(frozen=True)
class Grouping:
    """The subgroups of a column, which `sites` have named."""

    column: str
    sites: tuple[str, ...]
    groups: tuple[Group, ...]
    withheld_rows: int


@dataclass(frozen=True)
class Overall:
    """All sites together.

    Attributes:
        test_rows: of the sites that have scores; a test set that several have counts once.
        scores: `mean_auc` is the mean of the sites' own; `auc` that of all rows in one table.
        label_mean: of a quantity.
        baseline: the accuracy of always answering the commonest class.
        focus: of two classes, the one to which probabilities and shares refer.
        error_percentiles: of the prediction minus the truth.
        importance: by column, the mean growth of the loss if it is shuffled; descending.
        calibration_slope: of more than two classes, that of the confidence in the answer.
        narrow_sites: by name, how many classes those have that lack some which the model knows.
    """

    test_rows: int = 0
    scores: Mapping[str, Estimate] = field(default_factory=dict)
    label_mean: float | None = None
    baseline: float | None = None
    comparison: Comparison | None = None
    focus: str = ""
    calibration: tuple[Point, ...] = ()
    confusion: Matrix | None = None
    thresholds: tuple[Threshold, ...] = ()
    error_percentiles: Mapping[int, float] = field(default_factory=dict)
    subgroups: tuple[Grouping, ...] = ()
    importance: Mapping[str, float] = field(default_factory=dict)
    calibration_slope: Estimate | None = None
    narrow_sites: Mapping[str, int] = field(default_factory=dict)


def pool_scores(sites: Sequence[Site], *, is_table: bool = False) -> Overall:
    """Pool the scores of the sites that scored on rows of their own."""
    scored = [sharing[0] for sharing in by_test_set(with_own_test(sites))]
    scores = {}
    for name in dict.fromkeys(name for site in scored for name in site.scores):
        stated = [(site.scores[name], site.test_rows) for site in scored if name in site.scores]
        rows = [count for _, count in stated]
        mean = weighted_mean(stated)
        if name == "accuracy":  # the sites of a task file may all have the same test data
            scores[name] = share(mean, sum(rows) if is_table else max(rows))
        elif name == "rmse":
            squares = weighted_mean((one * one, count) for one, count in stated)
            scores[name] = Estimate(math.sqrt(squares))
        else:
            scores[f"mean_{name}" if is_table else name] = Estimate(mean)
    return Overall(sum(site.test_rows for site in scored), scores)


def with_own_test(sites: Sequence[Site]) -> list[Site]:
    """The sites that scored on rows of their own."""
    return [site for site in sites if site.test_rows and not site.has_public_test]


def comparison(sites: Sequence[Site]) -> Comparison | None:
    """The mean over those of these sites that could compare, by their test rows."""
    gains = {
        site.name: (site.figures.gain, site.test_rows)
        for site in sites
        if site.figures and site.figures.gain and site.test_rows
    }
    if not gains:
        return None
    total = sum(rows for _, rows in gains.values())
    together = weighted_mean((gain.together, rows) for gain, rows in gains.values())
    alone = weighted_mean((gain.alone, rows) for gain, rows in gains.values())
    margins = {name: gain.margin * rows / total for name, (gain, rows) in gains.items()}
    # errors on the same rows do not cancel
    groups = ({site.name for site in sharing} for sharing in by_test_set(sites))
    margin = math.hypot(*(math.fsum(margins.pop(name, 0) for name in one) for one in groups))
    return Comparison(tuple(gains), together, alone, margin, verdict_of(together - alone, margin))


def site_comparisons(sites: Sequence[Site]) -> dict[str, Comparison]:
    """Each site's own comparison, by name, with margins that hold for all of them at once.

    Among many sites, some would seem better alone by chance. So the 5% of error are divided among
    the sites (Bonferroni's correction).
    """
    own = {site.name: one for site in sites if (one := comparison([site]))}
    widening = NormalDist().inv_cdf(1 - 0.025 / max(len(own), 1)) / Z
    for name, one in own.items():
        margin = one.margin * widening
        verdict = verdict_of(one.together - one.alone, margin)
        own[name] = replace(one, margin=margin, verdict=verdict)
    return own
