"""Keeps a lasting fault, such as a full disk, from filling a node's log with one warning."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.core.limits import put_bounded

_PAUSE_MIN_S = 60.0
_PAUSE_MAX_S = 3600.0
_TEXTS_KEPT = 256


@dataclass(slots=True)
class _Warning:
    first_at: float
    last_at: float
    due: float
    count: int = 0


class RepeatFilter(logging.Filter):
    """Passes the same warning ever more rarely, down to once an hour, and adds its count."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__()
        self._clock = clock
        self._seen: dict[str, _Warning] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether a record is logged; overrides logging."""
        if record.levelno < logging.WARNING:
            return True
        try:
            text = record.getMessage()
        except Exception:  # the handler reports a faulty call, which must not fail its caller
            return True
        now = self._clock()
        key = f"{text} {record.exc_info[1]!r}" if record.exc_info else text
        seen = self._seen.get(key)
        if seen is None or now - seen.last_at > _PAUSE_MAX_S:
            seen = _Warning(now, now, now)
        put_bounded(self._seen, key, seen, _TEXTS_KEPT)
        seen.count += 1
        seen.last_at = now
        if now < seen.due:
            return False
        seen.due = now + min(max(now - seen.first_at, _PAUSE_MIN_S), _PAUSE_MAX_S)
        if seen.count > 1:
            record.msg, record.args = f"{text} ({seen.count:,} times so far)", None
        return True
