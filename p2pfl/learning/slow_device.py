"""Emulates a slower device: K local steps last at least K x `step_s` seconds.

Results are unchanged, and evaluation is not slowed down.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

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

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Run the inner learner's steps, then wait until `steps` x `step_s` have passed."""
        began = self._clock()
        update: Update = self._inner.step(weights, steps, momentum)
        left = update.steps * self._step_s - (self._clock() - began)
        if left > 0:
            self._wait(left)
        return update
