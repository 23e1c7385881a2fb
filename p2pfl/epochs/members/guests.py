"""Mixes with *guests*: members that train without epochs, and so know nothing of updates.

While there is one, the node's exchanges work on a copy of the local weights. What they mix in goes
back to those, and enters the common model as if this member had trained it.
"""

from __future__ import annotations

import logging
from itertools import count

from p2pfl.core.parameters import Vector
from p2pfl.epochs.replication.handoff import Handoff
from p2pfl.node.components import Components
from p2pfl.node.gossip_bridge import GossipBridge
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_UNPLANNED_S = 30.0
"""A loop without a plan by then is a guest even without a step, or `sync` would get no model."""


class Guests:
    """Finds the guests among the peers; call `observe` regularly."""

    def __init__(self, node: Components, handoff: Handoff, bridge: GossipBridge) -> None:
        self._node = node
        self._handoff = handoff
        self._bridge = bridge
        self._first_seen: dict[str, tuple[float, int]] = {}
        self._guests: set[str] = set()
        self._requests = count(1)

    def observe(self, unplanned: set[str]) -> None:
        """Take the ids of the trainers that have no seat in the run, and could mix."""
        node, now = self._node, self._node.clock()
        steps = {peer: node.peers.peer(peer).steps for peer in unplanned}
        self._first_seen = {peer: self._first_seen.get(peer, (now, steps[peer])) for peer in steps}
        self._guests &= unplanned
        for peer, (since, first_steps) in sorted(self._first_seen.items()):
            is_guest = steps[peer] > first_steps or now - since > _UNPLANNED_S
            if is_guest and peer not in self._guests:
                self._guests.add(peer)
                log.warning(
                    "%s %s without epochs, so its weights are mixed into this run's model, but its "
                    "steps do not advance the epochs and its schedule does not follow them; give "
                    "it the same script and release",
                    printable(node.peers.peer(peer).name),
                    "trains" if steps[peer] else "may still be starting. Otherwise it trains",
                )
        self._handoff.guest_request = next(self._requests) if self._guests else 0
        if not self._guests:
            self._bridge.stop_mixing(self._handoff.common())

    def mix(self, weights: Vector) -> None:
        """Offer the guests a copy of the local weights, and queue what they have mixed in."""
        inbox = self._handoff.inbox
        if self._guests and inbox.lock.acquire(blocking=False):
            try:
                if (flows := self._bridge.mix(weights)) is not None:
                    inbox.put_dense(flows)
            finally:
                inbox.lock.release()
