"""With whom a node exchanges: its neighbours by the topology, and one of them by a rule."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field

import numpy as np

from p2pfl.core.exchange.masses import MassTable
from p2pfl.core.topology import Rule
from p2pfl.errors import RuleError
from p2pfl.gossip.ports import SLOW
from p2pfl.node.peers.rpc import Rpc
from p2pfl.support.registry import Registry, ResultError, guarded

log = logging.getLogger(__name__)

_PICKS = 8


@dataclass(slots=True)
class Choice:
    """What a node knows when it chooses the partner of one exchange.

    Attributes:
        me: its own id.
        neighbours: the sorted ids of the neighbours that it can call now; at least one.
        rng: is seeded, so that a simulation can be repeated.
    """

    me: str
    neighbours: tuple[str, ...]
    rng: np.random.Generator
    _rpc: Rpc

    def name(self, node: str) -> str:
        """Return the name of a neighbour, or of `me`."""
        return self._rpc.config.name if node == self.me else self._rpc.peers.peer(node).name

    def samples(self, peer: str) -> int:
        """Return a neighbour's number of training samples; 0 if it does not tell."""
        return self._rpc.peers.claim_of(peer).samples

    def round_trip_s(self, peer: str) -> float:
        """Return the usual time of an exchange with a neighbour; 0 before this node has called."""
        return self._rpc.state.times.of(peer).whole.mean_s

    def since_mixed_s(self, peer: str) -> float:
        """Return the time since the last exchange with a neighbour; infinity before the first."""
        return self._rpc.clock() - self._last_mix(peer)[0]

    def distance(self, peer: str) -> float:
        """Return the l2 distance of the values in that exchange; infinity if it is not known."""
        return self._last_mix(peer)[1]

    def _last_mix(self, peer: str) -> tuple[float, float]:
        return (self._rpc.recorder.last_mixes or {}).get(peer, (-math.inf, math.inf))


type Choose = Callable[[Choice], str | None]
RULES = Registry[Choose]("partner rule")


def rule(name: str) -> Callable[[Choose], Choose]:
    """Register a function from a `Choice` to one of its neighbours; None ends a cycle's calls."""
    return RULES.register(name)


@rule("random")
def at_random(choice: Choice) -> str | None:
    """Draw any neighbour, but `SLOW` ones less often."""
    peers, rng = choice.neighbours, choice.rng
    for _ in range(_PICKS):
        at = int(rng.integers(len(peers)))
        slowness = choice._rpc.state.times.slowness(peers[at])
        if slowness <= SLOW or float(rng.random()) < SLOW / slowness:
            return peers[at]
    return None


