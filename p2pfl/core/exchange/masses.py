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
from p2pfl.core.exchange.shares import POWERS, WeightingRule, configured_rule
from p2pfl.core.exchange.stated_rules import StatedRules
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.wire.capabilities import Capability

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
        rules: what each member asks for.
    """

    def __init__(self, config: NodeConfig, peers: PeerTable, samples: Callable[[], int]) -> None:
        self.rules = StatedRules(configured_rule(config), peers, config.limits.max_peers)
        self._rule = self.rules.own
        asked = Capability.MASS_BY_ROWS.value if self._rule is WeightingRule.ROWS else 0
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
        """Whether this node and all other members use masses."""
        return bool(self.capabilities) and not self.now.dissenters

    @property
    def rule(self) -> WeightingRule:
        """The rule in force at this node."""
        return WeightingRule.LINEAR if self.now.dissenters else self._rule

    def ratio(self, peer: str) -> float:
        """Return the `Flow.mass_ratio` with which to answer a peer."""
        masses = self.now
        if masses.of_peers and self._peers.supports(peer, Capability.MASSES):
            return masses.own / masses.of(peer)
        return 1.0

    def _weigh(self, rows: Mapping[str, int]) -> Masses:
        asked = self.rules.of_members()
        self._rule = WeightingRule.ROWS if WeightingRule.ROWS in asked.values() else self.rules.own
        if dissenters := [member for member, rule in asked.items() if rule not in POWERS]:
            return Masses(dissenters=tuple(dissenters))
        counts = [count for count in (self._rows, *rows.values()) if count]
        if len(set(counts)) < 2:
            return Masses()
        power = POWERS[self._rule]
        mean = sum(count**power for count in counts) / len(counts)
        of_peers = {peer: count**power or mean for peer, count in rows.items()}
        return Masses(
            self._rows**power or mean, of_peers, sum(of_peers.values()) / len(of_peers), mean
        )
