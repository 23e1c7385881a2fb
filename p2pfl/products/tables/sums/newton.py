"""Linear and logistic regression from sums: least squares in one sum, and Newton's method.

With `by_site` each site has an intercept of its own. It eliminates that by centring its terms
(a Schur complement), so that intercept is in no sum. Otherwise the common intercept is the last
term.

Rows of one person are not independent. `by_person` gives the covariance for that case: the sandwich
of Liang and Zeger, "Longitudinal data analysis using generalized linear models" (1986).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import Summing, Values
from p2pfl.products.tables.sums.terms import Factor, Quantity, term_blocks
from p2pfl.products.tables.sums.totals import summed
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.units import and_list

STEPS_MAX = 20
"""An event in one of a million rows needs about as many."""
_TOLERANCE = 5e-7
"""Of a step, in log odds per deviation; the covariance is that of one step earlier."""
_WEIGHT_TOLERANCE = 1e-3
_SINGULAR = 1e-11
"""An eigenvalue of the information per row below this counts as zero."""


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


class Solution(NamedTuple):
    """A fit, in the scale of its `Problem`.

    Attributes:
        inverse: of the information; times `variance`, it is the covariance for independent rows.
        errors, centre: this site's (n,) residuals, and what it subtracts from its terms.
        explained: the share of the variance, in a linear fit.
    """

    coefficients: Values
    inverse: Values
    errors: Values
    centre: Values
    variance: float = 1.0
    explained: float | None = None


def least_squares(problem: Problem) -> Summing[Solution]:
    """The coefficients with the smallest squared errors.

    Raises:
        SumError: terms depend on each other, or give the label exactly.
    """
    y = problem.y
    if problem.by_site and len(y):
        y = y - y.mean()
    ones = np.ones(len(y))
    centre = _centre(problem, ones)
    gradient, information, squares = yield from _sums(problem, y, ones, centre, float(y @ y))
    inverse = _inverse(problem, information)
    coefficients = inverse @ gradient
    residual = squares - float(coefficients @ gradient)
    if residual < _SINGULAR * problem.rows:
        raise SumError(
            "the label is constant or follows exactly from these columns, so there are no "
            "intervals; leave out the column that is computed from it"
        )
    errors = y - _log_odds(problem, coefficients) + centre @ coefficients
    variance = residual / problem.freedom
    return Solution(coefficients, inverse, errors, centre, variance, 1 - residual / squares)


def logistic(problem: Problem, secret: float) -> Summing[Solution]:
    """The coefficients with the largest likelihood.

    It starts near log odds of zero, where the curvature is largest. From the share of a rare event,
    the first step would overshoot for a strong risk factor.

    Args:
        secret: from 0 to 1; shifts the start of this site's own intercept. If all began at zero,
            the first totals would be plain fractions of each site's counts.

    Raises:
        SumError: terms depend on each other or separate the classes, or the steps do not converge.
    """
    coefficients = np.zeros(problem.size)
    step = coefficients
    own_intercept = secret - 0.5 if problem.by_site else 0.0
    earlier_weight = 0.0
    for count in range(STEPS_MAX):
        chances = _sigmoid(_log_odds(problem, coefficients) + own_intercept)
        errors = problem.y - chances
        weights = chances * (1 - chances)
        centre = _centre(problem, weights)
        gradient, information, weight = yield from _sums(
            problem, errors, weights, centre, weights.sum()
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
        if problem.by_site and weights.any():
            own_intercept += errors.sum() / weights.sum() - centre @ step
        # only the weights tell whether the sites' own intercepts still move
        is_at_rest = (
            not problem.by_site or abs(weight - earlier_weight) < _WEIGHT_TOLERANCE * weight
        )
        if is_at_rest and np.abs(step).max() < _TOLERANCE:
            return Solution(coefficients, covariance, errors, centre)
        earlier_weight = weight
    raise SumError(
        f"the fit has not converged in {STEPS_MAX} steps, most likely since some rows are "
        f"separated by {_leading(problem, step)}; leave out a column, or correct extreme values"
    )


def by_person(
    problem: Problem, solution: Solution, persons: NDArray[np.intp], people: int
) -> Summing[Values]:
    """The covariance of the coefficients, from how far each person moves them.

    Args:
        persons: (n,) whose this site's rows are, from 0.
        people: of all sites.
    """
    gradients = np.zeros((persons.max(initial=0) + 1, problem.size))
    for at, x in term_blocks(problem.columns, len(persons)):
        x = x - solution.centre if problem.by_site else np.c_[x, np.ones(len(x))]
        np.add.at(gradients, persons[at], x * solution.errors[at, None])
    spread = gradients.T @ gradients
    upper = np.triu_indices(problem.size)
    unit = problem.rows * solution.variance  # so that the total is neither too large nor rounded
    (total,) = yield from summed(spread[upper] / unit)
    spread[upper] = spread.T[upper] = total * unit
    return np.asarray(solution.inverse @ spread @ solution.inverse * people / (people - 1))


def _sums(
    problem: Problem, errors: Values, weights: Values, centre: Values, extra: float
) -> Summing[tuple[Values, Values, float]]:
    """The totals of X'errors, of X'WX and of one more number."""
    size = problem.size
    rows = len(errors)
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


def _centre(problem: Problem, weights: Values) -> Values:
    """With `by_site`, the weighted mean of this site's terms; else zeros."""
    centre = np.zeros(problem.size)
    if problem.by_site and weights.any():
        for at, x in term_blocks(problem.columns, len(weights)):
            centre += weights[at] @ x / weights.sum()
    return centre


def _log_odds(problem: Problem, coefficients: Values) -> Values:
    """(n,) without a site's own intercept."""
    log_odds = np.full(len(problem.y), 0.0 if problem.by_site else coefficients[-1])
    for at, x in term_blocks(problem.columns, len(log_odds)):
        log_odds[at] += x @ coefficients[: x.shape[1]]
    return log_odds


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
