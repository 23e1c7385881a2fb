"""Makes up for learning-rate schedules that are not in step.

A node's data count in proportion to its learning rate. Where sites have unequal numbers of steps,
or start at different times, their rates decay apart, and the model leans to the site whose rate is
highest. So nodes tell each other their *level*, the learning rate as a share of its peak, and each
scales its updates as if it were at the mean level. A node that is further down its schedule because
it is faster also takes more steps, and only what those do not make up for counts.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Mapping
from statistics import median
from typing import NamedTuple

from p2pfl.core.update.stage import Factors, Stage, SwarmView
from p2pfl.core.wire.messages import Body, Exchange, Flow, Packet

FACTOR_MAX = 4.0
"""An update is scaled by at most this, up or down."""
_IDLE_S = 30.0
"""A node that has taken no step for so long has no level."""
_LEAST_STEPS = 8
"""So many own steps tell a peer's speed."""
_EXTENSION = "level"
_FORMAT = struct.Struct("<fQ")


class _Peer(NamedTuple):
    """How far its level is above the own, and the steps of both when they met."""

    lead: float
    steps: int
    own_steps: int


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
        self._peers: dict[str, _Peer] = {}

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
        """The own level and count of steps, as extensions of a packet."""
        if not self._is_training(now):
            return {}
        return {_EXTENSION: _FORMAT.pack(self._level, self._steps)}

    def on_peer(self, peer: str, extensions: Mapping[str, bytes], now: float) -> None:
        """Note how far a peer's level is above the own; unlike a level, that ages slowly."""
        data = extensions.get(_EXTENSION, b"")
        level, steps = _FORMAT.unpack(data) if len(data) == _FORMAT.size else (math.nan, 0)
        if not (0 <= level <= 1 and self._is_training(now)):
            self._peers.pop(peer, None)
            return
        met = self._peers.get(peer)
        if met is None or steps < met.steps:  # it has restarted
            met = _Peer(0.0, steps, self._steps)
        own_steps = self._steps - met.own_steps
        speed = (steps - met.steps) / own_steps if own_steps >= _LEAST_STEPS else 1.0
        # speed may lessen a difference of levels, but makes none
        counted = median((self._level, level, speed * level))
        self._peers[peer] = met._replace(lead=counted - self._level)

    def factor(self, neighbours: Collection[str]) -> float:
        """Return the factor for the latest update, and forget the peers that are gone."""
        if self._peers:
            self._peers = {peer: self._peers[peer] for peer in neighbours if peer in self._peers}
        if not (self._peers and self._update_level):
            return 1.0
        lead = sum(peer.lead for peer in self._peers.values()) / (len(self._peers) + 1)
        mean_level = min(self._update_level + lead, 1.0)
        return min(max(mean_level / self._update_level, 1 / FACTOR_MAX), FACTOR_MAX)

    def _is_training(self, now: float) -> bool:
        if self._steps != self._seen_steps:
            self._seen_steps = self._steps
            self._seen_at = now
        return now - self._seen_at < _IDLE_S


class Schedule(Stage):
    """The stage that sets `Factors.rate` from a learner's levels, which travel with exchanges."""

    def __init__(self, levels: SharedSchedule) -> None:
        self._levels = levels

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Move to the mean level of the node and its neighbours."""
        factors.rate = self._levels.factor(swarm.neighbours)

    def extensions(self, body: Body, request: Packet | None, now: float) -> dict[str, bytes]:
        """The own level."""
        return self._levels.extensions(now) if isinstance(body, Exchange | Flow) else {}

    def on_packet(self, packet: Packet, now: float) -> None:
        """Note the sender's level."""
        if isinstance(packet.body, Exchange | Flow):
            self._levels.on_peer(packet.sender, packet.extensions, now)
