"""The initiator's side of an exchange: the request, and resolving timeouts.

    pick a partner -> snapshot -> request ~~> the peer hands over -> its reply is mixed on arrival

Every exchange that is opened is settled by its reply, closed because the request was never sent, or
resolved later by `QueryOutcome`. Reply times and refusals feed back into `partners.py`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Set
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import (
    CODECS,
    LOW_RANK,
    NEAR,
    Bytes,
    Snapshot,
    codec_of,
    round_trip_nbytes,
)
from p2pfl.core.codecs.codecs import relative_error
from p2pfl.core.events import Outcome
from p2pfl.core.exchange.masses import unpack_ratio
from p2pfl.core.exchange.mixing import Mixing, MixResult
from p2pfl.core.links.links import ExchangeChoice
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import chunks
from p2pfl.core.parameters.arrays import HOST
from p2pfl.core.parameters.parts import PART_VALUES, size_of, span, unit_of, values_of
from p2pfl.core.trust import new_digest, statement_bytes
from p2pfl.core.wire.capabilities import Capability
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
from p2pfl.gossip.exchange.calls import WAIT_MAX_S, pack_wait, unpack_wait
from p2pfl.gossip.exchange.neighbourhood import pack_degree
from p2pfl.gossip.exchange.slow_line import SlowLine
from p2pfl.gossip.ports import SLOW, Neighbours, Peers, PeerTrust
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange
from p2pfl.gossip.rules.links.budget import budget_of
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.pace import Pace
from p2pfl.gossip.rules.update.correction import unpack_pace
from p2pfl.ports import Clock, Signer
from p2pfl.runtime.requests import METERED_SILENCE_S, RpcResult
from p2pfl.runtime.throttle import Throttle
from p2pfl.runtime.work import Spawn, drive
from p2pfl.support.frozen import replaced
from p2pfl.support.registry import is_built_in

LEAVING_S = 10.0
"""For the exchanges of `Initiator.before_leaving`."""
_LAST_MODELS = 2
_BACKOFF_MAX_S = 60.0
_UNREACHABLE_BACKOFF_S, _NEVER_REPLIED_BACKOFF_S = 1.0, 60.0
_TOO_FAR_BACKOFF_S = 1.0
_TOO_OFTEN_BACKOFF_S = 2.0
"""A peer's allowance of requests is then full again. Insisting would get this node suspended."""
_MISSES_PER_CYCLE = 64
_BLOCKED, _BLOCKED_BACKOFF_S = (Reason.SUSPENDED, Reason.DENIED, Reason.PROOF), 30.0
_SLOW_MIN_S = 0.2
_PART_TRIES, _RETRY_S = 4, 0.05
_POLL_S = 0.005
_MEASURING_SHARE = 0.05
"""Of the time, for ordinary exchanges beside the budget's. Without them, a node would never find
out that a link can carry more."""
_LOSS_MAX = 0.1
"""A user's codec is warned of if it changes weights by more than this share of their norm."""
_PROMPT_ACK_BYTES = 1 << 20
"""Larger replies are acknowledged immediately, to free the responder's cache."""


class Attempt(Enum):
    """What an attempt to exchange achieved; true only if it was accepted."""

    MIXED, NOTHING, UNREACHABLE = range(3)

    def __bool__(self) -> bool:
        return self is Attempt.MIXED


