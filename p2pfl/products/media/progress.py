"""Progress with the time left, on standard error: one live line on a terminal, else a few lines."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Self

from p2pfl.support.text import printable
from p2pfl.support.units import duration_text

_SILENT_S = 2.0
"""Shorter work is not shown."""
_TERMINAL_PERIOD_S = 0.25
_LOG_PERIOD_S = 30.0


def announce(text: str) -> None:
    """Write one line to standard error."""
    _write(printable(text) + "\n")


class Progress:
    """Counts items within a `with` block.

    Args:
        activity: as in `embedding images`.
        total: items.
        total_cost: the sum of the costs given to `advance`, if items differ in the time they take.
        quiet: show nothing.
        clock: seconds.
    """

    def __init__(
        self,
        activity: str,
        total: int,
        total_cost: float | None = None,
        *,
        quiet: bool = False,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        self._activity = printable(activity)
        self._total = total
        self._total_cost = total_cost or total
        self._quiet = quiet
        self._clock = clock
        self._done = 0
        self._cost = 0.0
        self._start = clock()
        self._due = self._start + _SILENT_S
        self._shown = ""
        self._is_terminal = sys.stderr is not None and sys.stderr.isatty()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._shown:
            self._show(f" in {duration_text(round(self._clock() - self._start))}")
            _write("\n" * self._is_terminal)

    def advance(self, items: int = 1, cost: float | None = None) -> None:
        """Count items as done."""
        self._done += items
        self._cost += cost or items
        now = self._clock()
        if self._quiet or now < self._due or self._done >= self._total:
            return
        self._due = now + (_TERMINAL_PERIOD_S if self._is_terminal else _LOG_PERIOD_S)
        left_s = (now - self._start) * (self._total_cost - self._cost) / self._cost
        self._show(f", {duration_text(max(1, round(left_s)))} left")

    def _show(self, ending: str) -> None:
        line = f"{self._activity}: {self._done:,} of {self._total:,}{ending}"
        if self._is_terminal:
            line = line[1 - shutil.get_terminal_size().columns :]
            _write("\r" + line.ljust(len(self._shown)))
        else:
            _write(line + "\n")
        self._shown = line


def _write(text: str) -> None:
    if sys.stderr is not None:
        with suppress(OSError):  # the work matters more than its progress
            sys.stderr.write(text)
            sys.stderr.flush()
