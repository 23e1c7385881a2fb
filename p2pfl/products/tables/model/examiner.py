"""Calibrates and scores a table's model before it is sealed.

Where sites have other shares of the classes, the error of a model that is frozen at one moment
lies almost wholly in the output's bias. So each site tallies its labels and the model's mean
prediction for them, and the bias is shifted until the two agree over all sites. A
classifier also gets a factor on its logits, from the held-out rows (`calibration.py`).

Like a summary, all figures follow a changing file only once the rows of `CELL_ROWS` people differ.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from statistics import fmean
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector, is_finite
from p2pfl.core.results.seal import FIGURES_BYTES_MAX
from p2pfl.errors import WireError
from p2pfl.ports import Evaluation, Examination
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.model import scores, split
from p2pfl.products.tables.model.calibration import ScaleSums, next_scaling, scale_sums
from p2pfl.products.tables.model.figures.description import describe_rows
from p2pfl.products.tables.model.figures.measuring import measure
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.site import Examples, Site
from p2pfl.products.tables.reading.leaks import leaking
from p2pfl.products.tables.spec.spec import NumberLabel
from p2pfl.report.figures import LEFT_OUT_MAX, WARNINGS_MAX, Figures, Gain
from p2pfl.support.records import CELL_ROWS, Count, Number, Record

_TALLIED_ROWS = 1000
_SCALED_ROWS = 2000
_SHIFT_MAX = 4.0
_SHARE_MIN = 1e-6
_WARNING_MAX = 300
_UNSURE_STEP = 0.05
"""The share of unsure rows is rounded up to a multiple of this, so that it counts no few rows."""


class Tally(Record):
    """Of one site's training rows, for each class or for the quantity.

    Attributes:
        true, predicted: the mean of the labels, and of the model's predictions.
        sums: for the factor; None if the site has no held-out rows to give.
    """

    rows: Count
    true: tuple[Number, ...]
    predicted: tuple[Number, ...]
    sums: ScaleSums | None = None


class Analytics(Protocol):
    """What a site's analyst adds to the figures; it is asked off the event loop."""

    warnings: Sequence[str] | None
    """What the published statistics show to be wrong here; None until they are reviewed."""
    left_out: Sequence[str]
    """Sentences on the columns that the swarm, or some of its sites, leave out."""

    def gain(self, examples: Examples, predicted: NDArray[np.float64]) -> Gain | None:
        """Compare these predictions for the held-out rows with those of the site alone."""
        ...


