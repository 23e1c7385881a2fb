"""How the analytics write a number for people."""

from __future__ import annotations


def figure(value: float, digits: int = 4) -> str:
    """So many significant digits; a whole number in place of an exponent, as in 61,480."""
    if 10 ** min(digits, 3) <= abs(value) < 1e12:
        return f"{value:,.0f}"
    return f"{value:.{digits}g}"
