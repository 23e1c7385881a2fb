"""Makes up for learning-rate schedules that are not in step.

A node's data count in proportion to its learning rate. Where sites have unequal numbers of steps,
or start at different times, their rates decay apart, and the model leans to the site whose rate is
highest. So nodes tell each other their *level*, the learning rate as a share of its peak, and each
scales its updates as if it were at the mean level.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Mapping

FACTOR_MAX = 4.0
"""An update is scaled by at most this, up or down."""
_IDLE_S = 30.0
"""A node that has taken no step for so long has no level."""
_EXTENSION = "level"
_FORMAT = struct.Struct("<f")


class SharedSchedule:
    """The levels of a node and its peers; the thread that trains calls `on_steps` and `on_update`.

    Args:
        peak: the largest learning rate, as far as it is known beforehand.
    """

    def __init__(self, peak: float) -> None:
        self._peak = peak
        self._level = 0.0
        self._steps = 0
        self._cycle_steps = 0
        self._cycle_levels = 0.0
        self._update_level = 0.0
        self._seen_steps = 0
        self._seen_at = -math.inf
        self._leads: dict[str, float] = {}

    def on_steps(self, steps: int, learning_rate: float) -> None:
        """Record steps at this rate."""
        self._peak = max(self._peak, learning_rate)
        self._level = learning_rate / self._peak if learning_rate > 0 else 0.0
        self._steps += steps
        self._cycle_steps += steps
        self._cycle_levels += steps * self._level

    def on_update(self) -> None:
        """The steps since the previous call have become an update."""
        self._update_level = self._cycle_levels / max(self._cycle_steps, 1)
        self._cycle_steps = 0
        self._cycle_levels = 0.0

    def extensions(self, now: float) -> dict[str, bytes]:
        """The own level, as extensions of a packet."""
        return {_EXTENSION: _FORMAT.pack(self._level)} if self._is_training(now) else {}

    def on_peer(self, peer: str, extensions: Mapping[str, bytes], now: float) -> None:
        """Note how far a peer's level is above the own; unlike a level, that ages slowly."""
        data = extensions.get(_EXTENSION, b"")
        level = _FORMAT.unpack(data)[0] if len(data) == _FORMAT.size else math.nan
        if 0 <= level <= 1 and self._is_training(now):
            self._leads[peer] = level - self._level
        else:
            self._leads.pop(peer, None)

    def factor(self, neighbours: Collection[str]) -> float:
        """Return the factor for the latest update, and forget the peers that are gone."""
        if self._leads:
            self._leads = {peer: self._leads[peer] for peer in neighbours if peer in self._leads}
        if not (self._leads and self._update_level):
            return 1.0
        lead = sum(self._leads.values()) / (len(self._leads) + 1)
        mean_level = min(self._update_level + lead, 1.0)
        return min(max(mean_level / self._update_level, 1 / FACTOR_MAX), FACTOR_MAX)

    def _is_training(self, now: float) -> bool:
        if self._steps != self._seen_steps:
            self._seen_steps = self._steps
            self._seen_at = now
        return now - self._seen_at < _IDLE_S
