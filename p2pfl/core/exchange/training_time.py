"""A logical clock of the seconds for which a model has been in training.

Ages do not tell a sleeper from a slow device, or from the slower side of a split. This clock does,
since it runs equally fast wherever a node is awake and may train. A node that reaches the age of a
peer's model takes that model's time too. Only durations travel, so no devices' clocks are compared.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping
from typing import NamedTuple

from p2pfl.core.limits import put_bounded

_EXTENSION = "time"
_FORMAT = struct.Struct("<Qdf")
_SECONDS_MAX = 1e10
_TICK_MAX_S = 0.5
"""A node that misses its ticks for longer is frozen or asleep."""
_STRANGER = ""


class Reading(NamedTuple):
    """A model's age and time, and for how long it has trained since it last met one peer."""

    age: int
    seconds: float
    apart_s: float


class TrainingTime:
    """One node's clock.

    Args:
        limit: how many peers are remembered.

    Attributes:
        stated: the reading that came with each peer's latest weights.
    """

    def __init__(self, limit: int) -> None:
        self.stated: dict[str, Reading] = {}
        self._limit = limit
        self._seconds = self._lived_s = 0.0  # the latter omits what the node has slept through
        self._met_at = {_STRANGER: 0.0}
        self._read_at, self._runs_until = 0.0, -math.inf
        self._ahead: Reading | None = None
        self._was_replaced = False

    def tick(self, now: float) -> None:
        """Keep the clock running; call it several times a second while the node may train."""
        self.read(_STRANGER, 0, now)
        self._runs_until = now + _TICK_MAX_S

    def read(self, peer: str, age: int, now: float) -> Reading:
        """Return the reading of the own model, which has this age, for a peer."""
        passed_s = max(min(now, self._runs_until) - self._read_at, 0.0)
        self._read_at = now
        self._seconds += passed_s
        self._lived_s += passed_s
        if (ahead := self._ahead) is not None and ahead.age <= age:
            jump_s = max(ahead.seconds - self._seconds, 0.0)
            self._seconds += jump_s
            if not self._was_replaced:
                # A running clock jumps when a split heals. That counts twice, so that the rest of
                # this node's side seems to have missed half of the time at most, and is averaged.
                self._lived_s += jump_s * (2 if now < self._runs_until else 1)
            self._ahead, self._was_replaced = None, False
        return Reading(age, self._seconds, self._lived_s - self._met_at.get(peer, 0.0))

    def on_met(self, peer: str) -> None:
        """Note an exchange with a peer."""
        put_bounded(self._met_at, peer, self._lived_s, self._limit)

    def on_replaced(self) -> None:
        """Note that the model has caught up with a peer's."""
        self._was_replaced = True

    def extensions(self, peer: str, age: int, now: float) -> dict[str, bytes]:
        """Return what goes with the own weights to a peer."""
        return {_EXTENSION: _FORMAT.pack(*self.read(peer, age, now))}

    def on_weights(self, peer: str, extensions: Mapping[str, bytes], age: int, now: float) -> None:
        """Take what has come with a peer's weights, while the own model has this age."""
        self.stated.pop(peer, None)
        if len(data := extensions.get(_EXTENSION, b"")) == _FORMAT.size:
            told = Reading(*_FORMAT.unpack(data))
            if 0 <= told.seconds < _SECONDS_MAX and 0 <= told.apart_s < _SECONDS_MAX:
                put_bounded(self.stated, peer, told, self._limit)
                if told.seconds > self.read(peer, age, now).seconds:
                    self._ahead = told

    def saved(self, age: int, now: float) -> tuple[float, dict[str, float]]:
        """Return the seconds, and those apart from each peer; the empty id stands for any other."""
        own = self.read(_STRANGER, age, now)
        return own.seconds, {peer: self._lived_s - at for peer, at in self._met_at.items()}

    def restore(self, seconds: float, apart_s: Mapping[str, float]) -> None:
        """Continue from what `saved` has returned."""
        self._seconds, self._lived_s = seconds, max(apart_s.values(), default=0.0)
        self._met_at |= {peer: self._lived_s - one for peer, one in apart_s.items()}
