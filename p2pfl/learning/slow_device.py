"""Emulates a slower device: K local steps last at least K x `step_s` seconds.

A learner with cues waits after each step, so that calls and flows reach it within a cycle as they
would on that device. Evaluation is not slowed down.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from p2pfl.core.cycle.cues import Cues
from p2pfl.core.parameters import Vector
from p2pfl.ports import Clock, Learner, Update, Wrapper

_NEVER = threading.Event()


class SlowDevice(Wrapper):
    """A `Learner` on a slower device.

    Args:
        inner: does the work.
        step_s: how long a local step lasts at least, > 0.
        clock: monotonic seconds.
        wait: blocks the worker thread for some seconds.
    """

    def __init__(
        self,
        inner: Learner,
        step_s: float,
        clock: Clock = time.monotonic,
        wait: Callable[[float], object] = _NEVER.wait,
    ) -> None:
        super().__init__(inner)
        self._step_s, self._clock, self._wait = step_s, clock, wait
        self._began, self._steps = 0.0, 0
        if self.cues is not None:
            self.cues.between_steps = lambda: self._wait_for(self._steps + 1)

    @property
    def cues(self) -> Cues | None:
        """Those of the inner learner, which gets the very weights that they move."""
        return getattr(self._inner, "cues", None)

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Run the inner learner's steps, then wait until `steps` x `step_s` have passed."""
        self._began, self._steps = self._clock(), 0
        update: Update = self._inner.step(weights, steps, momentum)
        self._wait_for(update.steps)
        return update

    def _wait_for(self, steps: int) -> None:
        self._steps = steps
        left = steps * self._step_s - (self._clock() - self._began)
        if left > 0:
            self._wait(left)
