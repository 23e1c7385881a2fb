"""What can be concluded from readings of wall clocks, in Unix seconds, if one may be wrong.

A device without a battery boots in 1970, or on the day that it was switched off, and is set later.
So durations come from the monotonic clock, and from these only across a restart.
"""

from __future__ import annotations

from collections.abc import Iterable

TOLERANCE_S = 600.0
"""Two readings that differ by no more agree."""
_EARLIEST = 1.6e9
"""September 2020: before the first release, and after the dates at which clocks begin."""


def is_set(at: float) -> bool:
    """Whether a reading can be a true date."""
    return at >= _EARLIEST


def elapsed_s(since: float, now: float, unknown: float = 0.0) -> float:
    """Return the time between two readings, or `unknown` if the clock was plainly set between."""
    return now - since if since <= now and is_set(since) == is_set(now) else unknown


def likeliest(readings: Iterable[float], now: float) -> float | None:
    """Return the median of what several clocks showed at a past moment; None if none was set.

    Of two it is the later, unless that is still to come: a wrong clock is usually behind.
    """
    dates = sorted(filter(is_set, readings))
    if not dates:
        return None
    earlier, later = dates[(len(dates) - 1) // 2], dates[len(dates) // 2]
    return later if later <= now + TOLERANCE_S else earlier
