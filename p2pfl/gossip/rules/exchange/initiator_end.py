"""The initiator's end of an exchange: it opens one, builds its request, and settles the reply."""

from __future__ import annotations

import math

import numpy as np

from p2pfl.core import generations
from p2pfl.core.codecs import (
    LOW_RANK,
    LOW_RANK_FLOW,
    TERNARY,
    Encoded,
    Snapshot,
    near,
)
from p2pfl.core.events import Outcome, Refusal, refused, rejected
from p2pfl.core.exchange.mixing import (
    FlowNorm,
    Mixing,
    MixResult,
    subtract_flow_step,
)
from p2pfl.core.limits import smoothed
from p2pfl.core.parameters.parts import Part
from p2pfl.core.wire.messages import (
    Ack,
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
    Exchange,
    Flow,
    Model,
    ModelReply,
    Reason,
    Refused,
    Reply,
    Synced,
)
from p2pfl.gossip.rules.exchange import low_rank_flows
from p2pfl.gossip.rules.exchange.byzantine import ROUNDING
from p2pfl.gossip.rules.exchange.end import CARRIED, End
from p2pfl.gossip.rules.exchange.low_rank_flows import Asked, Receiver, WholeMixing
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange
from p2pfl.gossip.rules.low_rank.directions import Side

_LAGGING_CYCLES = 0.1
"""On a faster link, so few replies come after the next update that a copy is not worth it."""


