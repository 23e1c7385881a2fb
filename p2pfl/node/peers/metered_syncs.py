"""Keeps the gossip of documents within this node's data plan.

Peers tell a metered node of changes, but do not poll it, so it has to push its own changes. A peer
that polls all the same, as while it awaits a secure sum, is stopped by packets that lack the
capability for documents. All peers get such packets while the plan is far ahead of its pace.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pfl.core.limits import put_bounded
from p2pfl.core.links.data_plan import BURST
from p2pfl.core.replication.documents import DocumentStore
from p2pfl.ports import Clock
from p2pfl.runtime.throttle import Throttle


@dataclass(kw_only=True)
class MeteredSyncs:
    """Decides which syncs a node with a data plan begins and invites.

    Attributes:
        limit: how many peers are remembered.
    """

    me: str
    store: DocumentStore
    throttle: Throttle
    clock: Clock
    limit: int
    _equal: dict[str, tuple[int, float]] = field(default_factory=dict)
    """Peer -> `store.changes` at its last needless request, and until when it is not invited."""
    _spread: set[tuple[str, int]] = field(default_factory=set)
    """The names and versions of the own documents that a peer is known to hold."""

    def on_needless_request(self, peer: str) -> None:
        """Note a request that has brought nothing. One may be late news, but a second is a poll."""
        is_poll = self._equal.get(peer, (None, 0.0))[0] == self.store.changes
        until = self.clock() + is_poll * self.throttle.contact_every_s
        put_bounded(self._equal, peer, (self.store.changes, until), self.limit)

    def invites(self, peer: str) -> bool:
        """Whether a packet to this peer announces the capability for documents."""
        changes, until = self._equal.get(peer, (None, 0.0))
        is_paused = changes == self.store.changes and self.clock() < until
        return not is_paused and self.throttle.can_afford(0, debt=BURST)

    def on_equal(self) -> None:
        """Note that a peer holds the same documents as this node."""
        self._spread = self._own()

    def must_push(self) -> bool:
        """Whether no peer has this node's latest documents, and the plan can pay for a sync."""
        return self._own() != self._spread and self.throttle.can_afford(0, debt=BURST)

    def _own(self) -> set[tuple[str, int]]:
        return {(one.name, one.version) for one in self.store if one.author == self.me}
