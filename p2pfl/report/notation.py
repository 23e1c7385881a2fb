"""How the report writes figures."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pfl.report.estimates import Estimate
from p2pfl.support.units import and_list, figure, list_text

COLUMN_NAMES_MAX = 40
"""So many columns are named in one sentence."""
_NAMES_MAX = 12


def percent(value: float | None) -> str:
    """A share; a decimal is added where whole percent would hide a rare case."""
    if value is None:
        return ""
    return f"{value:.1%}" if _is_extreme(value) else f"{value:.0%}"


def _is_extreme(share: float) -> bool:
    return 0 < min(share, 1 - share) < 0.03


def score(value: float | None) -> str:
    """An AUC or R²."""
    if value is None:
        return ""
    return (
        f"{value:.3f}" if 0.985 < value < 1 else f"{value:.2f}" if abs(value) < 1e3 else "far off"
    )


def amount(value: float | None) -> str:
    """A quantity, or a score of which nothing is known."""
    return "" if value is None else figure(value, 3)


def error(value: float) -> str:
    """The size of an error, of which more than three digits are chance."""
    return amount(float(f"{value:.3g}"))


def span(estimate: Estimate, style: Callable[[float], str]) -> str:
    """The interval, as in `81% to 88%`; empty if there is none."""
    if estimate.low is None or estimate.high is None:
        return ""
    if style is percent and not _is_extreme(estimate.value):
        return f"{estimate.low:.0%} to {estimate.high:.0%}"
    return f"{style(estimate.low)} to {style(estimate.high)}"


def names(texts: Sequence[str], most: int = _NAMES_MAX) -> str:
    """As in `north, south and west`."""
    return and_list(texts) if len(texts) <= most else list_text(texts, most)


def quoted(text: str) -> str:
    """A name from a table, set apart from the sentence around it."""
    return f"“{text[:80]}”"


def day(time: str) -> str:
    """An ISO 8601 time in UTC, to the minute."""
    return f"{time[:16].replace('T', ' ')} UTC" if time else "at an unknown time"
