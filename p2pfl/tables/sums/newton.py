"""Linear and logistic regression from sums: least squares in one sum, and Newton's method.

With `by_site` each site has an intercept of its own. It fits that at home and centres its terms
(the profile likelihood), so that intercept is in no sum. Otherwise the common intercept is the last
term.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pfl.core.sums.question import Summing, Values
from p2pfl.errors import SumError
from p2pfl.tables.columns.limits import CELL_ROWS
from p2pfl.tables.sums.sheet import and_list
from p2pfl.tables.sums.terms import Factor, Quantity, term_blocks
from p2pfl.tables.sums.totals import summed

STEPS_MAX = 15
_TOLERANCE = 5e-7
"""Of a step, in log odds per deviation; the covariance is that of one step earlier."""
_SINGULAR = 1e-11
"""An eigenvalue of the information per row below this counts as zero."""
_INTERCEPT_STEPS = 100


@dataclass(frozen=True, eq=False)
class Problem:
    """A site's part of a regression.

    Attributes:
        columns, y: numbers are scaled to a deviation of at most 1 over all sites; an event is 1.
        rows, sites: that all have together; `sites` counts those with rows.
    """

    columns: Sequence[Quantity | Factor]
    y: Values
    by_site: bool
    rows: int
    sites: int

    @property
    def size(self) -> int:
        """The coefficients that all sites share."""
        return sum(column.width for column in self.columns) + (not self.by_site)

    @property
    def freedom(self) -> int:
        """The residual degrees of freedom."""
        return self.rows - self.size - (self.sites if self.by_site else 0)


def least_squares(problem: Problem) -> Summing[tuple[Values, Values, float]]:
    """The coefficients, their covariance, and the share of the variance that is explained.

    Raises:
        SumError: terms depend on each other, or give the label exactly.
    """
    y = problem.y
    if problem.by_site and len(y):
        y = y - y.mean()
    gradient, information, squares = yield from _sums(problem, y, np.ones(len(y)), float(y @ y))
    inverse = _inverse(problem, information)
    coefficients = inverse @ gradient
    residual = squares - float(coefficients @ gradient)
    if residual < _SINGULAR * problem.rows:
        raise SumError(
            "the label is constant or follows exactly from these columns, so there are no "
            "intervals; leave out the column that is computed from it"
        )
    return coefficients, inverse * residual / problem.freedom, 1 - residual / squares


def logistic(problem: Problem, events: float) -> Summing[tuple[Values, Values]]:
    """The coefficients with the largest likelihood, and their covariance.

    Raises:
        SumError: terms depend on each other or separate the classes, or the steps do not converge.
    """
    coefficients = np.zeros(problem.size)
    if problem.by_site:
        # at zero, the weights would add up to a fraction that gives each site's events away
        coefficients += 0.25 / problem.size
    else:
        coefficients[-1] = math.log(events / (problem.rows - events))
    step = coefficients
    for count in range(STEPS_MAX):
        chances = _chances(problem, coefficients)
        weights = chances * (1 - chances)
        gradient, information, weight = yield from _sums(
            problem, problem.y - chances, weights, weights.sum()
        )
        # a row weighs 1/4 at most; further sums would be over the few that are still in doubt
        if count and (4 * weight < CELL_ROWS or _null_vector(problem, information) is not None):
            raise SumError(
                f"the classes are separated, wholly or nearly, by {_leading(problem, step)}, so "
                "odds ratios grow without bound; leave out a column that gives the label away"
            )
        covariance = _inverse(problem, information)
        step = covariance @ gradient
        coefficients = coefficients + step
        if np.abs(step).max() < _TOLERANCE:
            return coefficients, covariance
    raise SumError(
        f"the fit has not converged in {STEPS_MAX} steps, most likely since some rows are "
        f"separated by {_leading(problem, step)}; leave out a column, or correct extreme values"
    )


def _sums(
    problem: Problem, errors: Values, weights: Values, extra: float
) -> Summing[tuple[Values, Values, float]]:
    """The totals of X'errors, of X'WX and of one more number."""
    size = problem.size
    rows = len(errors)
    centre = np.zeros(size)
    if problem.by_site and weights.any():
        for at, x in term_blocks(problem.columns, rows):
            centre += weights[at] @ x / weights.sum()
    gradient = np.zeros(size)
    information = np.zeros((size, size))
    for at, x in term_blocks(problem.columns, rows):
        x = x - centre if problem.by_site else np.c_[x, np.ones(len(x))]
        gradient += errors[at] @ x
        information += x.T * weights[at] @ x
    upper = np.triu_indices(size)
    totals = yield from summed(gradient, information[upper], extra, bound=problem.rows)
    information[upper] = information.T[upper] = totals[1]
    return totals[0], information, float(totals[2])


def _chances(problem: Problem, coefficients: Values) -> Values:
    """(n,) of an event."""
    log_odds = np.zeros(len(problem.y))
    for at, x in term_blocks(problem.columns, len(log_odds)):
        log_odds[at] = x @ coefficients[: x.shape[1]]
    if not problem.by_site:
        return _sigmoid(log_odds + coefficients[-1])
    return _sigmoid(log_odds + _own_intercept(log_odds, problem.y))


def _own_intercept(log_odds: Values, y: Values) -> float:
    """The one at which the chances add up to the events: Newton's method within a bracket."""
    if not len(y):
        return 0.0
    base = math.log(y.mean() / (1 - y.mean()))
    low, high = base - log_odds.max(), base - log_odds.min()
    intercept = float(base - log_odds.mean())
    for _ in range(_INTERCEPT_STEPS):
        chances = _sigmoid(log_odds + intercept)
        lacking = y.sum() - chances.sum()
        step = lacking / max(chances @ (1 - chances), 1e-300)
        if abs(step) < 1e-12:
            break
        low, high = (intercept, high) if lacking > 0 else (low, intercept)
        intercept = intercept + step if low < intercept + step < high else (low + high) / 2
    return intercept


def _sigmoid(log_odds: Values) -> Values:
    return 0.5 + 0.5 * np.tanh(log_odds / 2)


def _inverse(problem: Problem, information: Values) -> Values:
    """Raises `SumError` if there is none."""
    null = _null_vector(problem, information)
    if null is None:
        return np.asarray(np.linalg.inv(information), float)
    names = _involved(problem, null, 1e-3)
    if len(names) > 1:
        raise SumError(f"{and_list(names)} follow from each other; leave out one of them")
    if problem.by_site:
        raise SumError(
            f"{and_list(names)} cannot be told from the sites, since it does not vary within "
            "them; leave it out, or --by-site"
        )
    raise SumError(f"{and_list(names)} has the same value in all complete rows; leave it out")


def _null_vector(problem: Problem, information: Values) -> Values | None:
    values, vectors = np.linalg.eigh(information)
    return vectors[:, 0] if values[0] < _SINGULAR * problem.rows else None


def _leading(problem: Problem, step: Values) -> str:
    return and_list(_involved(problem, step, 0.3))


def _involved(problem: Problem, vector: Values, share: float) -> list[str]:
    """The columns that have at least this share of the largest one's part in a vector of terms."""
    parts = np.split(np.abs(vector), np.cumsum([column.width for column in problem.columns]))
    sizes = [part.max() for part in parts[:-1]]
    pairs = zip(problem.columns, sizes, strict=True)
    return [f"'{column.name}'" for column, size in pairs if size >= share * max(sizes)]
