"""A data plan: so many bytes per calendar day, week or month (UTC), spread over that time.

A period counts all bytes since the clock first showed it. So the period that the clock has left
keeps counting, in case the clock is wrong and comes back, and setting a clock back renews nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from p2pfl.support.units import parse_plan

BURST, RESERVE = 0.03, 0.05
"""Shares of the plan: what may be used at once, and what is kept for answering others."""


class DataPlan:
    """The account of a plan such as "2GB/month".

    Args:
        wall: returns Unix seconds.
        used, ends, previous: as they were saved.

    Attributes:
        used: bytes of the period that `ends` at this Unix time.
        previous: `used` and `ends` of the period that the clock showed before.
    """

    def __init__(
        self,
        text: str,
        wall: Callable[[], float],
        used: float = 0,
        ends: float = 0,
        previous: tuple[float, float] = (0, 0),
    ) -> None:
        self.nbytes, self._period = parse_plan(text)
        self.used, self.ends, self._wall = used, ends, wall
        self._credit, self._at = BURST * self.nbytes, wall()
        self.previous = previous
        self._enter_period(self._at)

    @property
    def left(self) -> float:
        """Bytes until the end of the period."""
        return max(self.nbytes - self.used, 0.0)

    @property
    def rate_bytes_per_s(self) -> float:
        """The pace at which the rest lasts until the end."""
        return max(self.left - RESERVE * self.nbytes, 1.0) / max(self.ends - self._at, 1.0)

    def charge(self, nbytes: float) -> None:
        """Count bytes that were sent or received."""
        if not self._began <= (now := self._wall()) < self.ends:
            self._enter_period(now)
            self._credit = BURST * self.nbytes
        earned = max(now - self._at, 0.0) * self.rate_bytes_per_s
        self._credit = min(self._credit + earned, BURST * self.nbytes) - nbytes
        self.used, self._at = self.used + nbytes, now
        self.previous = self.previous[0] + nbytes, self.previous[1]

    def spread(self) -> None:
        """Pay for a download by a slower pace from now on, and not by a long pause."""
        self._credit = max(self._credit, 0.0)

    def allows(self, nbytes: float, debt: float = 1.0) -> bool:
        """Whether so many bytes are left, and at most the share `debt` is used before its time."""
        is_left = self.used + nbytes <= self.nbytes * (1 - RESERVE)
        return is_left and self._credit >= -debt * self.nbytes

    def _enter_period(self, now: float) -> None:
        day = datetime.fromtimestamp(now - now % 86_400, UTC)
        back, days = {"day": (0, 1), "week": (day.weekday(), 7), "month": (day.day - 1, 31)}[
            self._period
        ]
        began = day - timedelta(back)
        end = began + timedelta(days)
        ends = (end.replace(day=1) if self._period == "month" else end).timestamp()
        self._began = began.timestamp()
        if ends == self.ends:
            return
        used, previous_ends = self.previous
        if ends != previous_ends:
            used = 0 if now >= self.ends else self.used
        self.previous = self.used, self.ends
        self.used, self.ends = used, ends
