"""Gossips this node's status fields, and keeps those of its peers."""

from __future__ import annotations

import asyncio
import logging
import math
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.limits import put_bounded
from p2pfl.core.mismatch import in_statuses
from p2pfl.core.parameters.sketch import BUCKETS, add_sketch, sketch_seed
from p2pfl.core.replication.status import StatusGossip, consensus_distance, summary
from p2pfl.core.topology import parse_rule
from p2pfl.core.wire import Value
from p2pfl.core.wire.messages import Body, CaughtUp, NodeStatus, payload_of
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.ports import Clock

log = logging.getLogger(__name__)

_RECENT = 3
_SKETCH_EVERY_S = 4.0
_LATE_S = 0.1
_REST_S_PER_WEIGHT = 5e-7
"""Pause between sketches: 50 times a sketch's cost on a laptop, 10 times on a small device."""
_LINE_SHARE = 0.05
"""Of a link's measured rate. Beside a small model, statuses would take most of a thin line."""
_MEASURABLE_BYTES = 2000
"""The exchanges of a smaller model show only the latency, so that any line would seem thin."""
_UNMEASURED_S = 2.0
"""The pause between states for one peer, while the line may be thin and is not measured."""


@dataclass(kw_only=True)
class SharedStatus:
    """Publishes this node's status and collects that of its peers.

    Attributes:
        me, incarnation: of this node.
        layout: the digest of its model's layout.
        read_fields: returns its present status fields.
        is_live: whether the status of a peer is current.
        relies_on_us: whether a peer may get the statuses from nobody else.
        differs: whether a peer's model has other settings, so that its training does no harm here.
        gossip: the states of all nodes.
        warnings: about settings in which members differ.
    """

    me: str
    incarnation: int
    config: NodeConfig
    layout: str
    state: GossipState
    clock: Clock
    read_fields: Callable[[], dict[str, Value]]
    is_live: Callable[[str], bool]
    relies_on_us: Callable[[str], bool]
    differs: Callable[[str], bool] | None = None

    def __post_init__(self) -> None:
        self.gossip = StatusGossip(
            self.me,
            self.incarnation,
            max_forwarded=self.config.status.reports_per_message,
            limit=self.config.limits.max_peers,
            is_live=self.is_live,
        )
        self._exchanged_at: dict[str, float] = {}
        self._sent: dict[str, tuple[float, int]] = {}  # by peer: when, and how many bytes
        self._sketch: dict[str, Value] = {}
        self._distance: float | None = None
        self._topology = f"{zlib.crc32(parse_rule(self.config.topology).text.encode()):08x}"
        self.warnings: list[str] = []
        self._told: set[str] = set()

    def piggyback(self, to: str, body: Body) -> tuple[NodeStatus, ...]:
        """Return the states for a message to a member, refreshing our own if it is due."""
        now = self.clock()
        if self.gossip.is_due(now):
            recent = sorted(self._exchanged_at.items(), key=lambda item: -item[1])
            values: dict[str, Value] = {
                k: v for k, v in self.read_fields().items() if v is not None
            }
            values["recent"] = [peer for peer, _ in recent]
            values["recent_ago_s"] = [max(now - at, 0.0) for _, at in recent]
            values["topology"] = self._topology
            self._compare(values)
            self.gossip.write(values | self._sketch, now)
        if not self._has_room(to, now):
            return ()
        if self.relies_on_us(to):
            states = self.gossip.missed_by(to, now)
        else:
            states = self.gossip.piggyback(to, now, brief=payload_of(body) is None)
        sent_bytes = sum(len(one.values) for one in states)
        put_bounded(self._sent, to, (now, sent_bytes), self.config.limits.max_peers)
        return states

    def _has_room(self, to: str, now: float) -> bool:
        """Whether the last states for a peer fit into its part of `_LINE_SHARE` by now."""
        if self.state.weights.nbytes < _MEASURABLE_BYTES:
            return True
        sent_at, sent_bytes = self._sent.get(to, (now, 0))
        rate = self.state.times.rate(to)
        if rate == math.inf and self.state.link_policy.takes_turns:
            return not sent_bytes or now - sent_at >= _UNMEASURED_S
        return now - sent_at >= sent_bytes * len(self._sent) / _LINE_SHARE / rate

    def _compare(self, own: dict[str, Value]) -> None:
        _, *others = self.gossip.live(self.differs)
        found = in_statuses(own, others)
        if any(values.get("topology", self._topology) != self._topology for values in others):
            found["topology"] = (
                "a member has another topology than this node, so the swarm follows neither; "
                "give all the same --topology"
            )
        for key in sorted(found.keys() - self._told):
            log.warning("%s", found[key])
        self.warnings, self._told = list(found.values()), set(found)

    def on_exchange(self, peer: str, reply: Body | None) -> None:
        """Record a peer as a recent partner if the exchange transferred a model."""
        if payload_of(reply) is None and not isinstance(reply, CaughtUp):
            return
        put_bounded(self._exchanged_at, peer, self.clock(), _RECENT)

    async def sketch(self) -> None:
        """Periodically sketch the weights and estimate the consensus distance, until cancelled.

        All nodes sketch at the same time and compare the previous period's sketches. The work runs
        in chunks on the event loop, and the period grows with the model size.
        """
        clock = self.gossip.shared_clock
        seed = sketch_seed(self.config.swarm, self.layout)
        every_s = max(_SKETCH_EVERY_S, _REST_S_PER_WEIGHT * self.state.weights.size)
        while True:
            now_s = clock(self.clock())
            moment = round(now_s / every_s) + 1
            await asyncio.sleep(moment * every_s - now_s)
            if abs(clock(self.clock()) - moment * every_s) > _LATE_S:
                continue  # the device is busy, or the shared clock was set forward
            self._distance = consensus_distance(self.gossip.live())
            found = np.zeros(BUCKETS)
            for _ in add_sketch(self.state.weights.read(), seed, found):
                await asyncio.sleep(0)
            self._sketch = {"moment": moment, "sketch": found.tolist()}

    def overall(self) -> dict[str, Any]:
        """Return swarm-wide statistics from the states known to this node."""
        own = self.read_fields()
        _, *others = self.gossip.live()
        return {**summary([own, *others]), "consensus_distance": self._distance}
