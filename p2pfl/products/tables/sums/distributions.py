"""Two-sided tails of the normal and of Student's t distribution, for intervals and p-values.

The incomplete beta function is the continued fraction 8.17.22 of the NIST Digital Library of
Mathematical Functions, evaluated by Lentz's method.
"""

from __future__ import annotations

import math

_TERMS_MAX = 10_000
_TINY = 1e-300


def p_value(statistic: float, freedom: int | None) -> float:
    """The chance of a larger absolute value; of a normal one if `freedom` is None."""
    if freedom is None:
        return math.erfc(abs(statistic) / math.sqrt(2))
    square = statistic * statistic
    inside = square / (freedom + square)
    outside = freedom / (freedom + square)
    # the fraction converges quickly only below the distribution's mean
    if outside < (freedom + 2) / (freedom + 5):
        return _incomplete_beta(freedom / 2, 0.5, outside, inside)
    return 1 - _incomplete_beta(0.5, freedom / 2, inside, outside)


def critical_value(p: float, freedom: int | None) -> float:
    """The statistic with this `p_value`, for p of 0.001 or more."""
    low, high = 0.0, 1024.0
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if p_value(middle, freedom) > p else (low, middle)
    return high


def _incomplete_beta(a: float, b: float, x: float, rest: float) -> float:
    """I_x(a, b), where `rest` is 1 - x without cancellation."""
    if x == 0:
        return 0.0
    fraction, above, below = 1.0, 1.0, 0.0
    for term in range(1, _TERMS_MAX):
        m = term // 2
        factor = -(a + m) * (a + b + m) if term % 2 else m * (b - m)
        numerator = factor * x / ((a + term - 1) * (a + term))
        below = 1 / (1 + numerator * below or _TINY)
        above = 1 + numerator / above or _TINY
        fraction *= above * below
        if term % 2 and abs(above * below - 1) < 1e-15:
            break
    log_beta = math.lgamma(a) + math.lgamma(b) - math.lgamma(a + b)
    return math.exp(a * math.log(x) + b * math.log(rest) - log_beta) / (a * fraction)
