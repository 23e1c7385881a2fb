"""Fits one factor on a classifier's logits, from sums over the held-out rows of all sites.

Weight decay leaves a model timid: it says 60 % where 95 % is true. Multiplying its logits mends
that, and keeps their order (temperature scaling: Guo, Pleiss, Sun, Weinberger, ICML 2017,
arXiv:1706.04599). No site may see another's rows, so the factor is found by Newton's method, in
which each step needs only sums.

The bias moves with the factor, so that each class keeps its mean probability. Otherwise a larger
factor would make a rare class rarer still, and the steps would hardly get anywhere.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.report.figures import Size
from p2pfl.support.records import CELL_ROWS, Number, Record

type _Floats = NDArray[np.float64]

_PRIOR = 2.0
"""The precision of the prior on the factor's logarithm: a factor of 2 is one deviation from 1."""
_STEP_BOUNDS = 0.5, 3.0
_NEGLIGIBLE_STEP = 0.05
_PROBABILITY_MIN = 1e-30
_PIVOT_MAX = 20.0
_PIVOT_RIDGE = 1.0
"""Draws the pivot of a class that has only a row or two towards 0, since it is mostly noise."""
_DECIMALS = 3


class ScaleSums(Record):
    """Sums over a site's held-out rows, of the probabilities p, logits z and one-hot labels y.

    Each row's logits are centred, so that p·z is 0.

    Attributes:
        gradient, curvature: of the log loss by the factor: the sums of -y·z and of p·z².
        impurity: the sum of p·(1 - p).
        expected, growth, residuals: for each class, the sums of p, of p z, and of p - y.
    """

    gradient: Number
    curvature: Size
    impurity: Size
    expected: tuple[Size, ...]
    growth: tuple[Number, ...]
    residuals: tuple[Number, ...]

    def has_classes(self, count: int) -> bool:
        """Whether these sums are of a label with so many classes."""
        return len(self.expected) == len(self.growth) == len(self.residuals) == count


class Scaling(NamedTuple):
    """New logits are the old ones times `factor`, plus `shifts`, which has one for each class."""

    factor: float
    shifts: _Floats


def scale_sums(
    labels: NDArray[np.int64], probabilities: _Floats, people: People = EACH_ROW
) -> ScaleSums:
    """The sums of (n,) classes and their finite (n, classes) probabilities."""
    logits = np.log(probabilities.clip(_PROBABILITY_MIN))
    logits -= (probabilities * logits).sum(axis=1, keepdims=True)
    gradient = -logits[np.arange(len(labels)), labels].sum()
    impurity = (probabilities * (1 - probabilities)).sum()
    expected = probabilities.sum(axis=0)
    growth = (probabilities * logits).sum(axis=0)
    counts = np.bincount(labels, minlength=len(expected))
    residuals = expected - counts

    # The residual of a class tells its rows. So a class with too few counts as the commonest one,
    # and the site itself corrects the gradient for that, as `next_scaling` does for the others.
    commonest = counts.argmax()
    is_small = (counts > 0) & (people.counts(labels, len(expected)) < CELL_ROWS)
    hidden = np.where(is_small, residuals, 0)
    pivots = _pivots(expected, growth, impurity)
    gradient -= (pivots - pivots[commonest]) @ hidden
    residuals -= hidden
    residuals[commonest] += hidden.sum()
    return ScaleSums(
        gradient=round(gradient, _DECIMALS),
        curvature=round((probabilities * logits**2).sum(), _DECIMALS),
        impurity=round(impurity, _DECIMALS),
        expected=expected.round(_DECIMALS).tolist(),
        growth=growth.round(_DECIMALS).tolist(),
        residuals=residuals.round(_DECIMALS).tolist(),
    )


def next_scaling(sites: Sequence[ScaleSums], factor_so_far: float) -> Scaling | None:
    """One Newton step from the untrusted sums of some sites; None if it would change little."""
    expected = np.sum([site.expected for site in sites], axis=0)
    growth = np.sum([site.growth for site in sites], axis=0)
    residuals = np.sum([site.residuals for site in sites], axis=0)
    pivots = _pivots(expected, growth, sum(site.impurity for site in sites))
    gradient = sum(site.gradient for site in sites) - pivots @ residuals
    curvature = max(sum(site.curvature for site in sites) - pivots @ growth, 0)
    step = -(gradient + _PRIOR * math.log(factor_so_far)) / (curvature + _PRIOR)
    if abs(step) < _NEGLIGIBLE_STEP:
        return None
    factor = float(np.clip(1 + step, *_STEP_BOUNDS))
    return Scaling(factor, (1 - factor) * pivots)


def _pivots(expected: _Floats, growth: _Floats, impurity: float) -> _Floats:
    """(classes,) the logits about which a small stretch leaves the mean probabilities as they are.

    That takes the covariance of the classes, a matrix that would be too large to send. It is taken
    to be a multiple of that of the mean probabilities, which is exact for two classes.
    """
    impurity_of_mean = expected @ (1 - expected / max(expected.sum(), 1))
    scale = impurity / max(impurity_of_mean, 1e-9)
    return np.asarray((growth / (scale * expected + _PIVOT_RIDGE)).clip(-_PIVOT_MAX, _PIVOT_MAX))
