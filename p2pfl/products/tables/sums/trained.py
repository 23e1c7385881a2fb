"""What `p2pfl train` says of its model; the model's file holds it as JSON, under `SUMS_FACT`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from hashlib import sha256
from typing import Annotated, Literal

from pydantic import Field

from p2pfl.products.sums.rules.question import SITES_MAX
from p2pfl.report.estimates import Z
from p2pfl.report.figures import Figures, Rows, Share, Size
from p2pfl.support.records import CELL_ROWS, Count, Record, Text
from p2pfl.support.units import count_text, figure

ID_DIGITS = 12
_FIGURE_FORMAT = ".6g"
"""Each site computes the figures for itself, and machines differ in the last digits."""


class Scores(Record):
    """On the held-out rows of all sites together, without noise.

    Attributes:
        baseline: of two classes, the share of the commoner one.
    """

    rows: Rows
    accuracy: Share | None = None
    baseline: Share | None = None
    figures: Figures


class NoisedScore(Record):
    """On the held-out rows of all sites together; every figure has noise.

    Attributes:
        value: the accuracy, or the mean absolute error if that counts as `cap` at most.
        error: its standard error, from the noise and from the choice of rows.
        baseline: of two classes, the share of the commoner one.
    """

    rows: Rows
    value: Size
    error: Size
    cap: Size | None = None
    baseline: Share | None = None

    @property
    def interval(self) -> tuple[float, float]:
        """Of 95 %."""
        margin = Z * self.error
        return max(self.value - margin, 0), min(self.value + margin, self.cap or 1)


class Privacy(Record):
    """The guarantee for each row.

    Attributes:
        epsilon: holds while at most `colluding` other sites lie or give their noise away.
        epsilon_alone: holds if all others do.
        rows_noise: the standard deviation of the noise on the number of training rows.
    """

    epsilon: Size
    epsilon_alone: Size
    delta: Share
    colluding: Count
    rows_noise: Size


class Training(Record):
    """How a model was trained; a later release may add keys.

    Attributes:
        model_id: `covering_id`; with a site of release 0.4, the beginning of `digest`.
        digest: of the layout and the weights, in hex.
        study: the digest of the sites' study, if they have one.
        sites: their names by node id.
        steps: the sums of gradients.
    """

    program: Literal["train"] = "train"
    version: Literal[1] = 1
    model_id: Text
    digest: Text
    study: Text = ""
    label: Text
    sites: Annotated[dict[Text, Text], Field(min_length=1, max_length=SITES_MAX)]
    rows: Count
    steps: Count
    has_converged: bool
    privacy: Privacy | None = None
    scores: Scores | None = None
    noised_score: NoisedScore | None = None

    def with_covering_id(self, study: str = "") -> Training:
        """Return the same as a result of this study, if any, with an id that covers all."""
        named = self.model_copy(update={"study": study})
        return named.model_copy(update={"model_id": covering_id(named.model_dump_json())})

    @property
    def has_id_of_weights(self) -> bool:
        """Whether the id is one of release 0.4, which says nothing of the figures."""
        return self.model_id == self.digest[:ID_DIGITS]

    @property
    def is_drowned(self) -> bool:
        """Whether the noise is so large that not even the number of rows can be told."""
        return self.privacy is not None and self.rows < 3 * self.privacy.rows_noise

    @property
    def why_unscored(self) -> str:
        """For a model without scores."""
        if self.privacy:
            return "the sites hold out too few rows to score it through the noise"
        return f"fewer than 3 sites hold out {CELL_ROWS} people"


def covering_id(training_json: str) -> str:
    """Return an id that changes with the weights, the sites' ids, and every figure of a `Training`.

    It leaves out the names of the sites, which each site may choose for itself. It is made from the
    JSON, so that it also covers the keys that a later release adds.
    """
    fields = json.loads(training_json, parse_float=lambda one: format(float(one), _FIGURE_FORMAT))
    covered = fields | {"model_id": "", "sites": sorted(fields["sites"])}
    return sha256(json.dumps(covered, sort_keys=True).encode()).hexdigest()[:ID_DIGITS]


def training_lines(training: Training) -> Iterator[str]:
    """For a terminal."""
    privacy = training.privacy
    rows = f"{training.rows:,} rows"
    if privacy:
        rows = f"{rows} (± {Z * privacy.rows_noise:.0f}, by the noise)"
    yield (
        f"Model {training.model_id} predicts {training.label}. It was trained in "
        f"{count_text(training.steps, 'step')} on {rows} of {len(training.sites)} sites."
    )
    yield _score(training)
    if privacy is None:
        if not training.has_converged:
            yield "It was still improving; more --steps may give a better one."
        yield "No noise was added, so the model may give single rows away."
        return
    if training.is_drowned:
        yield "The noise drowns so few rows: expect little of this model."
    yield (
        f"This training has epsilon {privacy.epsilon:g} (delta {privacy.delta:g}) for each row if "
        f"at most {count_text(privacy.colluding, 'other site')} lied or gave noise away, and "
        f"{privacy.epsilon_alone:g} if all did."
    )


def _score(training: Training) -> str:
    if noised := training.noised_score:
        low, high = noised.interval
        where = f"On about {noised.rows:,} held-out rows"
        if noised.cap is None:
            accuracy = f"accuracy {noised.value:.3f} (95%: {low:.3f} to {high:.3f})"
            return f"{where}: {accuracy}{_against(noised.baseline)}."
        return (
            f"{where}: mean absolute error {figure(noised.value)} (95%: {figure(low)} to "
            f"{figure(high)}), if none counts as more than {figure(noised.cap)}."
        )
    scores = training.scores
    if scores is None:
        return f"It has no score: {training.why_unscored}."
    where = f"On {scores.rows:,} held-out rows"
    if (errors := scores.figures.errors) is None:
        return f"{where}: accuracy {scores.accuracy:.3f}{_against(scores.baseline)}."
    explained = f", R² {1 - (errors.rmse / errors.deviation) ** 2:.3f}" if errors.deviation else ""
    return f"{where}: mean absolute error {figure(errors.mae)}{explained}."


def _against(baseline: float | None) -> str:
    return "" if baseline is None else f"; the commoner class has {baseline:.3f}"
