"""Mixes with *guests*: members that train without epochs, and so know nothing of updates.

While there is one, the node's exchanges work on a copy of the weights that train. What they mix in
goes back to those, and for the run it is movement like any other. Without a guest, the node's model
is the common model itself, and no exchange may touch it.
"""

from __future__ import annotations

import logging

from p2pfl.core.parameters import Vector
from p2pfl.node.components import Components
from p2pfl.node.work import Spawn
from p2pfl.support.text import printable
from p2pfl.updates.members.member import Member

log = logging.getLogger(__name__)

_UNPLANNED_S = 30.0
"""A loop without a plan by then is a guest even without a step, or `sync` would get no model."""


class Guests:
    """Call `observe` regularly.

    Attributes:
        wants_weights: the thread that trains is to clear this, and have `meet` called.
    """

    def __init__(self, node: Components, member: Member, spawn: Spawn) -> None:
        self.wants_weights = False
        self._node = node
        self._member = member
        self._spawn = spawn
        self._first_seen: dict[str, tuple[float, int]] = {}
        self._guests: set[str] = set()
        self._before_mixing: Vector | None = None

    @property
    def are_mixing(self) -> bool:
        """Whether exchanges may change the node's model."""
        return self._before_mixing is not None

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
                    "%s %s without epochs, so its steps do not count for this run, and its "
                    "schedule does not follow it; give it the same script and release",
                    printable(node.peers.peer(peer).name),
                    "trains" if steps[peer] else "may still be starting. Otherwise it trains",
                )
        self.wants_weights = bool(self._guests)
        if not self._guests and node.state.x is not (common := self._member.gossip.replica.weights):
            self._before_mixing = None
            node.state.take_over(common, node.state.age)

    def meet(self, weights: Vector) -> None:
        """Take a copy of the weights that train, (d,) float32, and pass on what was mixed in."""
        node, inbox = self._node, self._member.inbox
        if not (self._guests and inbox.lock.acquire(blocking=False)):
            return
        try:
            if self._before_mixing is None:
                node.state.x = weights.copy()
            else:
                flows = node.state.x - self._before_mixing
                weights += flows
                node.state.x[:] = weights
                if flows.any():
                    inbox.put_dense(flows)
        finally:
            inbox.lock.release()
        self._before_mixing = weights
        node.state.on_written()
        self._spawn(node.initiator.after_cycle(), name="exchanges")
