"""Averages the sites' estimates of the mean into the model of a seal.

An estimate leans towards the data of its site where flows are of low rank, or come only from
neighbours. These errors cancel in the sum, since a flow shows the same distance to both its ends.
So the proposer names the sites whose estimates lean, each of them freezes its own, and the proposer
fetches them and averages them by their masses. The relay of a site passes its estimate on.

Estimates are averaged, and not the sites' own models, because no flow moves weight between them
while they travel. So nobody has to halt, and the result is an average over time as well.

Where no estimate leans, the proposer's is as good as the average, and nothing is fetched.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from p2pfl.core.codecs import LOW_RANK, LOW_RANK_FLOW
from p2pfl.core.exchange.masses import MassTable
from p2pfl.core.generations import is_behind
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import LARGE_VALUES, Vector, chunks
from p2pfl.core.results.provenance import MEAN
from p2pfl.core.wire.messages import Body, Packet, payload_of
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.node.result import Result
from p2pfl.results.credit import Credit
from p2pfl.results.seals.copies import Copies
from p2pfl.results.seals.rules.phases import Phase
from p2pfl.results.seals.rules.sealing import Sealing
from p2pfl.results.seals.rules.statement import Collection, Estimate, Route
from p2pfl.results.trainers import pack_keys, unpack_keys
from p2pfl.runtime.work import drive, frozen_copy
from p2pfl.support.pages import page_out

_LOW_RANK = LOW_RANK, LOW_RANK_FLOW
_RECENT_AGE = 0.5
"""A flow or an estimate is outdated if it is from before this share of the model's steps."""
_SILENT_S = 120.0
"""If no estimate gets further for so long, the seal is made of those that have arrived. Only whole
parts show progress, and the first takes that long at 2 kB/s."""
_TELL_EVERY_S = 10.0


@dataclass(slots=True)
class Average:
    """The estimates that the proposer has averaged so far, beginning with its own.

    Attributes:
        weights: (d,) float32.
        trainers: the keys of those who have trained any of them.
        lacking: the ids of the sites whose estimates are still to come.
        circumstances: it is given up when they change.
    """

    weights: Vector
    mass: float
    age: int
    trainers: frozenset[str]
    lacking: list[str]
    circumstances: tuple[object, ...]


