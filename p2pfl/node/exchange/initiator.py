"""The initiator's side of an exchange: peer selection, the request, and resolving timeouts.

    pick a neighbour -> snapshot -> request ~~> its reply is mixed while it arrives

Every exchange that is opened is settled by its reply, closed because the request was never sent, or
resolved later by `QueryOutcome`. Reply times and refusals feed back into peer selection.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import (
    NEAR,
    Bytes,
    Snapshot,
    round_trip_nbytes,
)
from p2pfl.core.events import Outcome
from p2pfl.core.exchange import GossipState
from p2pfl.core.exchange.mixing import Mixing, MixResult
from p2pfl.core.exchange.reply_cache import OpenExchange
from p2pfl.core.links.links import Choice
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import chunks
from p2pfl.core.parameters.parts import PART_VALUES, size_of, span, unit_of
from p2pfl.core.topology import Rule
from p2pfl.core.trust import new_digest, statement_bytes
from p2pfl.core.update.correction import unpack_pace
from p2pfl.core.wire.messages import (
    Body,
    Busy,
    Cancelled,
    CatchUp,
    Exchange,
    Flow,
    Packet,
    Probe,
    QueryOutcome,
    Reason,
    Refused,
    Reply,
    SignedDigest,
    payload_of,
)
from p2pfl.node.exchange.moments import MomentSwaps
from p2pfl.node.exchange.neighbourhood import pack_degree
from p2pfl.node.exchange.slow_line import SlowLine
from p2pfl.node.peers.one_way import METERED_SILENCE_S
from p2pfl.node.peers.rpc import Rpc, RpcResult
from p2pfl.node.peers.trust import Trust
from p2pfl.node.recorder import Recorder
from p2pfl.node.throttle import Throttle
from p2pfl.node.work import Spawn, drive
from p2pfl.ports import Clock, Signer

log = logging.getLogger(__name__)

_BACKOFF_MAX_S = 60.0
_UNREACHABLE_BACKOFF_S, _NEVER_REPLIED_BACKOFF_S = 1.0, 60.0
_TOO_FAR_BACKOFF_S = 1.0
_MISSES_PER_CYCLE = 64
_SLOW, _PICKS = 4.0, 8
"""A peer more than `_SLOW` times slower than the median is picked proportionally less often, and
its exchanges release their slot and weight. Otherwise a few deliberately slow peers could hold all
slots, as they try in the scenario `adversary-slow-drip`."""
_BLOCKED, _BLOCKED_BACKOFF_S = (Reason.SUSPENDED, Reason.DENIED, Reason.PROOF), 30.0
_SLOW_MIN_S = 0.2
_PART_TRIES, _RETRY_S = 4, 0.05
_PROMPT_ACK_BYTES = 1 << 20
"""Larger replies are acknowledged immediately, to free the responder's cache."""


class Attempt(Enum):
    """What an attempt to exchange achieved; true only if it was accepted."""

    MIXED, NOTHING, UNREACHABLE = range(3)

    def __bool__(self) -> bool:
        return self is Attempt.MIXED