@dataclass(kw_only=True)
class Partners:
    """Chooses among the neighbours that the topology `rule` selects.

    Attributes:
        backoff_until: the peers that have refused or failed, and when they may be picked again.
        topology: the text of `rule`, for the status.
        rewirings: how often `follow` was called.
    """

    rule: Rule
    masses: MassTable
    rpc: Rpc
    rng: np.random.Generator
    backoff_until: dict[str, float] = field(default_factory=dict)
    rewirings: int = 0
    _planned: tuple[str, ...] | None = None
    _shared_names: set[str] = field(default_factory=set)
    _neighbours_version: int = -1
    _neighbours: tuple[str, ...] = ()
    _free_version: int = -1
    _free: tuple[str, ...] = ()
    _offered: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        self.topology = self.rpc.config.topology
        self._repairs = self.rpc.config.repair_topology
        name = self.rpc.config.gossip.partner_rule
        self._choose = guarded(f"partner rule '{name}'", RULES.find(name), self._checked)
        if self._choose is not at_random:
            self.rpc.recorder.last_mixes = {}

    def follow(self, rule: Rule, *, repairs: bool) -> None:
        """Choose neighbours by this rule from now on; `repairs` replaces `repair_topology`."""
        self.rule, self._repairs, self.topology = rule, repairs, rule.text
        self.rewirings += 1
        if rule.links_all or self.is_exact:
            self._planned = None
        self._neighbours_version = self._free_version = -1

    def plan(self, neighbours: tuple[str, ...] | None) -> None:
        """Take the neighbours that the directory gives (`overlay.py`); None without one.

        Robust mode does not, since false entries would let one member choose them.
        """
        if self.rpc.state.robust is None and not self.is_exact:
            self._planned = neighbours
            self._neighbours_version = self._free_version = -1

    @property
    def is_exact(self) -> bool:
        """Whether the links are listed, and stay the same whoever is present."""
        return bool(self.rule.links) and not self._repairs

    def neighbours(self) -> tuple[str, ...]:
        """Return the neighbours among verified members; suspects stay, to avoid rewiring."""
        members = self.rpc.members
        if self._neighbours_version != members.table.version:
            self._neighbours_version = members.table.version
            if self._planned is None:
                names = members.names() if self.rule.links else {}
                names[self.rpc.me] = self.rpc.config.name
                self._warn_of_shared_names(names)
                self._neighbours = self.among(members.verified(), names)
            else:
                self._neighbours = tuple(sorted({*self._planned} & {*members.verified()}))
        return self._neighbours

    def among(self, members: Sequence[str], names: dict[str, str]) -> tuple[str, ...]:
        """Apply the topology to these sorted ids, which have these names."""
        if self.rule.links:
            return self._by_edge_list(members, names)
        try:
            return self.rule.neighbours(self.rpc.me, members)
        except RuleError as error:  # it may work again with other members
            self.rpc.recorder.rule_failed(error)
            return self._neighbours

    def are_few(self) -> bool:
        """Whether the swarm can split without any node being refused by most of its neighbours."""
        is_small = len(self.neighbours()) <= self.rpc.config.robust.rescue_after
        return is_small or not self.rule.links_all

    def is_linked(self, peer: str) -> bool:
        """Whether the topology lets this node take a peer's model to catch up."""
        return not self.is_exact or peer in self.neighbours()

    def _by_edge_list(self, members: Sequence[str], names: dict[str, str]) -> tuple[str, ...]:
        listed = self.rule.listed_neighbours(self.rpc.me, members, names)
        if not self._repairs:
            return listed
        repaired = self.rule.neighbours(self.rpc.me, members, names)
        if new := set(repaired).difference(listed, self._neighbours):
            log.warning(
                "topology: linked to %s beyond the list, since a member is absent or unlisted; "
                "repair_topology = false keeps to the list",
                ", ".join(sorted(repr(names[peer]) for peer in new)),
            )
        return repaired

    def _warn_of_shared_names(self, names: dict[str, str]) -> None:
        """Warn once for each name in the topology that several nodes use."""
        called = Counter(names.values())
        for name in sorted(called.keys() - self._shared_names):
            if called[name] > 1 and any(name in link for link in self.rule.links):
                self._shared_names.add(name)
                detail = f"{called[name]} nodes are called '{name}' and share its links"
                self.rpc.recorder.fault("name", detail)

    def pick(self, without: Set[str] = frozenset()) -> str | None:
        """Have the rule pick a neighbour that is not suspected, backed off or busy, if any is."""
        now = self.rpc.clock()
        for peer in [peer for peer, until in self.backoff_until.items() if until <= now]:
            del self.backoff_until[peer]
        free = self.unsuspected()
        avoided = self.backoff_until.keys() | self.rpc.state.open_exchanges.busy_peers()
        avoided |= without
        avoided |= self._never_called()
        if avoided:
            free = tuple([peer for peer in free if peer not in avoided])
        if self.rpc.trust.reputation.has_faults:
            free = tuple([peer for peer in free if self._is_trusted(peer, now)])
        self._offered = free
        choice = Choice(self.rpc.me, free, self.rng, self.rpc)
        return self._choose(choice) if free else None

    def pick_for_last_exchange(self, without: Set[str]) -> str | None:
        """As `pick`, but take a `SLOW` peer if the default rule draws no other.

        Such a peer is left to begin the exchanges itself, and will get no further chance.
        """
        peer = self.pick(without)
        if peer is None and self._offered and self._choose is at_random:
            return min(self._offered, key=self.rpc.state.times.slowness)
        return peer

    def has_one_free_by(self, time: float) -> bool:
        """Whether some neighbour can be called, and is no longer backed off at this time."""
        called = set(self.unsuspected()) - self._never_called()
        return any(self.backoff_until.get(peer, -math.inf) < time for peer in called)

    def _never_called(self) -> Set[str]:
        """Return the peers that begin all exchanges themselves."""
        peers = self.rpc.peers
        unreachable = peers.reachability.cannot_be_called()
        if self.rpc.throttle.plan is None and peers.metered:
            return (peers.metered.keys() - peers.reachability.hosts.keys()) | unreachable
        return unreachable

    def _checked(self, peer: object) -> str | None:
        if peer is not None and not (isinstance(peer, str) and peer in self._offered):
            raise ResultError(f"returned {peer!r:.80}, expected one of choice.neighbours, or None")
        return peer and str(peer)  # `rng.choice` gives numpy's kind of string

    def sample_neighbours(self, count: int) -> list[str]:
        """Return up to `count` random unsuspected neighbours, also busy ones and those apart."""
        alive = filter(self.rpc.peers.is_alive, self.neighbours())
        peers = [peer for peer in alive if not self.rpc.trust.is_banned(peer)]
        peers = [peer for peer in peers if peer not in self.rpc.peers.reachability.outbound_only]
        return [peers[at] for at in self.rng.permutation(len(peers))[:count]]

    def _is_trusted(self, peer: str, now: float) -> bool:
        """Accept a peer with a probability that halves per fault point; never if suspended."""
        reputation = self.rpc.trust.reputation
        if reputation.is_suspended(peer, now):
            return False
        points = reputation.points(peer, now)
        return points == 0 or float(self.rng.random()) < 0.5**points

    def unsuspected(self) -> tuple[str, ...]:
        """Return the neighbours that are not suspected, cached per membership version."""
        if self._free_version != self.rpc.members.table.version:
            self._free_version = self.rpc.members.table.version
            suspects = set(self.rpc.members.verified()).difference(self.rpc.members.alive())
            self._free = tuple([peer for peer in self.neighbours() if peer not in suspects])
        return self.rpc.mixing(self.rpc.incompatible.of_fit_release(self._free))