@dataclass(kw_only=True)
class Initiator:
    """Starts and resolves exchanges."""

    me: str
    config: NodeConfig
    partners: Neighbours
    pace: Pace
    state: GossipState
    members: Membership
    trust: PeerTrust
    throttle: Throttle
    peers: PeerTable
    rpc: Peers
    clock: Clock
    rng: np.random.Generator
    spawn: Spawn
    _cursor: int = 0
    _measure_at: float = -math.inf
    _was_of_low_rank: bool = False  # as of the latest update; later exchanges may be small parts
    _resolving: set[int] = field(default_factory=set)
    _line: SlowLine = field(init=False)

    def __post_init__(self) -> None:
        self._line = SlowLine(self.rpc, self._heed)
        self._budget = budget_of(self.config, self.rpc.layout)
        self._updates_before = self.state.updates
        codec = CODECS.get(self.config.gossip.codec)
        functions: tuple[Callable[..., object], ...]
        functions = (codec.encode, codec.decode, codec.finite) if codec else ()
        self._is_codec_untried = not all(map(is_built_in, functions))

    def neighbours(self) -> tuple[str, ...]:
        """See `Neighbours`."""
        return self.partners.neighbours()

    def pick(self, without: Set[str] = frozenset()) -> str | None:
        """See `Neighbours`."""
        return self.partners.pick(self._line.probed | without)

    # --- the exchanges of a cycle ---------------------------------------------------------------

    async def after_cycle(self, callers: Set[str] = frozenset()) -> None:
        """Run a cycle's exchanges one after another, which leaves mixing weight for peers' own.

        A busy peer uses up one attempt. Unreachable peers have a separate, larger allowance, so
        fake members cannot stop the mixing. Each cycle has its own task, so a slow peer does not
        delay the next cycle's exchanges.

        Args:
            callers: the peers whose own exchanges carry the cycle's update.
        """
        if not (self.rpc.learner.has_data or self.state.age):
            return  # it has no model yet
        gossip, policy = self.config.gossip, self.state.link_policy
        is_auto = gossip.is_auto("exchanges_per_cycle")
        wanted = min(gossip.exchanges_per_cycle, self.partners.rule.draws or math.inf)
        has_update = self.state.updates > self._updates_before  # a run by epochs adds none
        self._updates_before = self.state.updates
        is_fetching = self.state.is_giving_way or self.state.is_downloading
        if (self.pace.often_s or self.state.directions) and (is_fetching or not self.neighbours()):
            self._on_choice(None)
        tries, misses = 2 * wanted, _MISSES_PER_CYCLE
        equal = set(callers if is_auto else ())
        pick = partial(self.pick, equal)
        while wanted and tries and misses and (peer := await self._next_partner(pick)):
            lineage = self.state.lineage
            choice = self._budgeted(peer) if has_update else None
            self._on_choice(choice)
            if has_update and self.state.directions is not None:
                self._was_of_low_rank = self.state.directions.is_wanted
            if choice:
                self.pace.line_s, outcome = 0.0, await self._exchange_as(peer, choice)
            else:
                outcome = await self.exchange(peer)
                self.pace.line_s = policy.shortest_cycle_s(peer, self._plan_bytes_per_s())
            misses -= outcome is Attempt.UNREACHABLE
            tries -= outcome is not Attempt.UNREACHABLE
            wanted -= outcome is Attempt.MIXED
            if outcome and is_auto:
                if choice or not self.pace.affords_another():
                    return
                if lineage == self.state.lineage and self._has_no_news(peer):
                    equal.add(peer)

    async def wait_for_exchanges(self) -> None:
        """Return once none of this node's exchanges is in flight, or waits for its turn."""
        opened = self.state.open_exchanges
        while opened.in_flight or self._line.is_awaited:  # noqa: ASYNC110 (the core has no events)
            await asyncio.sleep(_POLL_S)

    async def before_leaving(self) -> None:
        """Mix what the node has learnt in the directions that no basis had.

        It sends the model twice, since an exchange that crosses a peer's own has only half the
        weight. After `LEAVING_S` it stops, whether the link is too slow or the peers stay busy.

        Its estimate of the mean still leans to the own data in those directions, while its model
        now leans to the last partners. The point halfway between them is better than either.
        """
        if not self._was_of_low_rank:
            return
        mixed, until = 0.0, self.clock() + LEAVING_S
        while mixed < _LAST_MODELS and self.partners.has_one_free_by(until):
            await self.wait_for_exchanges()
            peer = await self._next_partner(self._pick_last)
            if (left_s := until - self.clock()) <= 0:
                break
            if peer and (share := await self._exchange_last(peer, min(left_s, LEAVING_S / 2))):
                mixed += share
            else:
                await asyncio.sleep(_RETRY_S)
        await drive(
            self.state.mean.approach(
                self.state.weights.writable(), min(mixed / _LAST_MODELS, 1) / 2
            )
        )

    async def _exchange_last(self, peer: str, seconds: float) -> float:
        """Exchange what the link carries in this time; return the share of the model that mixed."""
        choice = self.state.link_policy.last_choice(peer, seconds)
        self.state.times.of(peer).choice = choice  # so it measures the link as an ordinary one
        return choice.share if await self._exchange_share(peer, choice) else 0.0

    def _pick_last(self) -> str | None:
        return self.partners.pick_for_last_exchange(self._line.probed)

    def _has_no_news(self, peer: str) -> bool:
        """Whether a second exchange would be in vain; a host may have met other members since."""
        is_host = bool(self.peers.reachability.indirect) or not self.peers.has_data(peer)
        return self.state.link_policy.equalises(peer) and not is_host

    async def _next_partner(self, pick: Callable[[], str | None]) -> str | None:
        """Return a peer with which an exchange can begin now, if there is one."""
        state = self.state
        if self._is_held_back():
            return None
        if not state.link_policy.takes_turns:
            return pick() if state.can_initiate() else None
        peer = await self._line.next_partner(pick)
        is_still_fit = peer in self.partners.unsuspected() and not self._is_held_back()
        return peer if is_still_fit and state.can_initiate() else None

    def _is_held_back(self) -> bool:
        return self.throttle.defers_exchange() or bool(self.trust.revocation_wait_s)

    # --- one exchange ---------------------------------------------------------------------------

    def _budgeted(self, peer: str) -> ExchangeChoice | None:
        """Return the budget's choice for an exchange that carries an update, if it makes one.

        Low rank needs meetings with all neighbours, begun by either end. One that takes only whole
        models would be met far too rarely. A node behind a NAT is never called, so it would mix in
        its own directions alone.
        """
        budget, peers = self._budget, self.peers
        if not budget or self.throttle.plan or peers.reachability.hosts:
            return None
        if peers.lacking((peer, *self.neighbours()), Capability.LOW_RANK):
            return None
        budget.has_whole = self.state.arrays is HOST
        return self.state.link_policy.budgeted(peer, budget, self.pace)

    def _on_choice(self, choice: ExchangeChoice | None) -> None:
        """Let the cycle and the directions follow the budget's choice, or the lack of one."""
        state, budget = self.state, self._budget
        wanted = budget.ranks.get(choice.rank) if budget and choice else None
        self.pace.often_s = choice.cycle_s if choice else 0.0
        if wanted and state.directions is None:
            state.directions = Directions(wanted, self.rng, state.arrays)
        if state.directions is not None:
            state.directions.on_choice(wanted)

    async def _exchange_as(self, peer: str, choice: ExchangeChoice) -> Attempt:
        """Make the exchange that the budget chose, and now and then an ordinary one after it."""
        state, directions = self.state, self.state.directions
        if choice.codec != LOW_RANK or directions is None:
            outcome = await self._exchange_share(peer, choice)
        elif directions.is_current:
            outcome = await self._exchange_part(peer, LOW_RANK, b"")
        else:
            part = state.ranges.draw(directions.shapes.values, self.rng)
            outcome = await self._exchange_part(peer, NEAR, part)
        began = self.clock()
        is_due = began >= self._measure_at and self._may_carry_more(peer, choice)
        if outcome and is_due and state.can_initiate() and not self._is_held_back():
            self._measure_at = math.inf
            try:
                await self.exchange(peer)
            finally:
                self._measure_at = began + (self.clock() - began) / _MEASURING_SHARE
                state.times.of(peer).choice = choice  # for the status
        return outcome

    def _may_carry_more(self, peer: str, choice: ExchangeChoice) -> bool:
        policy, budget = self.state.link_policy, self._budget
        return budget is not None and policy.may_carry_more(peer, choice, budget, self.pace)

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
        elif outcome and self._was_trial(peer, choice) and not self._is_held_back():
            return await self.exchange(peer) or outcome
        return outcome

    def _was_trial(self, peer: str, choice: ExchangeChoice) -> bool:
        """Whether a part has shown that the line carries far more, which is then sent at once.

        A large model has so few cycles that it would otherwise train apart for a third of its run.
        """
        state, policy = self.state, self.state.link_policy
        share = policy.choose(peer, state.cycle_s, self._plan_bytes_per_s()).share
        is_free = self.partners.backoff_until.get(peer, 0) <= self.clock() and state.can_initiate()
        return share > 2 * choice.share and is_free and not policy.takes_turns

    async def _exchange_share(self, peer: str, choice: ExchangeChoice) -> Attempt:
        state = self.state
        size = state.weights.size
        policy = state.link_policy

        def is_needless(part: bytes) -> bool:
            norm = state.distances.update_norm
            return policy.repeats.is_needless(peer, choice, part, state.own_steps, norm)

        needs_whole = policy.needs_whole(peer)
        if policy.repeats.applies and not needs_whole and is_needless(b""):
            return Attempt.MIXED
        if needs_whole or (choice.share == 1 and size <= PART_VALUES):
            return await self._exchange_part(peer, choice.codec, b"")
        codec, share, *_ = choice if choice.cycle_s else policy.on_partial_exchange(choice)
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
            if is_needless(part):
                outcome = Attempt.MIXED
            elif not (outcome := await self._insist(peer, codec, part, tries)):
                return best or outcome
            if left <= 0 or not state.can_initiate() or self.throttle.defers_exchange():
                return outcome
            best = outcome

    async def _insist(self, peer: str, codec: str, part: bytes, tries: int) -> Attempt:
        """Exchange a part; try again while either end is busy with other exchanges."""
        outcome = Attempt.NOTHING
        for attempt in range(tries):
            if attempt:
                await asyncio.sleep(_RETRY_S * self.rng.random())
                is_put_off = self.partners.backoff_until.get(peer, 0) > self.clock() + 10 * _RETRY_S
                if is_put_off or peer not in self.partners.unsuspected():
                    break
            if self.state.can_initiate():
                outcome = await self._exchange_part(peer, codec, part)
            if outcome is not Attempt.NOTHING:
                break
        return outcome

    def _plan_bytes_per_s(self) -> float | None:
        plan = self.throttle.plan
        return None if plan is None else plan.rate_bytes_per_s

    async def _exchange_part(self, peer: str, codec: str, part: bytes) -> Attempt:
        size = size_of(self.state.weights.size, part) if part else self.state.weights.size
        if self.throttle.plan and not self.throttle.can_afford(round_trip_nbytes(codec, size)):
            return Attempt.NOTHING
        exchange = self.state.open(peer, self.clock())
        try:
            with self.pace.work:
                return await self._send(exchange, codec, part)
        except BaseException:
            self._on_interrupted(exchange)
            raise
        finally:
            self._line.on_freed()

    def _on_interrupted(self, exchange: OpenExchange) -> None:
        """After an exception, query the outcome later and back off in case the peer caused it."""
        now = self.clock()
        self.partners.backoff_until[exchange.peer] = now + _BLOCKED_BACKOFF_S
        if self.state.open_exchanges.is_open(exchange):
            self.state.unanswered(exchange, now)

    async def _send(self, exchange: OpenExchange, codec: str, part: bytes) -> Attempt:
        state, peer, throttle = self.state, exchange.peer, self.throttle
        settled: list[MixResult] = []
        if codec == LOW_RANK and state.directions is not None:
            snapshot = state.low_rank_snapshot(exchange, state.directions.take_turn(), self.clock())
        else:
            snapshot = state.part_snapshot(codec, part, self.clock())
        with snapshot:
            began = self.clock()
            if self._is_codec_untried:
                self._try_codec(snapshot)
            await drive(snapshot.work)
            state.link_policy.meter.on_encoded(codec, snapshot.encoded.size, self.clock() - began)
            request = state.build_request(exchange, snapshot, self.clock())
            if self.trust.signer is not None:
                request = await self._sign(self.trust.signer, request, snapshot)

            def room(nbytes: int) -> Bytes:
                reused = state.snapshots.take_over(snapshot, nbytes)
                return state.snapshots.buffers.take(nbytes) if reused is None else reused

            def begin(packet: Packet) -> Mixing | None:
                if (
                    not isinstance(packet.body, Flow)
                    or state.filter.needs_whole
                    or codec in (NEAR, LOW_RANK)
                ):
                    return None  # settled once the whole reply is there
                mixed, mixing = self._begin_settling(exchange, packet.body, packet)
                settled.append(mixed)
                return mixing

            nbytes = exchange.nbytes
            throttle.reserve(nbytes)
            result = await self._call(peer, request, room, begin)
            reply = result.body
            is_refused = isinstance(reply, Busy | Refused)
            if throttle.is_bounded and (is_refused or result.failure is Outcome.UNREACHABLE):
                jitter = float(self.rng.random()) if isinstance(reply, Busy) else 0.0
                throttle.refund(nbytes, jitter)
            if reply is None:
                return self._on_no_reply(exchange, request, result, has_begun=bool(settled))
            self._heed(peer, reply)
            if settled:
                self._record(exchange, settled[0], request, result)
            else:
                await self._settle(exchange, request, result)
            return Attempt.NOTHING if is_refused or isinstance(reply, Cancelled) else Attempt.MIXED

    def _try_codec(self, snapshot: Snapshot) -> None:
        """Compare a new snapshot's first chunk with the weights, and warn of a large loss."""
        encoded, x = snapshot.encoded, self.state.weights.read()
        at = slice(0, min(encoded.size, codec_of(encoded.codec).chunk))
        values = (values_of(x, encoded.part) if encoded.part else x)[at].copy()
        next(snapshot.work, None)
        lost = relative_error(encoded, values)
        self._is_codec_untried = not values.any()
        if lost > _LOSS_MAX:
            self.rpc.recorder.warn(
                "codec",
                f"your codec '{encoded.codec}' changes the weights by {lost:.0%} of their norm, "
                "which can ruin training, since it gets whole weights and not updates; to send "
                "fewer values, set gossip.part with a built-in codec",
            )

    async def _call(
        self,
        peer: str,
        request: Exchange,
        room: Callable[[int], Bytes],
        begin: Callable[[Packet], Mixing | None],
    ) -> RpcResult:
        """Send a request and measure the link; the result's time omits the wait at the peer."""
        wait_s = self._wait_s(peer)
        transfer_s = self.throttle.transfer_s(request.payload.data.nbytes)
        timeout_s = self.rpc.timeout_s(peer, request) + transfer_s + wait_s
        extensions = pack_degree(len(self.partners.neighbours())) | pack_wait(wait_s)
        policy, began = self.state.link_policy, self.clock()
        result = await self.rpc.call(peer, request, timeout_s, room, begin, extensions)
        waited_s = min(unpack_wait(result.packet), wait_s) if result.packet else wait_s
        if waited_s < result.seconds:
            result.seconds -= waited_s
        flow, choice = payload_of(result.body), self.state.times.of(peer).choice
        if flow is not None and choice and choice.cycle_s:
            nbytes = request.payload.nbytes + flow.nbytes
            policy.on_budgeted(peer, nbytes, result.seconds, result.stalled_s)
        elif flow is not None:
            policy.on_payload(peer, request.payload, result.seconds, result.stalled_s)
        elif result.failure is Outcome.TIMEOUT:
            self.state.times.before_timeout(peer, began, self.clock())
            policy.on_timeout(peer, request.payload, result.seconds, result.stalled_s)
        elif result.body is not None:
            policy.on_refusal(peer, request.payload, result.seconds, result.stalled_s)
        return result

    def _wait_s(self, peer: str) -> float:
        """A request may wait for the peer's steps until the next one is due (`calls.py`)."""
        hands_over = self.peers.supports(peer, Capability.HANDS_OVER)
        return min(self.state.cycle_s, WAIT_MAX_S) if hands_over else 0.0

    def _heed(self, peer: str, reply: Body) -> None:
        """Learn from a reply when to call this peer again, and with what."""
        if isinstance(reply, Busy):
            is_saving = peer in self.peers.metered and peer in self.peers.reachability.hosts
            longest_s = METERED_SILENCE_S if is_saving else _BACKOFF_MAX_S
            self.partners.backoff_until[peer] = self.clock() + min(reply.retry_after_s, longest_s)
        elif isinstance(reply, Refused) and reply.reason in _BLOCKED:
            self.partners.backoff_until[peer] = self.clock() + _BLOCKED_BACKOFF_S
        elif isinstance(reply, Refused) and reply.reason is Reason.RATE:
            self.partners.backoff_until[peer] = self.clock() + _TOO_OFTEN_BACKOFF_S
        elif isinstance(reply, Refused) and reply.reason is Reason.PARTIAL:
            self.state.link_policy.on_part_refused(peer)
        elif isinstance(reply, Refused) and reply.reason is Reason.DISTANCE:
            self._on_too_far(peer)
        elif not isinstance(reply, Refused) and self._was_only_behind(peer):
            self.state.link_policy.on_whole_accepted(peer)

    def _on_too_far(self, peer: str) -> None:
        """With too few peers to prove our model wrong, insisting would get this node suspended."""
        is_split = self.state.distances.keeps_refusing(peer) and self.partners.are_few()
        if is_split or len(self.members.verified()) <= self.config.robust.rescue_after:
            self.partners.backoff_until[peer] = self.clock() + _TOO_FAR_BACKOFF_S

    def _was_only_behind(self, peer: str) -> bool:
        """Whether a peer asks for whole models only to catch up; see `uploads.py`."""
        return peer in self.peers.reachability.hosts or not self.peers.has_data(peer)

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
            may_be_there = answered_once or result.is_untried
            backoff_s = _UNREACHABLE_BACKOFF_S if may_be_there else _NEVER_REPLIED_BACKOFF_S
            self.partners.backoff_until[peer] = self.clock() + backoff_s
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
            since = self.clock() - max(SLOW * median_s, _SLOW_MIN_S)
            for exchange in list(opened.in_flight):
                if exchange.started + self._wait_s(exchange.peer) < since:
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
        is_unwanted = self.trust.is_blocked(exchange.peer) or self.rpc.shuns(exchange.peer)
        if isinstance(reply, CatchUp) and is_unwanted:
            reply = Cancelled(exchange.seq)
        assert result.packet is not None
        mixed, mixing = self._begin_settling(exchange, reply, result.packet)
        await drive(mixing)
        self._record(exchange, mixed, request, result)

    def _begin_settling(
        self, exchange: OpenExchange, reply: Reply, packet: Packet
    ) -> tuple[MixResult, Mixing | None]:
        if isinstance(reply, Flow):
            ratio = unpack_ratio(packet.extensions) if self.partners.masses.capabilities else 1.0
            reply = replaced(reply, mass_ratio=ratio)
        return self.state.settle(exchange, reply, unpack_pace(packet.extensions))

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
