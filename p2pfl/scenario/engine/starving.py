"""The fault `starve`: a node runs for a share of each period, and stands still for the rest.

That is how a container's CPU quota works. With a period of a tenth of a second the node is steadily
slow, and with one of seconds it runs in bursts, like a device that swaps.
"""

from __future__ import annotations

import math
from contextlib import ExitStack

from p2pfl.scenario.engine.stage import Stage

_SPREAD = 0.1
"""Periods vary by this share. Equal ones could keep step with a node's timers, which would then
never be late."""


class Starving:
    """Starves one device from now on, and also the processes that it starts later.

    Args:
        share: of the time, in which the node runs.
        every_s: the mean length of a period, which begins with the stall.
    """

    def __init__(self, stage: Stage, index: int, share: float, every_s: float) -> None:
        self._stage, self._index = stage, index
        self._share = share
        self._burst_s = share * every_s
        self._periods = 0
        self._began = self._running_since = stage.now()
        self._ran_s = 0.0
        self._in_stall = ExitStack()
        self._is_over = False
        self._stall()

    def end(self) -> None:
        """Give the node its whole processor back."""
        self._is_over = True
        self._in_stall.close()

    def _stall(self) -> None:
        if self._is_over:
            return
        self._ran_s += self._stage.now() - self._running_since
        self._in_stall.callback(self._stage.stall(self._index))
        burst_s = self._burst_s * (1 + _SPREAD * math.sin(self._periods))  # it never repeats
        self._periods += 1
        # real timers are late, so a burst that was too long is paid for with a longer stall
        period_ends = self._began + (self._ran_s + burst_s) / self._share
        self._stage.at(period_ends - burst_s, lambda: self._run(burst_s))

    def _run(self, burst_s: float) -> None:
        self._in_stall.close()
        self._running_since = self._stage.now()
        self._stage.at(self._running_since + burst_s, self._stall)
