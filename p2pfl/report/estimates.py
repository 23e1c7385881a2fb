"""Figures with their 95 % confidence intervals."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.report.figures import Cell
from p2pfl.support.records import CELL_ROWS

Z = 1.96
_POINTS = 8
_SLOPE_STEPS = 50
_EVEN_SPREAD = math.sqrt(3) * ((2 * np.arange(_POINTS) + 1) / _POINTS - 1)
"""Where a cell's rows are taken to lie, in deviations from its mean."""


@dataclass(frozen=True)
class Estimate:
    """A figure, and the ends of its interval if that is known."""

    value: float
    low: float | None = None
    high: float | None = None


def share(value: float, rows: float) -> Estimate:
    """A share of so many rows, with the interval of Wilson, JASA 22(158), 1927."""
    if not (rows and 0 <= value <= 1):
        return Estimate(value)
    pull = Z**2 / rows
    centre = (value + pull / 2) / (1 + pull)
    margin = Z * math.sqrt(value * (1 - value) / rows + pull / (4 * rows)) / (1 + pull)
    return Estimate(value, max(centre - margin, 0.0), min(centre + margin, 1.0))


def weighted_mean(pairs: Iterable[tuple[float, float]]) -> float:
    """Of (value, weight); some weight is positive."""
    pairs = list(pairs)
    return math.fsum(value * weight for value, weight in pairs) / sum(one for _, one in pairs)


def chi_square_p(statistic: float, freedom: int) -> float:
    """The chance of so large a value, with at least one degree of freedom."""
    half = min(statistic / 2, 1e6)
    if half <= 0:
        return 1.0
    is_odd = freedom % 2 == 1
    powers = np.arange(0.5 if is_odd else 0, freedom / 2 - 0.5)
    terms = (math.exp(one * math.log(half) - half - math.lgamma(one + 1)) for one in powers)
    return min(math.fsum(terms) + (math.erfc(math.sqrt(half)) if is_odd else 0), 1.0)


def equal_shares_p(groups: Sequence[tuple[float, float]]) -> float:
    """Pearson's test of whether two or more (share, rows) differ only by chance."""
    common = weighted_mean(groups)
    if not 0 < common < 1:
        return 1.0
    squares = sum(rows * (value - common) ** 2 for value, rows in groups)
    return chi_square_p(squares / (common * (1 - common)), len(groups) - 1)


def calibration_slope(cells: Sequence[Cell]) -> Estimate | None:
    """The slope of a logistic regression of the outcome on the predicted log odds (Cox, 1958).

    It is None if a class is too small, or if the fit does not settle, as when no row is wrong.
    """
    if min(_class_rows(cells)) < CELL_ROWS:
        return None
    points = np.array([cell.log_odds + cell.spread * _EVEN_SPREAD for cell in cells])
    rows, hits = np.array([(cell.rows, cell.hits) for cell in cells], float).T
    line = np.zeros(2)
    for _ in range(_SLOPE_STEPS):
        chances = 0.5 + 0.5 * np.tanh((line[0] + line[1] * points) / 2)
        expected, rises = chances.mean(axis=1), chances * (1 - chances)
        derivatives = np.array([rises.mean(axis=1), (rises * points).mean(axis=1)])
        weighted = derivatives / (expected * (1 - expected)).clip(1e-12)
        information = (weighted * rows) @ derivatives.T
        if np.linalg.det(information) < 1e-6:
            return None
        covariance = np.linalg.inv(information)
        step = covariance @ weighted @ (hits - rows * expected)
        line += step
        if np.abs(step).max() < 1e-6:
            slope, margin = float(line[1]), Z * math.sqrt(abs(covariance[1, 1]))
            return Estimate(slope, slope - margin, slope + margin)
    return None


def pooled_auc(sites: Sequence[tuple[Sequence[Cell], float | None]]) -> Estimate | None:
    """The AUC that the rows of all sites would have in one table; None if a class is too small.

    Cells hide the order of their rows, which costs some AUC. That cost is known where a site has
    stated its exact AUC, and is added again. The variance is that of DeLong, DeLong and
    Clarke-Pearson, Biometrics 44(3), 1988; the interval is Wilson's for the number of rows that has
    this variance, so that it is skewed near 1, and never empty.

    Args:
        sites: the cells of each, and its exact AUC.
    """
    cells = [cell for own, _ in sites for cell in own]
    smaller = min(_class_rows(cells))
    if smaller < CELL_ROWS:
        return None
    value, variance = _auc(cells)
    costs = [
        (exact - _auc(own)[0], math.prod(_class_rows(own)))
        for own, exact in sites
        if exact is not None and min(_class_rows(own)) >= CELL_ROWS
    ]
    rows = value * (1 - value) / variance if variance > 1e-12 else smaller
    if costs:
        value += weighted_mean(costs)
    return share(min(max(value, 0.0), 1.0), rows)


def _class_rows(cells: Sequence[Cell]) -> tuple[int, int]:
    hits = sum(cell.hits for cell in cells)
    return hits, sum(cell.rows for cell in cells) - hits


def _auc(cells: Sequence[Cell]) -> tuple[float, float]:
    """The AUC of cells with two rows of each class at least, and its variance."""
    points = np.concatenate([cell.log_odds + cell.spread * _EVEN_SPREAD for cell in cells])
    places = np.unique(points, return_inverse=True)[1]
    hits = np.repeat([cell.hits / _POINTS for cell in cells], _POINTS)
    rows = np.repeat([cell.rows / _POINTS for cell in cells], _POINTS)
    positives = np.bincount(places, hits).astype(float)
    negatives = np.bincount(places, rows - hits).astype(float)
    beaten = _share_below(negatives)
    value = float(np.average(beaten, weights=positives))
    variance = sum(
        np.average(np.square(placement - value), weights=side) / (side.sum() - 1)
        for placement, side in ((beaten, positives), (1 - _share_below(positives), negatives))
    )
    return value, float(variance)


def _share_below(counts: NDArray[np.float64]) -> NDArray[np.float64]:
    """For each of ascending points; its own rows count half."""
    return np.asarray((counts.cumsum() - counts / 2) / counts.sum())