@dataclass(kw_only=True)
class Initiator:
    """Starts and resolves exchanges with the neighbours that the topology `rule` selects."""

    me: str
    config: NodeConfig
    rule: Rule
    state: GossipState
    members: Membership
    trust: Trust
    throttle: Throttle
    peers: PeerTable
    rpc: Rpc
    swaps: MomentSwaps
    recorder: Recorder
    clock: Clock
    rng: np.random.Generator
    spawn: Spawn
    _cursor: int = 0
    _backoff_until: dict[str, float] = field(default_factory=dict)
    _resolving: set[int] = field(default_factory=set)
    _shared_names: set[str] = field(default_factory=set)
    _neighbours_version: int = -1
    _neighbours: tuple[str, ...] = ()
    _free_version: int = -1
    _free: tuple[str, ...] = ()
    _line: SlowLine = field(init=False)

    def __post_init__(self) -> None:
        self._line = SlowLine(self.rpc)

    @property
    def can_mix_midway(self) -> bool:
        """See `GossipState.can_mix_midway`; `random-1` leaves no second exchange."""
        return self.rule.draws != 1 and self.state.can_mix_midway and bool(self.neighbours())

    async def after_cycle(self, *, is_half: bool = False) -> None:
        """Run a cycle's exchanges sequentially, which leaves mixing weight for incoming
        requests.

        A busy peer uses up one attempt. Unreachable peers have a separate, larger allowance, so
        fake members cannot stop the mixing. `random-S` limits the exchanges to S. Each cycle has
        its own task, so a slow peer does not delay the next cycle's exchanges.

        Args:
            is_half: only half a cycle is over, and one exchange follows.
        """
        if not (self.rpc.learner.has_data or self.state.age):
            return  # it has no model yet
        wanted = 1 if is_half else self.state.link_policy.exchanges_per_cycle()
        if (draws := self.rule.draws) is not None:
            wanted = min(wanted, draws)
        tries, misses = 2 * wanted, _MISSES_PER_CYCLE
        while wanted and tries and misses and (peer := await self._next_partner()):
            outcome = await self.exchange(peer)
            misses -= outcome is Attempt.UNREACHABLE
            tries -= outcome is not Attempt.UNREACHABLE
            wanted -= outcome is Attempt.MIXED

    async def _next_partner(self) -> str | None:
        """Return a peer with which an exchange can begin now, if there is one."""
        state = self.state
        if self._is_held_back():
            return None
        if not state.link_policy.takes_turns:
            return self.pick() if state.can_initiate() else None
        peer = await self._line.next_partner(self.pick)
        is_still_fit = peer in self._unsuspected() and not self._is_held_back()
        return peer if is_still_fit and state.can_initiate() else None

    def _is_held_back(self) -> bool:
        return self.throttle.defers_exchange() or bool(self.trust.revocation_wait_s)

    async def _insist(self, peer: str, codec: str, part: bytes, tries: int) -> Attempt:
        """Exchange a part; try again while either end is busy with other exchanges."""
        outcome = Attempt.NOTHING
        for attempt in range(tries):
            if attempt:
                await asyncio.sleep(_RETRY_S * self.rng.random())
                is_put_off = self._backoff_until.get(peer, 0) > self.clock() + 10 * _RETRY_S
                if is_put_off or peer not in self._unsuspected():
                    break
            if self.state.can_initiate():
                outcome = await self._exchange_part(peer, codec, part)
            if outcome is not Attempt.NOTHING:
                break
        return outcome

    # --- peer selection --------------------------------------------------------------------------

    def neighbours(self) -> tuple[str, ...]:
        """Return the neighbours among verified members; suspects stay, to avoid rewiring."""
        if self._neighbours_version != self.members.version:
            self._neighbours_version = self.members.version
            verified = self.members.verified()
            if self.rule.links:
                self._neighbours = self._by_edge_list(verified)
            else:
                self._neighbours = self.rule.neighbours(self.me, verified)
        return self._neighbours

    def is_linked(self, peer: str) -> bool:
        """Whether the topology lets this node take a peer's model to catch up."""
        return self.config.repair_topology or not self.rule.links or peer in self.neighbours()

    def _by_edge_list(self, members: Sequence[str]) -> tuple[str, ...]:
        names = self.members.names() | {self.me: self.config.name}
        self._warn_of_shared_names(names)
        listed = self.rule.listed_neighbours(self.me, members, names)
        if not self.config.repair_topology:
            return listed
        repaired = self.rule.neighbours(self.me, members, names)
        if new := set(repaired).difference(listed, self._neighbours):
            log.warning(
                "topology: linked to %s beyond the list, since a member is absent or unlisted; "
                "repair_topology = false keeps to the list",
                ", ".join(sorted(repr(names[peer]) for peer in new)),
            )
        return repaired

    def _warn_of_shared_names(self, names: dict[str, str]) -> None:
        """Warn once for each name in the topology that several nodes use."""
        places, called = {end for link in self.rule.links for end in link}, Counter(names.values())
        for name in sorted(places - self._shared_names):
            if called[name] > 1:
                self._shared_names.add(name)
                detail = f"{called[name]} nodes are called '{name}' and share its links"
                self.recorder.fault("name", detail)

    def pick(self) -> str | None:
        """Pick a random neighbour that is not suspected, backed off or busy, if there is one."""
        now, rng = self.clock(), self.rng
        for peer in [peer for peer, until in self._backoff_until.items() if until <= now]:
            del self._backoff_until[peer]
        free = self._unsuspected()
        avoided = self._backoff_until.keys() | self.state.open_exchanges.busy_peers()
        avoided |= self._line.probed
        if self.throttle.plan is None:
            avoided |= self.peers.metered.keys() - self.peers.reachability.hosts.keys()
        avoided |= self.peers.reachability.cannot_be_called()
        if avoided:
            free = tuple([peer for peer in free if peer not in avoided])
        if self.trust.reputation:
            free = tuple([peer for peer in free if self._is_trusted(peer, now)])
        for _ in range(_PICKS if free else 0):
            peer = free[int(rng.integers(len(free)))]
            slowness = self.state.times.slowness(peer)
            if slowness <= _SLOW or float(rng.random()) < _SLOW / slowness:
                return peer
        return None

    def sample_neighbours(self, count: int) -> list[str]:
        """Return up to `count` random unsuspected neighbours, including busy ones."""
        peers = [peer for peer in self._unsuspected() if not self.trust.is_banned(peer)]
        peers = [peer for peer in peers if peer not in self.peers.reachability.outbound_only]
        return [peers[at] for at in self.rng.permutation(len(peers))[:count]]

    def _is_trusted(self, peer: str, now: float) -> bool:
        """Accept a peer with a probability that halves per fault point; never if suspended."""
        reputation = self.trust.reputation
        if reputation.is_suspended(peer, now):
            return False
        points = reputation.points(peer, now)
        return points == 0 or float(self.rng.random()) < 0.5**points

    def _unsuspected(self) -> tuple[str, ...]:
        """Return the neighbours that are not suspected, cached per membership version."""
        if self._free_version != self.members.version:
            self._free_version = self.members.version
            suspects = set(self.members.verified()).difference(self.members.alive())
            self._free = tuple([peer for peer in self.neighbours() if peer not in suspects])
        return self.rpc.mixing(self._free)

    # --- one exchange ---------------------------------------------------------------------------

    async def exchange(self, peer: str) -> Attempt:
        """Exchange with `peer`, a large model part after part; requires `can_initiate`."""
        state = self.state
        policy = state.link_policy
        choice = policy.commit(peer, state.cycle_s, self._plan_bytes_per_s())
        own_steps = state.own_steps
        if not policy.needs_whole(peer) and (
            sample := policy.repeats.sample(choice, own_steps, self.rng)
        ):
            outcome = await self._exchange_part(peer, choice.codec, sample)
            if not outcome or policy.repeats.is_equal(sample, state.distances.update_norm):
                return outcome
            if not state.can_initiate():
                return outcome
        outcome = await self._exchange_share(peer, choice)
        if outcome and choice.share == 1:
            policy.repeats.on_told(own_steps)
        return outcome

    async def _exchange_share(self, peer: str, choice: Choice) -> Attempt:
        state = self.state
        size = state.x.size
        policy = state.link_policy
        if policy.needs_whole(peer) or (choice.share == 1 and size <= PART_VALUES):
            return await self._exchange_part(peer, choice.codec, b"")
        codec, share, _ = policy.on_partial_exchange(choice)
        left, best = share * size, Attempt.NOTHING
        while True:
            values = min(left, PART_VALUES)
            if codec == NEAR:
                part, left = state.ranges.draw(values, self.rng), left - values
            else:
                first = self._cursor
                part, self._cursor = span(
                    size, first, values + unit_of(size) * (values < PART_VALUES)
                )
                left -= size_of(size, part)
            tries = _PART_TRIES if share * size > PART_VALUES else 1
            if not (outcome := await self._insist(peer, codec, part, tries)):
                return best or outcome
            if left <= 0 or not state.can_initiate() or self.throttle.defers_exchange():
                return outcome
            best = outcome

    def _plan_bytes_per_s(self) -> float | None:
        plan = self.throttle.plan
        return None if plan is None else plan.rate_bytes_per_s

    async def _exchange_part(self, peer: str, codec: str, part: bytes) -> Attempt:
        repeats = self.state.link_policy.repeats
        if self.state.averaged.covers(peer, part) and not repeats.has_told(self.state.own_steps):
            return Attempt.MIXED  # the peer tells its own news itself
        size = size_of(self.state.x.size, part) if part else self.state.x.size
        if self.throttle.plan and not self.throttle.can_afford(round_trip_nbytes(codec, size)):
            return Attempt.NOTHING
        exchange = self.state.open(peer, self.clock())
        try:
            return await self._send(exchange, codec, part)
        except BaseException:
            self._on_interrupted(exchange)
            raise
        finally:
            self._line.on_freed()

    def _on_interrupted(self, exchange: OpenExchange) -> None:
        """After an exception, query the outcome later and back off in case the peer caused it."""
        now = self.clock()
        self._backoff_until[exchange.peer] = now + _BLOCKED_BACKOFF_S
        if self.state.open_exchanges.is_open(exchange):
            self.state.unanswered(exchange, now)

    async def _send(self, exchange: OpenExchange, codec: str, part: bytes) -> Attempt:
        state, peer, throttle = self.state, exchange.peer, self.throttle
        settled: list[MixResult] = []
        with state.part_snapshot(codec, part, self.clock()) as snapshot:
            began = self.clock()
            await drive(snapshot.work)
            state.link_policy.meter.on_encoded(codec, snapshot.encoded.size, self.clock() - began)
            request = state.build_request(exchange, snapshot, self.clock())
            if self.trust.signer is not None:
                request = await self._sign(self.trust.signer, request, snapshot)

            def room(nbytes: int) -> Bytes:
                reused = state.snapshots.take_over(snapshot, nbytes)
                return state.snapshots.buffers.take(nbytes) if reused is None else reused

            def begin(packet: Packet) -> Mixing | None:
                if not isinstance(packet.body, Flow) or state.filter.needs_whole or codec == NEAR:
                    return None  # settled once the whole reply is there
                mixed, mixing = state.settle(exchange, packet.body, unpack_pace(packet.extensions))
                settled.append(mixed)
                return mixing

            nbytes = exchange.nbytes
            throttle.reserve(nbytes)
            timeout_s = self.rpc.timeout_s(peer, request) + throttle.transfer_s(nbytes)
            degree = pack_degree(len(self.neighbours()))
            result = await self.rpc.call(peer, request, timeout_s, room, begin, degree)
            reply = result.body
            is_refused = isinstance(reply, Busy | Refused)
            self._measure_link(peer, request, result)
            if throttle.is_bounded and (is_refused or result.failure is Outcome.UNREACHABLE):
                jitter = float(self.rng.random()) if isinstance(reply, Busy) else 0.0
                throttle.refund(nbytes, jitter)
            if reply is None:
                return self._on_no_reply(exchange, request, result, has_begun=bool(settled))
            if isinstance(reply, Busy):
                is_saving = peer in self.peers.metered and peer in self.peers.reachability.hosts
                longest_s = METERED_SILENCE_S if is_saving else _BACKOFF_MAX_S
                self._backoff_until[peer] = self.clock() + min(reply.retry_after_s, longest_s)
            elif isinstance(reply, Refused) and reply.reason in _BLOCKED:
                self._backoff_until[peer] = self.clock() + _BLOCKED_BACKOFF_S
            elif isinstance(reply, Refused) and reply.reason is Reason.PARTIAL:
                state.link_policy.on_part_refused(peer)
            elif isinstance(reply, Refused) and reply.reason is Reason.DISTANCE:
                self._on_too_far(peer)
            elif not is_refused and self._was_only_behind(peer):
                state.link_policy.on_whole_accepted(peer)
            if settled:
                self._record(exchange, settled[0], request, result)
            else:
                await self._settle(exchange, request, result)
            if isinstance(reply, Flow):
                self.swaps.after_exchange(peer, request.payload)
            return Attempt.NOTHING if is_refused or isinstance(reply, Cancelled) else Attempt.MIXED

    def _on_too_far(self, peer: str) -> None:
        """With too few peers to prove our model wrong, insisting would get this node suspended."""
        if len(self.members.verified()) <= self.config.robust.rescue_after:
            self._backoff_until[peer] = self.clock() + _TOO_FAR_BACKOFF_S

    def _was_only_behind(self, peer: str) -> bool:
        """Whether a peer asks for whole models only to catch up; see `uploads.py`."""
        return peer in self.peers.reachability.hosts or not self.peers.has_data(peer)

    def _measure_link(self, peer: str, request: Exchange, result: RpcResult) -> None:
        policy = self.state.link_policy
        if payload_of(result.body) is not None:
            policy.on_payload(peer, request.payload, result.seconds)
        elif result.failure is Outcome.TIMEOUT:
            policy.on_timeout(peer, request.payload, result.seconds)
        elif result.body is not None:
            policy.on_refusal(peer, request.payload, result.seconds)

    def _on_no_reply(
        self, exchange: OpenExchange, request: Exchange, result: RpcResult, *, has_begun: bool
    ) -> Attempt:
        state, peer = self.state, exchange.peer
        assert result.failure is not None
        self._record(exchange, MixResult(result.failure), request, result)
        times = state.times.of(peer)
        if result.failure is Outcome.UNREACHABLE and not has_begun:
            state.open_exchanges.close(exchange)
            answered_once = times.whole.mean_s > 0 or times.small.mean_s > 0
            backoff_s = _UNREACHABLE_BACKOFF_S if answered_once else _NEVER_REPLIED_BACKOFF_S
            self._backoff_until[peer] = self.clock() + backoff_s
            return Attempt.UNREACHABLE
        times.whole.on_timeout()
        state.unanswered(exchange, self.clock())
        return Attempt.NOTHING

    async def _sign(self, signer: Signer, request: Exchange, snapshot: Snapshot) -> Exchange:
        """Add the snapshot's digest and our signature to a request."""
        if not snapshot.digest:
            await drive(_compute_digest(snapshot))
        incarnation = self.rpc.incarnation
        unsigned = SignedDigest(
            self.me, incarnation, request.seq, request.age, snapshot.digest, b""
        )
        proof = signer.sign(statement_bytes(self.config.swarm, unsigned))
        return replace(request, digest=snapshot.digest, proof=proof)

    def detach_slow_exchanges(self) -> None:
        """Release the slots and weights of exchanges that take much longer than the median."""
        opened = self.state.open_exchanges
        if opened.in_flight and (median_s := self.state.times.median_s()) > 0:
            since = self.clock() - max(_SLOW * median_s, _SLOW_MIN_S)
            for exchange in [one for one in opened.in_flight if one.started < since]:
                opened.detach(exchange)
                self._line.on_freed()

    # --- resolution ------------------------------------------------------------------------------

    async def resolve(self, exchange: OpenExchange) -> None:
        """Query the outcome of an exchange that timed out."""
        if exchange.seq in self._resolving:
            return
        self._resolving.add(exchange.seq)
        try:
            await self._resolve(exchange)
        except BaseException:
            self._on_interrupted(exchange)
            raise
        finally:
            self._resolving.discard(exchange.seq)

    async def _resolve(self, exchange: OpenExchange) -> None:
        request, peer = QueryOutcome(exchange.seq), exchange.peer
        nbytes = exchange.nbytes  # the reply may be the lost flow
        timeout_s = self.rpc.timeout_s(peer, request, nbytes) + self.throttle.transfer_s(nbytes)
        result = await self.rpc.call(peer, request, timeout_s)
        if payload_of(result.body) is not None:
            # lets the timeout adapt to a link that has become slow
            self.state.times.of(peer).whole.on_reply(result.seconds)
        if result.packet is None or isinstance(result.body, Busy):
            self.state.unanswered(exchange, self.clock())
        else:
            await self._settle(exchange, request, result)

    async def _settle(self, exchange: OpenExchange, request: Body, result: RpcResult) -> None:
        reply = result.body
        if result.failure is Outcome.MISFIT or not isinstance(reply, Reply):
            self.state.unanswered(exchange, self.clock())
            return
        if isinstance(reply, CatchUp) and self.trust.is_blocked(exchange.peer):
            reply = Cancelled(exchange.seq)
        peers_pace = unpack_pace(result.packet.extensions) if result.packet else 0.0
        mixed, mixing = self.state.settle(exchange, reply, peers_pace)
        await drive(mixing)
        self._record(exchange, mixed, request, result)

    def _record(
        self, exchange: OpenExchange, mixed: MixResult, request: Body, result: RpcResult
    ) -> None:
        peer, reply = exchange.peer, result.body
        if mixed.norm is not None and mixed.weight > 0:
            distance = math.inf if mixed.norm.is_cut else mixed.norm.norm / mixed.weight
            self.state.link_policy.repeats.on_result(exchange.part, distance)
        self.rpc.exchanged(
            peer, "initiator", mixed, received=reply, sent=request, seconds=result.seconds
        )
        payload = payload_of(reply)
        if payload is not None and payload.data.nbytes > _PROMPT_ACK_BYTES:
            self.spawn(self._acknowledge(peer), name=f"ack {peer[:8]}")

    async def _acknowledge(self, peer: str) -> None:
        if peer not in self.state.open_exchanges.busy_peers():  # or that request does it
            await self.rpc.call(peer, Probe())


def _compute_digest(snapshot: Snapshot) -> Iterator[None]:
    digest, encoded = new_digest(), snapshot.encoded
    for at in chunks(encoded.size):
        digest.update(encoded.chunk(at).data)
        yield
    snapshot.digest = digest.digest()
