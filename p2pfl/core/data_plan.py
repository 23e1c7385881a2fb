"""A data plan: so many bytes per calendar day, week or month (UTC), spread over that time."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from p2pfl.units import parse_plan

HEAD_START, RESERVE = 0.03, 0.05
"""Shares of the plan: what may be used ahead of time, and what is kept for others' probes."""


class DataPlan:
    """The account of a plan such as "2GB/month".

    Args:
        wall: returns Unix seconds.
        used, ends: as they were saved.

    Attributes:
        used: bytes of the period that `ends` at this Unix time.
    """

    def __init__(
        self, text: str, wall: Callable[[], float], used: float = 0, ends: float = 0
    ) -> None:
        self.nbytes, self._period = parse_plan(text)
        self.used, self.ends, self._wall = used, ends, wall
        self._renew()

    @property
    def left(self) -> float:
        """Bytes until the end of the period."""
        return max(self.nbytes - self.used, 0.0)

    @property
    def rate_bytes_per_s(self) -> float:
        """The even pace."""
        return self.nbytes / (self.ends - self._began)

    def charge(self, nbytes: float) -> None:
        """Count bytes that were sent or received."""
        if self._wall() >= self.ends:
            self._renew()
        self.used += nbytes

    def allows(self, nbytes: float, ahead: float = HEAD_START) -> bool:
        """Whether so many more bytes are at most the share `ahead` of the even pace."""
        passed = (self._wall() - self._began) / (self.ends - self._began)
        return self.used + nbytes <= self.nbytes * min(passed + ahead, 1.0) * (1 - RESERVE)

    def _renew(self) -> None:
        now = self._wall()
        if now >= self.ends:
            self.used = 0
        day = datetime.fromtimestamp(now - now % 86_400, UTC)
        back, days = {"day": (0, 1), "week": (day.weekday(), 7), "month": (day.day - 1, 31)}[
            self._period
        ]
        began = day - timedelta(back)
        end = began + timedelta(days)
        self._began = began.timestamp()
        self.ends = (end.replace(day=1) if self._period == "month" else end).timestamp()
