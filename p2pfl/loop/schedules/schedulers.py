"""One learning-rate scheduler of a program, as a black box that counts steps.

Nothing here knows a class of scheduler. It is moved by `step()`, and read through the numbers in
its `state_dict()`: those that a step raises by one are its *counters*. They show how far it has
been restored, and whether the program steps it too.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator
from copy import copy
from typing import Any
from zlib import crc32

from p2pfl.errors import ConfigError

log = logging.getLogger(__name__)

_ITEMS_MAX = 64
"""A longer list in a scheduler's state is a table of rates, and too slow to read at every step."""


class Scheduler:
    """A scheduler of torch, or any object whose `step()` needs no argument.

    Args:
        argument, call: the names under which it was given, for messages.

    Attributes:
        position: the steps that it has had in this run.
        optimizers: those that it holds, with the ones that they wrap.
        counters: their values at position 0; empty until a step has shown them.

    Raises:
        ConfigError: it cannot follow a count.
    """

    def __init__(self, given: Any, argument: str, call: str = "swarm.epochs") -> None:
        if not callable(getattr(given, "step", None)) or hasattr(given, "param_groups"):
            kind = type(given).__name__
            raise ConfigError(f"{call}: {argument} is {kind}, expected a scheduler")
        self._given, self._inner = given, _unwrapped(given)
        self._argument, self._call = argument, call
        self.name = type(self._inner).__name__
        try:
            inspect.signature(self._inner.step).bind()
        except TypeError:
            raise ConfigError(
                f"{call}: {self.name} cannot follow the swarm, since its step() needs an "
                "argument; step it yourself, with a score from swarm.mean() or the swarm's count"
            ) from None
        self.position = 0
        self.optimizers = list({id(one): one for one in _optimizers_in(given)}.values())
        self.counters: dict[str, int] = {}
        self._numbers: dict[str, float] = {}
        self._start: tuple[int, Any] = 0, None
        self._has_ended = False

    def begin(self, counters: dict[str, int] | None) -> None:
        """Find its position, since the program may have restored it.

        Args:
            counters: those from before a restart; None in a new run.
        """
        self._numbers = numbers = _numbers_of(self._inner)
        self.counters = {key: n for key, n in (counters or {}).items() if key in numbers}
        stated = sorted((key for key in numbers if key.endswith("/last_epoch")), key=len)
        starts = self.counters or dict.fromkeys(stated[:1], 0)
        steps = max([0, *(int(numbers[key]) - start for key, start in starts.items())])
        if counters is not None:
            self.position = steps
        elif steps:
            log.warning(
                "the %s has had %d steps already, but this run begins at its first epoch, so it "
                "may pass the schedule's end; do not restore it, since the swarm resumes "
                "by itself",
                self.name,
                steps,
            )
        self._start = self.position, _copied(_state_of(self._inner))

    def settings(self) -> int:
        """A digest of its state, without the rates that it has found in its optimizer."""
        numbers = (item for item in self._numbers.items() if "/_last_lr" not in item[0])
        return crc32(repr((self.name, sorted(numbers))).encode())

    def last_rates(self) -> list[float]:
        """The rates that it has set last; empty if it does not tell."""
        try:
            return [float(rate) for rate in self._inner.get_last_lr()]
        except AttributeError, TypeError:
            return []

    def check(self) -> None:
        """Call before `step`.

        Raises:
            ConfigError: the program has stepped it since `begin` or `settle`.
        """
        now, before = _numbers_of(self._inner), self._numbers
        if any(now.get(key) != before.get(key) for key in self.counters or _raised(before, now)):
            raise ConfigError(
                f"{self._call} steps the {self.name} that it was given as {self._argument}; "
                "remove your own call of its step()"
            )

    def step(self, *, is_in_turn: bool) -> None:
        """Move it one step on; call `settle` after the last one.

        Args:
            is_in_turn: the plain script would step it at this very moment. Only then is a wrapper
                asked, since Accelerate's drops the calls that come at any other.
        """
        self.position += 1
        if self._has_ended:
            return
        for optimizer in self.optimizers:
            optimizer._opt_called = True  # or torch warns when a late member skips ahead
        try:
            (self._given if is_in_turn else self._inner).step()
        except (ValueError, IndexError, StopIteration) as error:
            self._has_ended = True
            log.warning(
                "the %s refuses its step %d, so the rate stays as it is: %r",
                self.name,
                self.position,
                error,
            )
        if not self.counters:
            before = self._numbers
            self.settle()
            raised = _raised(before, self._numbers)
            self.counters = {key: int(self._numbers[key]) - self.position for key in raised}

    def settle(self) -> None:
        """Take its state as the one that the swarm has left."""
        self._numbers = _numbers_of(self._inner)

    @property
    def can_rewind(self) -> bool:
        """Whether its state is plain data that it loads, rather than other schedulers."""
        state = self._start[1]
        has_parts = not isinstance(state, dict) or any(hasattr(v, "step") for v in state.values())
        return hasattr(self._inner, "load_state_dict") and not has_parts

    def rewind(self) -> None:
        """Go back to the position of `begin`; the optimizer's rates stay as they are."""
        self.position, state = self._start
        self._inner.load_state_dict(_copied(state))
        self._has_ended = False
        self.settle()


def _unwrapped(given: Any) -> Any:
    """The scheduler inside a wrapper that has no numbers but that one's, and so no schedule."""
    attributes = getattr(given, "__dict__", {})
    if not dict(_numbers_in(attributes)) and (numbers := _numbers_of(given)):
        for held in attributes.values():
            if _is_scheduler(held) and _numbers_of(held) == numbers:
                return _unwrapped(held)
    return given


def _is_scheduler(value: Any) -> bool:
    return hasattr(value, "step") and not hasattr(value, "param_groups")


def _optimizers_in(holder: Any, depth: int = 3) -> Iterator[Any]:
    for value in getattr(holder, "__dict__", {}).values() if depth else ():
        for held in value[:_ITEMS_MAX] if isinstance(value, list | tuple) else [value]:
            if hasattr(held, "param_groups"):
                yield held
            if hasattr(held, "step"):
                yield from _optimizers_in(held, depth - 1)


def _state_of(scheduler: Any) -> Any:
    if hasattr(scheduler, "state_dict"):
        return scheduler.state_dict()
    return getattr(scheduler, "__dict__", {})


def _numbers_of(scheduler: Any) -> dict[str, float]:
    return dict(_numbers_in(_state_of(scheduler)))


def _numbers_in(value: Any, path: str = "") -> Iterator[tuple[str, float]]:
    if isinstance(value, int | float) and not isinstance(value, bool):
        yield path, value
    elif isinstance(value, dict | list | tuple) and len(value) <= _ITEMS_MAX:
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _numbers_in(item, f"{path}/{key}")


def _raised(before: dict[str, float], now: dict[str, float]) -> list[str]:
    return [key for key, n in now.items() if isinstance(n, int) and before.get(key) == n - 1]


def _copied(state: Any) -> Any:
    """A deep copy would also take the model along, if the state names it."""
    if isinstance(state, dict):
        state = copy(state)
        for key, value in state.items():
            state[key] = _copied(value)
    return [_copied(item) for item in state] if isinstance(state, list) else state
