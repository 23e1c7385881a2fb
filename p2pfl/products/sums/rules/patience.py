"""How long a question has not got on.

A site that gives up ends the question at all sites, so setting its clock must not count as waiting.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pfl.products.sums.rules.archive import Record
from p2pfl.support.wall_clock import elapsed_s


class Patience:
    """Keeps the time of each question's last change, as the present clock would have shown it."""

    def __init__(self) -> None:
        self._changes: dict[int, tuple[float, float]] = {}

    def waited_s(self, record: Record, now: float) -> float:
        """Return the time since a question last changed; `now` in Unix seconds."""
        recorded, since = self._changes.get(record.number, (None, now))
        if recorded != record.changed_at:
            since = now - elapsed_s(record.changed_at, now)
            self._changes[record.number] = record.changed_at, since
        return now - since

    def on_clock_set(self, records: Iterable[Record], before: float, now: float) -> None:
        """Take note that the clock has jumped from one reading to another."""
        for record in records:
            self._changes[record.number] = record.changed_at, now - self.waited_s(record, before)
