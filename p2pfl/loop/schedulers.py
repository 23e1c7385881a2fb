"""Steps a program's learning-rate schedulers, so that they follow the swarm's progress."""

from __future__ import annotations

import inspect
import logging
import math
from typing import Any

from p2pfl.errors import ConfigError

log = logging.getLogger(__name__)


class Scheduler:
    """One scheduler of torch, or any object whose `step()` needs no argument.

    Args:
        argument: the name under which it was given, for messages.

    Raises:
        ConfigError: it cannot follow a count.
    """

    def __init__(self, inner: Any, argument: str) -> None:
        self._inner = inner
        self._argument = argument
        self._position = 0
        self._counter = self._read_counter()
        kind = type(inner).__name__
        if not callable(getattr(inner, "step", None)) or hasattr(inner, "param_groups"):
            raise ConfigError(f"swarm.epochs: {argument} is {kind}, expected a scheduler")
        try:
            inspect.signature(inner.step).bind()
        except TypeError:
            raise ConfigError(
                f"swarm.epochs: {kind} cannot follow the swarm, since its step() needs an "
                "argument; use a schedule by steps or epochs, or set the rate from swarm.progress"
            ) from None

    def begin(self, *, is_resumed: bool) -> None:
        """Take note of its steps so far, since the program may have restored it."""
        if is_resumed:
            self._position = self._counter
        elif self._counter > 0:
            log.warning(
                "the %s has had %d steps already, but this run begins at its first epoch, so it "
                "may pass the schedule's end; do not restore it, since swarm.epochs resumes "
                "by itself",
                type(self._inner).__name__,
                self._counter,
            )

    def advance(self, position: int, *, is_estimate: bool = False) -> None:
        """Step it forward until it has had so many steps in this run.

        Args:
            is_estimate: the position may lie beyond the end, after which a cosine would rise again.

        Raises:
            ConfigError: the program has stepped it too.
        """
        inner = self._inner
        if self._read_counter() != self._counter:
            raise ConfigError(
                f"swarm.epochs steps the {type(inner).__name__} that it was given as "
                f"{self._argument}; remove your own call of its step()"
            )
        end = getattr(inner, "T_max", math.inf) if is_estimate else math.inf
        end = getattr(inner, "total_steps", end)
        while self._position < position and self._counter < end:
            if (optimizer := getattr(inner, "optimizer", None)) is not None:
                optimizer._opt_called = True  # or torch warns when a late member skips ahead
            inner.step()
            self._position += 1
            self._counter = self._read_counter()

    def _read_counter(self) -> int:
        # a `ChainedScheduler` leaves the counting to its parts
        counters = self._inner, *getattr(self._inner, "_schedulers", ())
        return next((int(one.last_epoch) for one in counters if hasattr(one, "last_epoch")), 0)
