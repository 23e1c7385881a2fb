"""Resting: a swarm that learns nothing more trains and exchanges rarely.

A node has reached a *plateau* when doubling its training has improved neither its loss nor its
accuracy, and the model does better than guessing.

Every packet says how long ago any node was last known to be learning. Nodes rest only when that is
long ago, so one newcomer wakes all, and none rests before the others.
"""

from __future__ import annotations

import math
from collections.abc import Callable

WINDOW_S, WINDOW_CYCLES = 30.0, 100
"""The shortest window over which loss and accuracy are averaged."""
QUIET_S, HOP_S = 20.0, 1.0
"""News is over after `QUIET_S`; each hop adds to its age, or latency would keep it young."""
_JUMP = 3.0
_LOSS_SHARE, _LOSS_OF_CLASSES, _ACCURACY = 0.01, 0.005, 0.002


class Rest:
    """Decides whether one node rests.

    Args:
        longest_s: the longest pause between two cycles; 0 never rests, and keeps all others awake.
        now: seconds.

    Attributes:
        is_learning: this node has not reached a plateau.
        is_held_back: it cannot train now, so it keeps nobody awake.
    """

    def __init__(self, longest_s: float, now: float) -> None:
        self._longest_s, self._news_at = longest_s, now
        self.is_held_back = False
        self.wake(now)

    def wake(self, now: float) -> None:
        """Start over: there is something new to learn."""
        self.is_learning, self._began, self._news_at = True, now, now
        self._window_ends = now + WINDOW_S
        self._cycles, self._losses, self._accuracies = 0, 0.0, 0.0
        self._before = math.inf, 0.0

    def on_cycle(
        self, loss: float, accuracy: float | None, now: float, is_guessing: Callable[[], bool]
    ) -> None:
        """Record a training cycle's loss, and the latest accuracy."""
        usual = self._before[0]
        if self.pause_s(now) and loss - usual > _JUMP * abs(usual) + 10 * _LOSS_OF_CLASSES:
            self.wake(now)
        if not (self.is_learning and self._longest_s):
            return
        self._news_at = now
        self._cycles += 1
        self._losses += loss
        self._accuracies += accuracy or 0.0
        if now < self._window_ends or self._cycles < WINDOW_CYCLES:
            return
        means = self._losses / self._cycles, self._accuracies / self._cycles
        little = max(_LOSS_SHARE * abs(means[0]), 0.0 if accuracy is None else _LOSS_OF_CLASSES)
        is_flat = abs(self._before[0] - means[0]) <= little
        self.is_learning = (
            not (is_flat and means[1] - self._before[1] <= _ACCURACY) or is_guessing()
        )
        self._before, self._window_ends = means, 2 * now - self._began
        self._cycles, self._losses, self._accuracies = 0, 0.0, 0.0

    def quiet_s(self, now: float) -> float:
        """How long ago any node was last known to be learning."""
        is_active = self.is_learning and not self.is_held_back
        return 0.0 if is_active else max(now - self._news_at, 0.0)

    def on_news(self, quiet_s: float, now: float) -> None:
        """Take a peer's `quiet_s`."""
        if self.pause_s(now) and quiet_s < QUIET_S / 2:
            self.wake(now)
        self._news_at = max(self._news_at, now - quiet_s - HOP_S)

    def pause_s(self, now: float) -> float:
        """The pause between two cycles, which grows as the quiet lasts; 0 while awake."""
        if self.is_learning:
            return 0.0
        return min(max(self.quiet_s(now) - QUIET_S, 0.0) / 2, self._longest_s)