class TableExaminer:
    """The `Examiner` and `Scaler` of a table.

    Args:
        examples: returns the rows that the learner has at present.

    Attributes:
        analytics: of the site, once an analyst runs.
    """

    def __init__(self, site: Site, network: Network, examples: Callable[[], Examples]) -> None:
        self._site = site
        self._network = network
        self._latest = examples
        self._examples = examples()
        self._summary = site.summary
        self.analytics: Analytics | None = None

    @property
    def rows(self) -> int:
        """The training rows, as they may be published."""
        return len(self._examples.train)

    @property
    def gives_test_rows(self) -> bool:
        """Whether its tallies have sums over the held-out rows.

        Rows that may have been trained on would make the model too confident, so they have none.
        """
        if len(self._network.spec.classes) < 2 or self._site.history.is_doubtful:
            return False
        return self._examples.table.people.are_enough(self._examples.held_out)

    def tally(self, weights: Vector) -> bytes:
        """Say how this site's labels differ from what the model predicts for them."""
        examples = self._published()
        if not examples.table.people.are_enough(examples.train):
            return b""
        means = self._class_means if self._network.spec.classes else self._quantity_means
        with np.errstate(all="ignore"):
            true, predicted = means(weights, examples)
        if not np.isfinite(predicted).all():
            return b""
        tally = Tally(
            rows=self.rows,
            true=true.tolist(),
            predicted=predicted.tolist(),
            sums=self._scale_sums(weights, examples),
        )
        if len(tally.pack()) > FIGURES_BYTES_MAX:  # with many hundreds of classes
            tally = tally.model_copy(update={"sums": None})
        return tally.pack()

    def shift(self, tallies: Sequence[bytes]) -> tuple[int, Vector]:
        """From untrusted tallies: where the output's bias lies in the weights, and what to add."""
        network = self._network
        marked = np.zeros(network.layout.size, np.float32)
        network.layout.views(marked)[network.output_weights[-1]][:] = 1
        places = np.flatnonzero(marked)
        shift = np.zeros(len(places))
        if usable := self._usable(tallies):
            rows = [one.rows for one in usable]
            true = np.average([one.true for one in usable], axis=0, weights=rows)
            predicted = np.average([one.predicted for one in usable], axis=0, weights=rows)
            shift += self._gap(true, predicted)
        return int(places[0]), shift.clip(-_SHIFT_MAX, _SHIFT_MAX).astype(np.float32)

    def scale(
        self, weights: Vector, tallies: Sequence[bytes], factor_so_far: float
    ) -> tuple[Vector, float] | None:
        """See `Scaler`."""
        network, usable = self._network, self._usable(tallies)
        classes = len(network.spec.classes)
        sums = [one.sums for one in usable if one.sums and one.sums.has_classes(classes)]
        if classes < 2 or not sums:
            return None
        if (scaling := next_scaling(sums, factor_so_far)) is None:
            return None
        scaled = weights.copy()
        views = network.layout.views(scaled)
        bias = views[network.output_weights[-1]]
        bias += self.shift(tallies)[1]
        with np.errstate(over="ignore"):
            for name in network.output_weights:
                views[name] *= scaling.factor
        bias += scaling.shifts if classes > 2 else np.diff(scaling.shifts)
        return (scaled, scaling.factor) if is_finite(scaled) else None

    def examine(self, weights: Vector, *, in_detail: bool) -> Examination:
        """Score the model on the held-out rows."""
        examples = self._published()
        people = examples.table.people
        rows = examples.held_out if people.are_enough(examples.held_out) else examples.held_out[:0]
        with np.errstate(all="ignore"):
            predicted = self._network.predict(weights, examples.encoder, rows)
            evaluation = _evaluate(examples.truth[: len(rows)], predicted, people.take(rows))
            if not (in_detail and np.isfinite(predicted).all()):
                return Examination(evaluation)
            return Examination(evaluation, self._figures(weights, examples, predicted))

    def _figures(
        self, weights: Vector, examples: Examples, predicted: NDArray[np.float64]
    ) -> bytes:
        figures = Figures()
        gain = None
        if len(predicted):
            subgroups = self._site.config.subgroup
            figures = measure(self._network, weights, examples, predicted, subgroups)
            gain = self.analytics.gain(examples, predicted) if self.analytics else None
        reviewed = self.analytics.warnings if self.analytics else None
        left_out = self.analytics.left_out if self.analytics else ()
        warnings = [*self._own_warnings(examples), *(reviewed or ())]
        history = self._site.history
        more = {
            "gain": gain,
            "warnings": tuple(text[:_WARNING_MAX] for text in warnings[:WARNINGS_MAX]),
            "is_reviewed": reviewed is not None,
            "is_grouped": bool(self._site.split.group),
            "description": describe_rows(self._summary, self._network.spec, examples.table),
            "left_out": tuple(text[:_WARNING_MAX] for text in left_out[:LEFT_OUT_MAX]),
            "unsure_share": min(math.ceil(history.unsure_share / _UNSURE_STEP) * _UNSURE_STEP, 1.0),
            "is_history_partial": history.is_partial,
        }
        figures = figures.model_copy(update=more)
        if len(figures.pack()) > FIGURES_BYTES_MAX:
            figures = figures.model_copy(update={"description": None})
        while len(figures.pack()) > FIGURES_BYTES_MAX and figures.subgroups:
            figures = figures.model_copy(update={"subgroups": figures.subgroups[:-1]})
        return figures.pack()

    def _own_warnings(self, examples: Examples) -> Iterator[str]:
        """Those that need no other site; what follows a semicolon is advice for the terminal."""
        if self._site.history.is_doubtful:
            yield split.DOUBT.rpartition("; ")[0]
        for warning in self._site.split_warnings:
            yield warning.partition("; ")[0]
        for column in leaking(examples.table):
            yield (
                f"'{column[:40]}' gives the answer away, wholly or in part; if it is not known "
                "before the answer is, the scores are too good"
            )

    def _published(self) -> Examples:
        """The rows as they were at the last summary, unless held-out ones are trained on since."""
        examples, latest = self._examples, self._latest()
        if latest is not examples and (
            self._site.summary is not self._summary
            or np.isin(examples.hashes[examples.held_out], latest.hashes[latest.train]).any()
        ):
            self._summary = self._site.summary
            self._examples = latest
        return self._examples

    def _scale_sums(self, weights: Vector, examples: Examples) -> ScaleSums | None:
        if not self.gives_test_rows:
            return None
        rows = _spread(examples.held_out, _SCALED_ROWS)
        with np.errstate(all="ignore"):
            probabilities = self._network.predict(weights, examples.encoder, rows)
        if not np.isfinite(probabilities).all():
            return None
        people = examples.table.people.take(rows)
        return scale_sums(examples.targets[rows].astype(np.int64), probabilities, people)

    def _class_means(
        self, weights: Vector, examples: Examples
    ) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Each class is sampled by itself, so that a rare one is measured as well as the rest."""
        classes = len(self._network.spec.classes)
        labels = examples.targets[examples.train].astype(np.int64)
        counts = np.bincount(labels, minlength=classes).astype(float)
        people = examples.table.people.take(examples.train).counts(labels, classes)
        is_small = (counts > 0) & (people < CELL_ROWS)
        counts[is_small] = CELL_ROWS / 2  # too few to be told, also as the rest of all rows
        counts[counts.argmax()] += len(labels) - counts.sum()
        shares = counts.clip(0) / counts.clip(0).sum()
        present = np.flatnonzero(counts)
        predicted = np.zeros(classes)
        for one in present:
            rows = _spread(examples.train[labels == one], _TALLIED_ROWS // len(present) + 1)
            probabilities = self._network.predict(weights, examples.encoder, rows)
            predicted += shares[one] * probabilities.mean(axis=0)
        return shares, predicted

    def _quantity_means(
        self, weights: Vector, examples: Examples
    ) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        label = self._network.spec.label
        assert isinstance(label, NumberLabel)
        true = examples.targets[examples.train].mean(dtype=float) * label.deviation + label.mean
        rows = _spread(examples.train, _TALLIED_ROWS)
        predicted = self._network.predict(weights, examples.encoder, rows).mean()
        return np.array([true]), np.array([predicted])

    def _usable(self, tallies: Sequence[bytes]) -> list[Tally]:
        size = len(self._network.spec.classes) or 1
        found = []
        for data in filter(None, tallies):
            with suppress(WireError):
                found.append(Tally.unpack(data))
        return [one for one in found if one.rows and len(one.true) == len(one.predicted) == size]

    def _gap(
        self, true: NDArray[np.float64], predicted: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        """(outputs,) the shift that takes the predicted means towards the true ones."""
        label = self._network.spec.label
        if isinstance(label, NumberLabel):
            return (true - predicted) / label.deviation
        gaps: NDArray[np.float64] = np.log(true.clip(_SHARE_MIN) / predicted.clip(_SHARE_MIN))
        return gaps if len(gaps) > 2 else gaps[-1:] - gaps[:1]


def _evaluate(truth: NDArray[Any], predicted: NDArray[np.float64], people: People) -> Evaluation:
    """As `scores.evaluate`, but the AUC is only of classes that have enough people."""
    evaluation = scores.evaluate(truth, predicted)
    if "auc" not in evaluation.metrics:
        return evaluation
    aucs = [scores.auc(truth == one, predicted[:, one]) for one in scores.rankable(truth, people)]
    return replace(evaluation, metrics={"auc": fmean(aucs)} if aucs else {})


def _spread(rows: NDArray[np.intp], most: int) -> NDArray[np.intp]:
    """At most so many of these rows, evenly from all of them."""
    return rows[:: -(-len(rows) // most)]