@dataclass(kw_only=True)
class Averaging:
    """One node's part in the averaging; it is also the `Rider` that notices flows of low rank.

    Attributes:
        is_sparse: returns whether the topology keeps some members from mixing with each other.
        to_seal: returns the model that this site would seal by itself.
        advanced_at: when an averaging, here or at the proposer, last got further.
    """

    sealing: Sealing
    state: GossipState
    peers: PeerTable
    masses: MassTable
    copies: Copies
    credit: Credit
    is_sparse: Callable[[], bool]
    to_seal: Callable[[], Result]
    advanced_at: float = -math.inf
    _low_rank_age: int | None = None
    _average: Average | None = None
    _told_at: float = -math.inf
    _progress: Mapping[str, int] = field(default_factory=dict)

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Return nothing, since this rider only listens."""
        return {}

    def on_packet(self, packet: Packet) -> None:
        """Note an exchange of low rank."""
        if (payload := payload_of(packet.body)) is not None and payload.codec in _LOW_RANK:
            self._low_rank_age = self.state.age

    # --- every member ----------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        """Whether some site is collecting estimates."""
        return bool(self._progress) or self._average is not None

    async def follow(self) -> None:
        """State whether this node's estimate leans, and freeze it if a proposer asks for it."""
        sealing, ledger = self.sealing, self.sealing.ledger
        if (leans := self._leans()) != ledger.own.leans:
            sealing.state(leans=leans)
        if self._average is not None and not self._may_go_on(self._average):
            self._close()
        collections = self._collections()
        progress = {node: one.progress for node, one in collections.items()}
        if any(count > self._progress.get(node, 0) for node, count in progress.items()):
            self.advanced_at = sealing.situation.now
        self._progress = progress
        asking = [
            (node, one.age)
            for node, one in collections.items()
            if any(route.site == ledger.me for route in one.routes)
        ]
        stated = ledger.own.estimate
        if not asking and stated is not None:
            sealing.state(estimate=None)
        elif asking and (stated is None or (stated.proposer, stated.asked_at_age) != min(asking)):
            sealing.state(estimate=await self._frozen(*min(asking)))

    def sources(self) -> dict[bytes, list[str]]:
        """The digests of the estimates that this node gives, relays or gets, with their sites."""
        me, found = self.sealing.ledger.me, {}
        for proposer, collection in self._collections().items():
            for route in collection.routes:
                estimate = self._answer(route.site, proposer, collection.age)
                if estimate and estimate.model and me in (proposer, route.site, route.via):
                    found[estimate.model] = [route.site]
        return found

    def _leans(self) -> bool:
        """In robust mode the sites sign only a model near their own, and one may be a liar's."""
        if self.sealing.ledger.is_robust or self.sealing.situation.planned:
            return False
        age = self._low_rank_age
        is_of_low_rank = age is not None and not is_behind(age, self.state.age, _RECENT_AGE)
        return is_of_low_rank or self.is_sparse()

    def _collections(self) -> dict[str, Collection]:
        ledger = self.sealing.ledger
        stated = {node: one for node, one in ledger.statements.items() if one.collection}
        if not stated or ledger.is_robust:
            return {}
        present = ledger.present()
        return {
            node: one.collection
            for node, one in stated.items()
            if one.collection and node in present and one.epoch == ledger.own.epoch
        }

    def _answer(self, site: str, proposer: str, age: int) -> Estimate | None:
        statement = self.sealing.ledger.statements.get(site)
        found = statement.estimate if statement else None
        return found if found and (found.proposer, found.asked_at_age) == (proposer, age) else None

    async def _frozen(self, proposer: str, asked_at_age: int) -> Estimate:
        state, trainers = self.state, self.credit.of_mean
        if not (trainers and state.mean.is_current(state.age)):
            return Estimate(proposer, asked_at_age, None, 0, b"")
        age = state.mean.age
        model = self.copies.add(await frozen_copy(state.swarm_model(), self.copies.scratch))
        return Estimate(proposer, asked_at_age, model, age, pack_keys(trainers))

    # --- the proposer ----------------------------------------------------------------------------

    @property
    def is_collecting(self) -> bool:
        """Whether `begin` has begun an average that `advance` has not returned yet."""
        return self._average is not None

    async def begin(self) -> bool:
        """Begin to average for a fresh proposal; False if this site's model is to be taken."""
        ledger = self.sealing.ledger
        others = (site.node for site in self.sealing.signers() if site.node != ledger.me)
        sites = [node for node in others if ledger.statements[node].leans and self._route(node)]
        if not sites or ledger.is_robust or self.sealing.situation.planned:
            return False
        if (chosen := self.to_seal()).name != MEAN:
            return False
        trainers, circumstances = self.credit.keys(), self._circumstances()
        weights = await frozen_copy(chosen.weights, self.copies.scratch)
        mass = self.masses.now.own
        self._average = Average(weights, mass, chosen.age, trainers, sites, circumstances)
        self.advanced_at = self._told_at = self.sealing.situation.now
        return True

    async def advance(self) -> Average | None:
        """Add the estimates that have arrived, and return the average once it is complete."""
        average, now = self._average, self.sealing.situation.now
        assert average is not None
        for site in list(average.lacking):
            if await self._is_done_with(site, average):
                average.lacking.remove(site)
                self.advanced_at = now
        self.advanced_at = max(self.advanced_at, self.copies.advanced_at)
        if not average.lacking or now - self.advanced_at > _SILENT_S:
            self._close()
            return average
        self._ask(average, now)
        return None

    async def _is_done_with(self, site: str, average: Average) -> bool:
        if (estimate := self._answer(site, self.sealing.ledger.me, average.age)) is None:
            return self._route(site) is None
        if estimate.model is None or is_behind(estimate.age, average.age, _RECENT_AGE):
            return True
        if (weights := self.copies.get(estimate.model)) is None:
            return self._route(site) is None
        mass = self.masses.now.of(site)
        average.mass += mass
        average.trainers |= unpack_keys(estimate.trainers)
        await drive(_moving(average.weights, weights, mass / average.mass))
        return True

    def _ask(self, average: Average, now: float) -> None:
        """Name the next sites; large estimates come one by one, so that nobody holds many."""
        sealing = self.sealing
        at_once = max(LARGE_VALUES // self.state.weights.size, 1)
        routes = tuple(filter(None, map(self._route, average.lacking[:at_once])))
        before = sealing.ledger.own.collection or Collection(average.age, (), 0)
        asked = replace(before, routes=routes)
        if self.advanced_at - self._told_at >= _TELL_EVERY_S:
            self._told_at = now
            asked = replace(asked, progress=before.progress + 1)
        if asked != sealing.ledger.own.collection:
            sealing.state(collection=asked)

    def _route(self, site: str) -> Route | None:
        """None if it takes several relays, or one that passes no estimates on."""
        if (indirect := self.peers.reachability.indirect.get(site)) is None:
            return Route(site, site)
        relay = self.sealing.ledger.statements.get(indirect.via)
        can_pass = indirect.vouch.hops == 1 and relay is not None and relay.leans is not None
        return Route(site, indirect.via) if can_pass else None

    def _circumstances(self) -> tuple[object, ...]:
        sealing = self.sealing
        return (
            sealing.ledger.own.epoch,
            sealing.phase,
            sealing.roster.company,
            sealing.seals.number,
        )

    def _may_go_on(self, average: Average) -> bool:
        sealing = self.sealing
        if average.circumstances != self._circumstances():
            return False
        return sealing.last_seal() is None if sealing.phase is Phase.ENDING else sealing.can_seal()

    def _close(self) -> None:
        self._average = None
        self.sealing.state(collection=None)


def _moving(mean: Vector, weights: Vector, share: float) -> Iterator[None]:
    """Move a mean by this share of the way to some weights; equal values stay exactly the same."""
    for at in chunks(mean.size):
        mean[at] += share * (weights[at].astype(np.float64) - mean[at])
        page_out(mean)
        page_out(weights)
        yield
