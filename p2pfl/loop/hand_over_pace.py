"""When a joined loop hands its update to the node, and when it takes in those of its peers.

Everything that the node does for a large model follows from hand-overs, and costs several times as
much as they do. So they get a small share of the loop's time, and a larger one while the company is
new, when models move fastest and a short training may soon be over. One stalled hand-over does not
lengthen the pause after it, and several do so only up to a bound.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median_low

from p2pfl.core.parameters import LARGE_VALUES

TIME_SHARE = 0.015
TIME_SHARE_EARLY = 0.02
TIME_SHARE_ALONE = 0.001
"""A node that is alone needs hand-overs for checkpoints only."""
ALONE_EVERY_S = 2.0
LONG_S = 0.02
"""A hand-over of more CPU time is slowed by a busy machine as the steps are, so its wall time
counts. That of a shorter one is mostly chance."""

_SMALL_PAUSE_MAX_S, _PAUSE_MAX_S = 10.0, 300.0
"""The longest pause of a small model in company, and of any other."""
_EARLY_CYCLES = 5
"""The company is new while a cycle would be more than a fifth of all steps taken in it."""
_COSTS_KEPT = 3
_LAG = 2
"""A node that lags behind its loop by more than so many times its age would catch up with a model
that has learnt less."""
_SECOND_CYCLE_STEPS = 8
"""Of a large model, whose first hand-over fills fresh memory and tells little of the others."""
_GROWTH = 0.25
"""Later cycles are longer than that by at most this share of the steps in company, however busy
the machine is: a short training on different data needs more than two or three."""
_FOLLOWING = 0.5
"""From this share of its pause on, a loop follows a peer's hand-over with its own."""
_REFRESHES_PER_CYCLE = 2
"""One for the exchange that follows the own update, and one for that of a peer."""


class HandOverPace:
    """The schedule of a loop whose model has `size` shared values."""

    def __init__(self, size: int) -> None:
        self._is_large = size > LARGE_VALUES
        self._costs = deque[float](maxlen=_COSTS_KEPT)
        self._handed_at = -math.inf
        self._steps_in_company = 0
        self._refreshes = 0
        self._mixes = 0
        self._mixed_at = math.inf

    def is_due(self, steps: int, age: int, now: float, *, has_peers: bool) -> bool:
        """Whether to hand over `steps` to a node whose model has this age.

        Loops with large models fall into step: a mix after the refresh for the own update is a
        peer's update, and while only one of them is in the model, it leans to that one's data.
        """
        harmless = _SECOND_CYCLE_STEPS if self._is_large and age else 0
        if steps > max(_LAG * age, harmless):
            return True
        if has_peers and self._is_large and self._costs:
            is_long = steps > _SECOND_CYCLE_STEPS + _GROWTH * self._steps_in_company
            if is_long or len(self._costs) == 1:
                return is_long
        cost_s = self._cost_s
        waited_s = now - self._handed_at
        if waited_s >= (_SMALL_PAUSE_MAX_S if has_peers and not self._is_large else _PAUSE_MAX_S):
            return True
        if not has_peers:
            return waited_s >= max(cost_s / TIME_SHARE_ALONE, ALONE_EVERY_S)
        is_early = _EARLY_CYCLES * steps >= self._steps_in_company + steps
        pause_s = cost_s / (TIME_SHARE_EARLY if is_early else TIME_SHARE)
        follows = self._is_large and self._refreshes > 0 and self._mixed_at < math.inf
        return waited_s >= (_FOLLOWING * pause_s if follows else pause_s)

    def on_step(self, mixes: int, now: float) -> None:
        """Note the node's count of mixes."""
        if mixes != self._mixes:
            self._mixes = mixes
            self._mixed_at = now

    def take_refresh(self, now: float) -> bool:
        """Whether to take in what was mixed.

        A large model's cycles are long. Without this, its steps would answer those of its peers a
        whole cycle late, and overshoot. It waits for a lull, since such a model comes in parts.
        """
        is_lull = now - self._mixed_at > self._cost_s
        if not (self._is_large and is_lull) or self._refreshes >= _REFRESHES_PER_CYCLE:
            return False
        self._refreshes += 1
        self._mixed_at = math.inf
        return True

    def on_hand_over(self, steps: int, began: float, now: float, cpu_s: float) -> None:
        """Record a hand-over; `steps` are those of it that were taken in company."""
        wall_s = now - began
        if cpu_s > LONG_S:
            self._costs.append(max(cpu_s, wall_s))
        else:  # Windows counts CPU time in ticks of 1/64 s, so it reads 0 or too much
            self._costs.append(min(cpu_s or LONG_S, wall_s or cpu_s))
        self._handed_at = now
        self._refreshes = 0
        self._mixed_at = math.inf
        self._steps_in_company = self._steps_in_company + steps if steps else 0

    def on_descent(self, cpu_s: float) -> None:
        """Add the time for which the swarm's momentum was applied to the latest hand-over's."""
        if self._costs:
            self._costs[-1] += cpu_s

    @property
    def _cost_s(self) -> float:
        """The usual cost; fresh memory lengthens several hand-overs of a large model."""
        costs = self._costs or [0.0]
        return min(costs) if self._is_large else median_low(costs)
