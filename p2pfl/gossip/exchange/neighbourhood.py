"""A node's place in its swarm, for mixing rules and for the estimate of the swarm's mean."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfl.core.exchange.masses import MassTable
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.wire.messages import Packet
from p2pfl.ports import Learner

_EXTENSION = "degree"
_BYTES = 3


def pack_degree(neighbours: int) -> dict[str, bytes]:
    """Return the extensions by which an initiator tells how many neighbours it has."""
    return {_EXTENSION: neighbours.to_bytes(_BYTES)}


@dataclass(kw_only=True)
class Neighbourhood:
    """The `weighting.Surroundings` of a node.

    Attributes:
        neighbours: returns the peers with which the node exchanges.
        tells_samples: whether peers may learn the node's count, as they could from a weight.
        limit: how many peers are remembered.
    """

    learner: Learner
    peers: PeerTable
    masses: MassTable
    neighbours: Callable[[], tuple[str, ...]]
    tells_samples: bool
    limit: int
    _degrees: dict[str, int] = field(default_factory=dict)

    def on_request(self, packet: Packet) -> None:
        """Note the degree that comes with an exchange."""
        if len(told := packet.extensions.get(_EXTENSION, b"")) == _BYTES:
            put_bounded(self._degrees, packet.sender, int.from_bytes(told), self.limit)

    def samples(self, peer: str) -> tuple[int, int]:
        """Return the training samples of this node and of a peer, as far as each tells them."""
        return self.learner.samples if self.tells_samples else 0, self.peers.claim_of(peer).samples

    def degrees(self, peer: str) -> tuple[int, int]:
        """Return how many neighbours this node and a peer have."""
        own = len(self.neighbours()) or 1
        return own, self._degrees.get(peer) or own

    def share_of_others(self, peer: str, nodes: int) -> float:
        """Return the neighbours' share of the mass; a member without data holds a mean itself."""
        both_have_data = self.learner.has_data and self.peers.claim_of(peer).has_data
        if self.learner.awaits_data or not both_have_data:
            return 1.0
        masses = self.masses.now
        return 1 - masses.own / (masses.own + (nodes - 1) * masses.usual)

    def mass_ratio(self, peer: str) -> float:
        """Return this node's mass over a peer's."""
        return self.masses.ratio(peer)

    def importance(self, peer: str) -> float:
        """Return a peer's mass beside a usual peer's, since all are met equally often."""
        masses = self.masses.now
        return masses.of(peer) / masses.usual

    def mass_share(self, peer: str | None) -> float:
        """See `Surroundings`. Suspects count: a node that wakes finds its last probe unanswered."""
        masses, peers = self.masses.now, self.peers
        met = [one.node for one in peers.peers() if peers.has_met(one.node)]
        trainers = [*filter(peers.has_data, met), *peers.trainers()]
        others = {None: masses.own} | {one: masses.of(one) for one in trainers}
        mass = others.pop(peer, masses.mean)
        return mass / (mass + sum(others.values())) if len(others) > 1 else 1.0
