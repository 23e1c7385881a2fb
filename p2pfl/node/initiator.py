"""Exchanges that this node begins, and what became of those that were not answered.

    pick a neighbour -> snapshot -> request ~~> its reply is mixed while it arrives

Rule of the file: an exchange that was opened ends: settled by its answer, closed because it never
left, or left to QueryOutcome; whatever is told about a peer by how it answers is kept for next
time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import Enum

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import CODECS, Bytes, Snapshot
from p2pfl.core.exchange import GossipState
from p2pfl.core.membership import Membership
from p2pfl.core.messages import (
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
from p2pfl.core.mixing import Mixing, MixResult
from p2pfl.core.parameters import chunks
from p2pfl.core.reply_cache import OpenExchange
from p2pfl.core.topology import Rule
from p2pfl.core.trust import new_digest, statement_bytes
from p2pfl.node.recorder import Recorder
from p2pfl.node.rpc import Rpc, RpcResult
from p2pfl.node.throttle import Throttle
from p2pfl.node.trust import Trust
from p2pfl.node.work import Spawn, drive, leased
from p2pfl.ports import Clock

_REST_MAX_S = 60.0
_GONE_REST_S, _NEVER_THERE_REST_S = 1.0, 60.0
_MISSES_PER_CYCLE = 64
_SLOW, _PICKS = 4.0, 8
"""Who takes more than so many times as long as the median peer is asked as much more rarely, and
holds no slot and no share of ours while it does: a few that dawdle on purpose would hold all of
them (4 of 20 drip: accuracy 0.49 without)."""
_UNWANTED, _UNWANTED_REST_S = (Reason.SUSPENDED, Reason.DENIED, Reason.PROOF), 30.0
_SLOW_LEAST_S = 0.2
_PROMPT_ACK_BYTES = 1 << 20
"""Answers beyond this are acknowledged at once, so that the responder need not keep them."""


class _Outcome(Enum):
    MIXED, NOTHING, UNREACHABLE = range(3)


@dataclass(kw_only=True)
class Initiator:
    """Begins exchanges, and asks for what became of them; `rule` says with whom."""

    me: str
    config: NodeConfig
    rule: Rule
    state: GossipState
    members: Membership
    trust: Trust
    throttle: Throttle
    rpc: Rpc
    recorder: Recorder
    clock: Clock
    rng: np.random.Generator
    spawn: Spawn
    _resting: dict[str, float] = field(default_factory=dict)
    _resolving: set[int] = field(default_factory=set)
    _shared_names: set[str] = field(default_factory=set)
    _neighbours_version: int = -1
    _neighbours: tuple[str, ...] = ()
    _free_version: int = -1
    _free: tuple[str, ...] = ()

    async def after_cycle(self) -> None:
        """One exchange after the other, so that we can answer others meanwhile.

        Who is busy costs a try; who is not there costs next to nothing, so that made-up members do
        not stop the mixing. With `random-S` at most S neighbours are asked. A chain that waits for
        a slow or dead peer does not hold up the next cycle's.
        """
        wanted = self.config.gossip.exchanges_per_cycle
        if self.rule.draws is not None:
            wanted = min(wanted, self.rule.draws)
        tries, misses = 2 * wanted, _MISSES_PER_CYCLE
        while wanted and tries and misses and self.state.can_initiate():
            if self.throttle.defers_exchange() or self.trust.revocation_wait_s:
                return
            chosen = self.pick(1)
            if not chosen:
                return
            outcome = await self._exchange(chosen[0])
            misses -= outcome is _Outcome.UNREACHABLE
            tries -= outcome is not _Outcome.UNREACHABLE
            wanted -= outcome is _Outcome.MIXED

    # --- with whom ------------------------------------------------------------------------------

    def neighbours(self) -> tuple[str, ...]:
        """Whom the rule makes us talk to, of those who spoke to us; a suspect stays one, or all
        would be rewired."""
        if self._neighbours_version != self.members.version:
            self._neighbours_version = self.members.version
            met, names = self.members.verified(), None
            if self.rule.links:
                names = self.members.names() | {self.me: self.config.name}
                self._tell_of_shared(names)
            self._neighbours = self.rule.neighbours(self.me, met, names or {})
        return self._neighbours

    def _tell_of_shared(self, names: dict[str, str]) -> None:
        """Say so once where several nodes have one name in the topology."""
        places, called = {end for link in self.rule.links for end in link}, Counter(names.values())
        for name in sorted(places - self._shared_names):
            if called[name] > 1:
                self._shared_names.add(name)
                detail = f"{called[name]} nodes are called '{name}' and share its links"
                self.recorder.fault("name", detail)

    def pick(self, count: int) -> list[str]:
        """Up to `count` neighbours by chance, none that is suspected, resting or owes answers."""
        now, rng = self.clock(), self.rng
        for peer in [peer for peer, until in self._resting.items() if until <= now]:
            del self._resting[peer]
        free = self._unsuspected()
        avoided = self._resting.keys() | self.state.open_exchanges.owing()
        if avoided:
            free = tuple([peer for peer in free if peer not in avoided])
        if self.trust.reputation:
            free = tuple([peer for peer in free if self._is_trusted(peer, now)])
        if count == 1 and free:
            for _ in range(_PICKS):
                chosen_one = free[int(rng.integers(len(free)))]
                slowness = self.state.times.slowness(chosen_one)
                if slowness <= _SLOW or float(rng.random()) < _SLOW / slowness:
                    return [chosen_one]
            return []
        chosen = rng.choice(len(free), min(count, len(free)), replace=False)
        return [free[i] for i in chosen]

    def _is_trusted(self, peer: str, now: float) -> bool:
        """Whoever has faults is asked more rarely, by half with every point; or not at all."""
        reputation = self.trust.reputation
        if reputation.is_suspended(peer, now):
            return False
        points = reputation.points(peer, now)
        return points == 0 or float(self.rng.random()) < 0.5**points

    def _unsuspected(self) -> tuple[str, ...]:
        """Neighbours that nobody suspects; kept until beliefs change."""
        if self._free_version != self.members.version:
            self._free_version = self.members.version
            suspects = set(self.members.verified()).difference(self.members.alive())
            self._free = tuple([peer for peer in self.neighbours() if peer not in suspects])
        return self._free

    # --- one exchange ---------------------------------------------------------------------------

    async def exchange(self, peer: str) -> bool:
        """One exchange from its question to its end; False if it came to nothing.

        The caller has checked that our shares allow one (`GossipState.can_initiate`).
        """
        return await self._exchange(peer) is _Outcome.MIXED

    async def _exchange(self, peer: str) -> _Outcome:
        exchange = self.state.open(peer, self.clock())
        with self._ending(exchange):
            return await self._asked(exchange)

    @contextmanager
    def _ending(self, exchange: OpenExchange) -> Iterator[None]:
        """Whatever surprises us inside, an exchange that was opened ends: QueryOutcome will tell
        how.

        Its peer rests meanwhile: what surprised us once may do so again.
        """
        is_surprised = True
        try:
            yield
            is_surprised = False
        finally:
            if is_surprised:
                now = self.clock()
                self._resting[exchange.peer] = now + _UNWANTED_REST_S
                if self.state.open_exchanges.is_open(exchange):
                    self.state.unanswered(exchange, now)

    async def _asked(self, exchange: OpenExchange) -> _Outcome:
        state, peer, throttle = self.state, exchange.peer, self.throttle
        settled: list[MixResult] = []
        async with leased(state, self.config.gossip.codec, self.clock) as snapshot:
            ask = await self._signed(state.ask(exchange, snapshot, self.clock()), snapshot)

            def room(nbytes: int) -> Bytes:
                reused = state.snapshots.take_over(snapshot, nbytes)
                return state.snapshots.buffers.take(nbytes) if reused is None else reused

            def begin(reply: Packet) -> Mixing | None:
                if not isinstance(reply.body, Flow) or state.robust is not None:
                    return None  # how large it is must be known before any of it flows
                mixed, mixing = state.settle(exchange, reply.body)
                settled.append(mixed)
                return mixing

            nbytes = ask.payload.nbytes
            throttle.reserve(nbytes)
            patience_s = self.rpc.timeout_s(peer, ask) + throttle.transfer_s(nbytes)
            reached = await self.rpc.call(peer, ask, patience_s, room, begin)
            answer = reached.body
            is_refused = isinstance(answer, Busy | Refused)
            if throttle.is_bounded and (is_refused or reached.outcome == "unreachable"):
                chance = float(self.rng.random()) if isinstance(answer, Busy) else 0.0
                throttle.refund(nbytes, chance)
            if answer is None:
                return self._not_answered(exchange, ask, reached, has_begun=bool(settled))
            if isinstance(answer, Busy):
                self._resting[peer] = self.clock() + min(answer.retry_after_s, _REST_MAX_S)
            elif isinstance(answer, Refused) and answer.reason in _UNWANTED:
                self._resting[peer] = self.clock() + _UNWANTED_REST_S
            if payload_of(answer) is not None:
                state.times.of(peer).whole.on_reply(reached.seconds)
            if settled:
                self._record(exchange, settled[0], ask, reached)
            else:
                await self._settle(exchange, ask, reached)
            return _Outcome.NOTHING if is_refused else _Outcome.MIXED

    def _not_answered(
        self, exchange: OpenExchange, ask: Exchange, reached: RpcResult, *, has_begun: bool
    ) -> _Outcome:
        state, peer = self.state, exchange.peer
        self._record(exchange, MixResult(reached.outcome), ask, reached)
        times = state.times.of(peer)
        if reached.outcome == "unreachable" and not has_begun:
            state.open_exchanges.close(exchange)
            answered_once = times.whole.mean_s > 0 or times.small.mean_s > 0
            rest = _GONE_REST_S if answered_once else _NEVER_THERE_REST_S
            self._resting[peer] = self.clock() + rest
            return _Outcome.UNREACHABLE
        times.whole.on_timeout()
        state.unanswered(exchange, self.clock())
        return _Outcome.NOTHING

    async def _signed(self, ask: Exchange, snapshot: Snapshot) -> Exchange:
        """Answer for what we send, where the swarm's members do."""
        signer = self.trust.signer
        if signer is None:
            return ask
        if not snapshot.digest:
            await drive(_digested(snapshot))
        incarnation = self.rpc.incarnation
        said = SignedDigest(self.me, incarnation, ask.seq, ask.age, snapshot.digest, b"")
        proof = signer.sign(statement_bytes(self.config.swarm, said))
        return replace(ask, digest=snapshot.digest, proof=proof)

    def detach_slow_exchanges(self) -> None:
        """Whatever an answer takes beyond what is usual, it takes without holding us up."""
        opened = self.state.open_exchanges
        if opened.in_flight and (usual_s := self.state.times.usual_s()) > 0:
            since = self.clock() - max(_SLOW * usual_s, _SLOW_LEAST_S)
            for exchange in [one for one in opened.in_flight if one.started < since]:
                opened.detach(exchange)

    # --- how it ended ---------------------------------------------------------------------------

    async def resolve(self, exchange: OpenExchange) -> None:
        """Ask what became of an exchange that was not answered in time."""
        if exchange.seq in self._resolving:
            return
        self._resolving.add(exchange.seq)
        try:
            with self._ending(exchange):
                await self._resolve(exchange)
        finally:
            self._resolving.discard(exchange.seq)

    async def _resolve(self, exchange: OpenExchange) -> None:
        ask, peer = QueryOutcome(exchange.seq), exchange.peer
        nbytes = CODECS[self.config.gossip.codec].nbytes(self.state.x.size)
        patience_s = self.rpc.timeout_s(peer, ask) + self.throttle.transfer_s(nbytes)
        reached = await self.rpc.call(peer, ask, patience_s)
        if payload_of(reached.body) is not None:
            # so that a link that has become slow is waited for
            self.state.times.of(peer).whole.on_reply(reached.seconds)
        if reached.packet is None or isinstance(reached.body, Busy):
            self.state.unanswered(exchange, self.clock())
        else:
            await self._settle(exchange, ask, reached)

    async def _settle(self, exchange: OpenExchange, ask: Body, reached: RpcResult) -> None:
        answer = reached.body
        if reached.outcome == "misfit" or not isinstance(answer, Reply):
            self.state.unanswered(exchange, self.clock())
            return
        if isinstance(answer, CatchUp) and self.trust.is_blocked(exchange.peer):
            answer = Cancelled(exchange.seq)
        mixed, mixing = self.state.settle(exchange, answer)
        await drive(mixing)
        self._record(exchange, mixed, ask, reached)

    def _record(
        self, exchange: OpenExchange, mixed: MixResult, ask: Body, reached: RpcResult
    ) -> None:
        peer, answer = exchange.peer, reached.body
        self.rpc.exchanged(
            peer, "initiator", mixed, received=answer, sent=ask, seconds=reached.seconds
        )
        payload = payload_of(answer)
        if payload is not None and payload.nbytes > _PROMPT_ACK_BYTES:
            self.spawn(self._acknowledge(peer), name=f"thank {peer[:8]}")

    async def _acknowledge(self, peer: str) -> None:
        await self.rpc.call(peer, Probe())


def _digested(snapshot: Snapshot) -> Iterator[None]:
    digest, encoded = new_digest(), snapshot.encoded
    for at in chunks(encoded.size):
        digest.update(encoded.chunk(at).data)
        yield
    snapshot.digest = digest.digest()
