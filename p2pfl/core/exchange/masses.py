"""Whose data count how much: each member has a *mass*, and exchanges keep the sum of mass x model.

The lighter end of an exchange takes the whole flow, and the heavier one as much less as it is
heavier. The responder states the ratio with its flow, so both ends use the same, also for a flow
that is fetched again. With rows as masses, the swarm solves what FedAvg does (McMahan et al.,
arXiv:1602.05629).

A mass is the root of a member's rows, or the rows if any member asks for that. One that tells no
count has the mean mass. Masses hold only while all members use them: beside one that does not, no
sum would be kept.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import NamedTuple

from p2pfl.config import NodeConfig
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.wire.capabilities import Capability

ROOT = 0.5
"""By rows, a class that only small sites have is lost; with equal masses, a large site ends below
what it learns alone (`benchmarks/weighting.py`)."""
_EXTENSION = "mass"
_FORMAT = struct.Struct("<d")


def pack_ratio(ratio: float) -> dict[str, bytes]:
    """The extensions that go with a `Flow` of this `mass_ratio`."""
    return {} if ratio == 1 else {_EXTENSION: _FORMAT.pack(ratio)}


def unpack_ratio(extensions: Mapping[str, bytes]) -> float:
    """The ratio of `pack_ratio`; 1 if there is none."""
    data = extensions.get(_EXTENSION, b"")
    ratio: float = _FORMAT.unpack(data)[0] if len(data) == _FORMAT.size else 1.0
    return ratio if ratio > 0 else 1.0


class Masses(NamedTuple):
    """The masses as one node knows them; by default, all are equal.

    Attributes:
        of_peers: the other members that train.
        usual: the mean of those.
        mean: of the members that tell their rows.
        dissenters: the members that use no masses, and for whose sake these are equal.
    """

    own: float = 1.0
    of_peers: Mapping[str, float] = {}
    usual: float = 1.0
    mean: float = 1.0
    dissenters: tuple[str, ...] = ()

    def of(self, peer: str) -> float:
        """Return the mass of any member."""
        return self.of_peers.get(peer, self.mean)


class MassTable:
    """Keeps the `Masses` of one node up to date.

    Args:
        samples: returns this node's rows, which change with its data.

    Attributes:
        capabilities: the bits by which it tells peers its `train.weighting`; 0 without masses.
    """

    def __init__(self, config: NodeConfig, peers: PeerTable, samples: Callable[[], int]) -> None:
        self._is_by_rows = config.weighting == "rows"
        asked = Capability.MASS_BY_ROWS.value if self._is_by_rows else 0
        self.capabilities = Capability.MASSES.value | asked if config.uses_masses else 0
        self._peers = peers
        self._samples = samples
        self._masses = Masses()
        self._trainers: object = None
        self._rows = 0

    @property
    def now(self) -> Masses:
        """The present masses."""
        if self.capabilities:
            trainers, rows = self._peers.trainers(), self._samples()
            if trainers is not self._trainers or rows != self._rows:
                self._trainers, self._rows = trainers, rows
                self._masses = self._weigh({peer: one.samples for peer, one in trainers.items()})
        return self._masses

    @property
    def are_in_force(self) -> bool:
        """Whether this node and all members that it hears use masses."""
        return bool(self.capabilities) and not self.now.dissenters

    def ratio(self, peer: str) -> float:
        """Return the `Flow.mass_ratio` with which to answer a peer."""
        masses = self.now
        return (
            masses.own / masses.of(peer) if self._peers.supports(peer, Capability.MASSES) else 1.0
        )

    def _weigh(self, rows: Mapping[str, int]) -> Masses:
        peers, members = self._peers, self._peers.alive_first_hand()
        if dissenters := [one for one in members if not peers.supports(one, Capability.MASSES)]:
            return Masses(dissenters=tuple(dissenters))
        counts = [count for count in (self._rows, *rows.values()) if count]
        if len(set(counts)) < 2:
            return Masses()
        is_asked = any(peers.supports(one, Capability.MASS_BY_ROWS) for one in members)
        power = 1.0 if self._is_by_rows or is_asked else ROOT
        mean = sum(count**power for count in counts) / len(counts)
        of_peers = {peer: count**power or mean for peer, count in rows.items()}
        return Masses(
            self._rows**power or mean, of_peers, sum(of_peers.values()) / len(of_peers), mean
        )
