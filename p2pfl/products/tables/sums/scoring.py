"""Scores a model on the held-out rows of all sites together, in one sum.

Rows are counted in fixed bins of the prediction. The model's file gets groups of `CELL_ROWS` people
or more, in the form of one site's `Figures`. With noise there are only a few counts.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import ArrayLike

from p2pfl.products.sums.rules.question import Noised, Summing, Values
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.model.figures.measuring import THRESHOLDS
from p2pfl.products.tables.model.network import Targets
from p2pfl.products.tables.spec.spec import NumberLabel, Spec
from p2pfl.products.tables.sums.private_descent import CLIP
from p2pfl.products.tables.sums.totals import summed
from p2pfl.products.tables.sums.trained import NoisedScore, Scores
from p2pfl.report import figures as records
from p2pfl.report.figures import Band, Cell, Confusion, Errors, Figures, Residual
from p2pfl.support.records import CELL_ROWS

_PROBABILITIES = np.union1d(THRESHOLDS, 1 / (1 + np.exp(-0.4 * np.arange(-20, 21))))
_PREDICTIONS = np.linspace(-3, 3, 61)
_SIZES = 2 ** np.linspace(-6, 1.5, 31)
_ERRORS = np.r_[-_SIZES[::-1], 0, _SIZES]
"""The edges of bins; those of a quantity are in its deviations."""
_ENOUGH = CELL_ROWS - 0.01
"""Shares of people are rounded in a sum."""
_ERROR_CAP = 2.0
_SIGNAL_MIN = 10
"""A noised score needs so many times more rows than their count has noise."""


def exact_scores(
    spec: Spec, targets: Targets, predicted: Values, rows: int, people: People
) -> Summing[Scores]:
    """Score this site's part of so many rows; `predicted` is as `Network.predict` gives it.

    Args:
        people: whose that part is.
    """
    if isinstance(spec.label, NumberLabel):
        return (yield from _of_quantity(spec.label, targets.astype(float), predicted, rows, people))
    classes = len(spec.classes)
    answers = predicted.argmax(axis=1)
    is_right = answers == targets
    confusion = np.zeros((classes, classes) if 2 < classes <= records.CLASSES_MAX else (0, 0))
    if confusion.size:
        np.add.at(confusion, (targets.astype(int), answers), 1)
    chances = predicted[:, 1] if classes == 2 else predicted.max(axis=1, initial=0)
    log_odds = np.log(chances / (1 - chances)).clip(-records.LOG_ODDS_MAX, records.LOG_ODDS_MAX)
    hits = targets == 1 if classes == 2 else is_right
    own = _binned(chances, _PROBABILITIES, hits, chances, log_odds, log_odds**2 / rows)
    by_class = people.counts(targets.astype(int), classes)[: len(confusion)]
    right, bins, confusion, sizes, class_sizes = yield from summed(
        is_right.sum(), own, confusion, _people(chances, _PROBABILITIES, people), by_class
    )
    bins[:, -1] *= rows
    half = int(np.searchsorted(_PROBABILITIES, 0.5)) + 1
    sides = [slice(half), slice(half, None)]
    is_cut = classes == 2 and not any(0 < sizes[side].sum() < _ENOUGH for side in sides)
    groups = [
        group
        for side in (sides if is_cut else [slice(None)])
        for group in _merged(bins[side], sizes[side])
    ]
    figures = Figures(
        cells=tuple(map(_cell, groups)),
        is_cut_at_half=is_cut,
        confusion=tuple(
            Confusion(true, {at: round(count) for at, count in enumerate(counts) if count})
            for true, counts in enumerate(confusion)
            if class_sizes[true] >= CELL_ROWS
        ),
    )
    second = bins[:, 1].sum() / rows
    baseline = max(second, 1 - second) if classes == 2 else None
    return Scores(rows=rows, accuracy=right / rows, baseline=baseline, figures=figures)


def noised_score(
    spec: Spec, targets: Targets, predicted: Values, sigma: float, excess: float
) -> Summing[NoisedScore | None]:
    """From one sum, in which each row has a norm of `CLIP`; None if the noise drowns the rows.

    Args:
        excess: the total has so many times the noise of `sigma`, since colluding sites add theirs.
    """
    if isinstance(spec.label, NumberLabel):
        cap = _ERROR_CAP * spec.label.deviation
        errors = np.abs(predicted - spec.label.mean - spec.label.deviation * targets.astype(float))
        sizes = np.fmin(errors / cap, 1)
        own = np.array([[sizes.sum(), (1 - sizes).sum()]])
    else:
        is_wrong = predicted.argmax(axis=1) != targets
        own = np.zeros((2 if len(spec.classes) == 2 else 1, 2))
        np.add.at(own, (targets.astype(int) % len(own), is_wrong.astype(int)), 1)
    total = (yield Noised(CLIP * own.ravel(), 1.0, sigma)).reshape(own.shape) / CLIP
    rows = float(total.sum())
    deviation = excess * sigma / CLIP
    if rows < _SIGNAL_MIN * deviation * math.sqrt(total.size):
        return None
    # the first column's share; a mean of values from 0 to 1 varies no more than a count does
    share = float(np.clip(total[:, 0].sum() / rows, 0, 1))
    noise = len(own) * (share**2 + (1 - share) ** 2) * (deviation / rows) ** 2
    score = NoisedScore(
        rows=round(rows), value=share, error=math.sqrt(share * (1 - share) / rows + noise)
    )
    if isinstance(spec.label, NumberLabel):
        return score.model_copy(
            update={"cap": cap, "value": cap * share, "error": cap * score.error}
        )
    if len(own) == 2:
        return score.model_copy(update={"baseline": min(float(total.sum(axis=1).max()) / rows, 1)})
    return score


def _of_quantity(
    label: NumberLabel, truth: Values, predicted: Values, rows: int, people: People
) -> Summing[Scores]:
    predicted = (predicted - label.mean) / label.deviation
    errors = predicted - truth
    means, bands, residuals, band_sizes, residual_sizes = yield from summed(
        np.array([np.abs(errors).sum(), errors @ errors, truth.sum(), truth @ truth]) / rows,
        _binned(predicted, _PREDICTIONS, predicted, truth),
        _binned(errors, _ERRORS, errors),
        _people(predicted, _PREDICTIONS, people),
        _people(errors, _ERRORS, people),
    )
    absolute, squared, mean, square = means.tolist()
    unit = label.deviation
    found = Errors(
        mae=unit * absolute,
        rmse=unit * math.sqrt(squared),
        mean=label.mean + unit * mean,
        deviation=unit * math.sqrt(max(square - mean**2, 0)),
        bands=tuple(
            Band(round(group[0]), *(label.mean + unit * group[1:] / group[0]))
            for group in _merged(bands, band_sizes)
        ),
        residuals=tuple(
            Residual(round(count), unit * total / count)
            for count, total in _merged(residuals, residual_sizes)
        ),
    )
    return Scores(rows=rows, figures=Figures(errors=found))


def _binned(values: Values, edges: Values, *weights: ArrayLike) -> Values:
    """(bins, 1 + weights) the rows of each bin, and the sums of their weights."""
    bins = np.searchsorted(edges, values)
    each = np.ones(len(bins)), *(np.asarray(one, float) for one in weights)
    return np.stack([np.bincount(bins, one, len(edges) + 1) for one in each], axis=1).astype(float)


def _people(values: Values, edges: Values, people: People) -> Values:
    """(bins,) the `People.shares` in each bin."""
    return _binned(values, edges, people.shares(len(values)))[:, 1]


def _merged(bins: Values, sizes: Values) -> list[Values]:
    """The sums of neighbouring bins, so that the `sizes` of each add up to `CELL_ROWS`."""
    groups: list[Values] = []
    rest, size = np.zeros(bins.shape[1]), 0.0
    for one, more in zip(bins, sizes, strict=True):
        rest, size = rest + one, size + more
        if size >= _ENOUGH:
            groups.append(rest)
            rest, size = np.zeros(bins.shape[1]), 0.0
    if groups:
        groups[-1] = groups[-1] + rest
    return groups


def _cell(group: Values) -> Cell:
    hits, chance, log_odds, squares = (group[1:] / group[0]).tolist()
    most = records.LOG_ODDS_MAX
    spread = math.sqrt(max(squares - log_odds**2, 0))
    return Cell(
        round(group[0]), hits, min(chance, 1), min(max(log_odds, -most), most), min(spread, most)
    )