class InitiatorEnd(End):
    """The methods of a `GossipState` for the exchanges that it begins."""

    def can_initiate(self) -> bool:
        """Whether one more exchange may be in flight."""
        if self.catching_up.is_behind or self.catching_up.is_downloading or self.is_giving_way:
            return False
        most = self._config.max_in_flight
        in_flight = len(self.open_exchanges.in_flight)
        return not in_flight or (in_flight < most and self._request_weight() > 0)

    def open(self, peer: str, now: float) -> OpenExchange:
        """Open an exchange with `peer` and reserve its weight; requires `can_initiate`."""
        exchange = self.open_exchanges.open(
            peer, self.own_steps, self.lineage, self._request_weight(), now
        )
        exchange.clip = self.filter.request_clip()
        return exchange

    def _request_weight(self) -> float:
        return self._budget.request_weight(self._reserved())

    def low_rank_snapshot(self, exchange: OpenExchange, side: Side, now: float) -> Snapshot:
        """As `snapshot`, for an exchange in the bases of this side."""
        shapes = side.shapes
        data = np.empty(shapes.request_nbytes, np.uint8)
        exchange.asked = Asked(side, np.empty(shapes.basis_at.stop, np.uint8), [])
        encoded = Encoded(LOW_RANK, data.size, data, shapes=shapes.packed)
        work = self.weights.arrays.stepwise(
            low_rank_flows.request_work(exchange.asked, self.x, data, self._rng)
        )
        return Snapshot(encoded, self.weights.version, self.age, self.own_steps, now, work, users=1)

    def build_request(self, exchange: OpenExchange, snapshot: Snapshot, now: float) -> Exchange:
        """Build the request of an open exchange."""
        exchange.part, exchange.nbytes = snapshot.encoded.part, snapshot.encoded.data.nbytes
        exchange.age, exchange.carried = snapshot.age, CARRIED.get(snapshot.encoded.codec, 1.0)
        lag_cycles = self.times.of(exchange.peer).lag_cycles
        if self.robust is None and not exchange.asked and lag_cycles > _LAGGING_CYCLES:
            exchange.sent = self._values(exchange.part)[0 : snapshot.encoded.size].copy()
        return Exchange(
            seq=exchange.seq,
            age=snapshot.age,
            own_steps=snapshot.own_steps,
            cycle_steps=self.cycle_steps,
            residence_s=now - snapshot.taken,
            lag_cycles=lag_cycles,
            weight=exchange.weight,
            payload=snapshot.encoded,
            clip=exchange.clip,
        )

    def settle(
        self, exchange: OpenExchange, reply: Reply, peers_pace: float = 0.0
    ) -> tuple[MixResult, Mixing | None]:
        """Process the reply to an exchange or to its `QueryOutcome`.

        Args:
            peers_pace: the responder's `pace`, if it learns from the flow; else 0.

        Returns:
            The result, and the arithmetic that the caller still has to run.
        """
        if not self.open_exchanges.is_open(exchange):
            return MixResult(Outcome.REPEATED), None
        if isinstance(reply, Busy) and exchange.unresolved:
            return MixResult(Outcome.BUSY), None
        if (outcome := _inconclusive(reply, exchange.seq)) is not None:
            self.unanswered(exchange, exchange.next_attempt)
            return MixResult(outcome), None
        if isinstance(reply, Flow) and not _answers(reply.payload, exchange):
            self.open_exchanges.close(exchange)
            return MixResult(rejected(Reason.SHAPE)), None
        if isinstance(reply, Cancelled) and self.should_catch_up(reply.age):
            self.catching_up.on_older_model(exchange.peer, reply.age)
        elif isinstance(reply, Cancelled) and self._is_found_stale(exchange, reply.age):
            self.catching_up.on_stale(exchange.peer, reply.age)
        times = self.times.of(exchange.peer)
        passed = (self.own_steps - exchange.own_steps) / max(self.cycle_steps, 1)
        if not exchange.unresolved:  # or a peer's sleep would count as the usual lag
            times.lag_cycles = smoothed(times.lag_cycles, passed)
        if (rejection := self.filter.check_reply(exchange, reply)) is not None:
            self.open_exchanges.close(exchange)
            return rejection, None
        if isinstance(reply, Flow) and exchange.lineage == self.lineage:
            limit = ROUNDING * exchange.weight * exchange.clip if exchange.clip else math.inf
            norm = FlowNorm(limit)
            self._raise_age(reply.age)
            self.distances.record_acceptance(exchange.peer)
            if not exchange.unresolved:  # or it took place before the peer fell asleep
                self.staleness.time.on_met(exchange.peer)
            self.mixes += 1
            mixed = MixResult(Outcome.FLOW, reply.weight, reply.staleness, norm)
            return mixed, self._subtract(exchange, reply, norm, peers_pace)
        self.open_exchanges.close(exchange)
        match reply:
            case Flow():
                return MixResult(Outcome.REPLACED), None
            case CatchUp():
                if self.should_catch_up(reply.age) or self._is_found_stale(exchange, reply.age):
                    return self._catch_up(Outcome.CATCH_UP, reply.payload, reply.age)
                return MixResult(Outcome.CATCH_UP), None
            case CaughtUp():
                return MixResult(Outcome.CAUGHT_UP), None
            case ModelReply():
                kept = self.filter.keep(exchange.peer, self.x, reply.payload, reply.age)
                if kept.outcome == Outcome.SWAP:
                    self._raise_age(reply.age)
                return kept, None
            case Refused():
                if reply.reason is Reason.DISTANCE:
                    self.distances.record_refusal(exchange.peer)
                return MixResult(refused(reply.reason)), None
            case Busy():
                return MixResult(Outcome.BUSY), None
            case _:
                return MixResult(Outcome.CANCELLED), None

    def _is_found_stale(self, exchange: OpenExchange, others_age: int) -> bool:
        """Whether a peer has declined our model as a sleeper's, and not as a newcomer's."""
        was_new = generations.is_behind(exchange.age, others_age, self.staleness.catch_up_ratio)
        return not was_new and self.staleness.weight(self.age, others_age) < 1

    def _subtract(
        self, exchange: OpenExchange, flow: Flow, norm: FlowNorm, peers_pace: float
    ) -> Mixing | None:
        """Start or resume subtracting a flow; return None if that is already in progress.

        If it is aborted, the exchange stays open and `QueryOutcome` fetches the flow again.
        """
        if exchange.is_settling:
            return None
        x, payload, asked = self._values(exchange.part), flow.payload, exchange.asked
        taken = min(flow.mass_ratio, 1.0)
        self._count(exchange.peer, flow, peers_pace, exchange.own_steps)
        shapes = asked.side.shapes if asked else None
        watchers = self._watchers(exchange.peer, flow, taken, shapes, exchange.sent)
        exchange.is_settling = True
        self.weights.on_written()

        def close() -> None:
            self.open_exchanges.close(exchange)
            self._budget.settled(flow.weight * exchange.carried)

        def finalize(_: bool) -> None:
            exchange.is_settling = False
            self._flows_under_way -= 1
            self._on_mixed(exchange.part)

        if asked is not None:
            end = Receiver(self.x, norm, watchers, taken, self.weights.arrays)
            work = self.weights.arrays.stepwise(
                low_rank_flows.subtract(asked, payload.data, end, close)
            )
            return WholeMixing(payload, work, finalize)
        if exchange.part:
            watchers += self.link_policy.repeats.watchers(exchange.part, flow.weight)
        subtract = subtract_flow_step(x, payload, norm, watchers, taken)
        part = Part(self.x, exchange.part) if payload.codec == TERNARY else None

        def step(at: slice) -> bool:
            flows = subtract(at)
            if part is not None:
                self.ranges.update(part.blocks(at), payload.chunk(at).view(near.REPLY))
            exchange.settled = at.stop if flows else x.size
            if exchange.settled == x.size:
                close()
            return flows

        return Mixing(flow.payload, step, finalize, done=exchange.settled)

    def unanswered(self, exchange: OpenExchange, now: float) -> None:
        """Free the exchange's slot and schedule a `QueryOutcome`, with exponential backoff."""
        since = max(now, exchange.started)
        self.open_exchanges.mark_unresolved(exchange, since)
        exchange.sent = None  # many may stay unresolved
        if exchange.asked is not None:
            exchange.asked.bases.clear()
        exchange.attempts += 1
        exchange.next_attempt = since + min(0.1 * 2.0 ** min(exchange.attempts, 10), 8.0)


def _answers(flow: Encoded, exchange: OpenExchange) -> bool:
    """Whether a flow is about what the request was about."""
    if exchange.asked is None:
        return flow.codec != LOW_RANK_FLOW and flow.part == exchange.part
    shapes = exchange.asked.side.shapes
    return flow.codec == LOW_RANK_FLOW and flow.size == shapes.reply_nbytes


def _inconclusive(reply: Reply, seq: int) -> Outcome | Refusal | None:
    """Return the outcome to record if a reply leaves open whether exchange `seq` took effect."""
    match reply:
        case Flow() | CatchUp() | CaughtUp() | Cancelled():
            return None if reply.seq == seq else Outcome.MISMATCHED
        case Ack() | Model() | Synced():  # invalid, but the peer may have mixed anyway
            return rejected(Reason.MALFORMED)
        case Refused(reason=Reason.STALE_SEQ | Reason.RATE):  # a duplicate may take effect
            return refused(reply.reason)
    return None
