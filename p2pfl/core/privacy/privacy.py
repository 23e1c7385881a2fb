"""The privacy accountant: epsilon of a sequence of Gaussian steps, for one record more or less.

Steps over all records compose to one Gaussian mechanism, whose epsilon is exact (Balle and Wang,
ICML 2018, arXiv:1805.06530, theorem 8). Poisson-sampled steps are bounded by Renyi divergences of
integer order (Mironov, Talwar, Zhang, arXiv:1908.10530, section 3.3), converted as by Balle et al.
(arXiv:1905.09982, theorem 21). Every search rounds towards more privacy.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from functools import lru_cache
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

type Steps = Mapping[tuple[float, float], int]
"""(sampling rate q, noise multiplier sigma) -> number of such steps."""

FALSE_ALARMS = 0.01
_ORDERS = np.array([*range(2, 64), 80, 96, 128, 192, 256, 384, 512, 1024])
_MU_MAX = 20.0
"""Beyond it e^epsilon overflows; the Renyi bound holds there too."""


def epsilon(steps: Steps, delta: float) -> float:
    """An epsilon for which these steps together are (epsilon, delta)-differentially private."""
    if not any(steps.values()):
        return 0.0
    if (mu := _mu(steps)) <= _MU_MAX:

        def holds(eps: float) -> bool:
            return _phi(mu / 2 - eps / mu) - math.exp(eps) * _phi(-mu / 2 - eps / mu) <= delta

        return _smallest(holds, mu * mu / 2 + 20 * mu)
    total = sum(count * _renyi(*kind) for kind, count in steps.items())
    bounds = total + np.log1p(-1 / _ORDERS) - np.log(delta * _ORDERS) / (_ORDERS - 1)
    return max(float(bounds.min()), 0.0)


def sigma_for(
    eps: float, delta: float, count: int, q: float = 1.0, before: Steps | None = None
) -> float:
    """The least noise multiplier at which `count` steps, after those `before`, stay within eps."""
    return _smallest(lambda s: epsilon(plus(before or {}, q, s, count), delta) <= eps, 1e6)


def steps_left(eps: float, delta: float, before: Steps, q: float, sigma: float) -> int:
    """How many more steps of one kind stay within eps."""
    fitting = 0
    for bit in reversed(range(24)):
        if epsilon(plus(before, q, sigma, fitting + (1 << bit)), delta) <= eps:
            fitting += 1 << bit
    return fitting


def plus(steps: Steps, q: float, sigma: float, count: int) -> Steps:
    """These steps and `count` more."""
    return Counter(steps) + Counter({(q, sigma): count})


def members_found(steps: Steps, delta: float) -> float:
    """The largest share of the records that any membership test finds at `FALSE_ALARMS`.

    Dong, Roth, Su, arXiv:1905.02383: equation 6 for a Gaussian mechanism, else equation 5.
    """
    if math.isfinite(mu := _mu(steps)):
        return _phi(mu + NormalDist().inv_cdf(FALSE_ALARMS))
    return min(math.exp(min(epsilon(steps, delta), 10)) * FALSE_ALARMS + delta, 1.0)


def round_up(value: float, digits: int = 2) -> float:
    """Round a privacy loss for display, never down."""
    return float(math.ceil(value * 10**digits - 1e-9) / 10**digits)


def _mu(steps: Steps) -> float:
    """Sensitivity over deviation of the composed Gaussian mechanism; infinite if it is none."""
    return math.sqrt(sum(n / sigma**2 if q == 1 else math.inf for (q, sigma), n in steps.items()))


def _phi(x: float) -> float:
    return math.erfc(-x / math.sqrt(2)) / 2


@lru_cache(maxsize=64)
def _renyi(q: float, sigma: float) -> NDArray[np.float64]:
    """The divergence of one step at each of `_ORDERS`."""
    if q == 1:
        return _ORDERS / (2 * sigma**2)
    log_factorial = np.append(0.0, np.log(np.arange(1, _ORDERS[-1] + 1)).cumsum())
    found = []
    for order in _ORDERS:
        k = np.arange(order + 1)
        terms = log_factorial[order] - log_factorial[k] - log_factorial[order - k]
        terms += k * math.log(q) + (order - k) * math.log1p(-q) + k * (k - 1) / (2 * sigma**2)
        found.append(np.logaddexp.reduce(terms) / (order - 1))
    return np.array(found)


def _smallest(holds: Callable[[float], bool], high: float) -> float:
    """Bisect (0, high] for the point from which a condition holds, never returning less."""
    low = 0.0
    for _ in range(48):
        middle = (low + high) / 2
        low, high = (low, middle) if holds(middle) else (middle, high)
    return high
