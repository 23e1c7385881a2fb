"""The responder's end of an exchange: it judges a request, mixes it, and remembers its reply."""

from __future__ import annotations

import numpy as np

from p2pfl.core import generations
from p2pfl.core.codecs import (
    LOW_RANK,
    LOW_RANK_FLOW,
    NEAR,
    TERNARY,
    Encoded,
    codec_of,
)
from p2pfl.core.events import Outcome, refused
from p2pfl.core.exchange.mixing import (
    FlowNorm,
    Mixing,
    MixResult,
    add_flow_step,
    add_near_flow_step,
    staleness,
)
from p2pfl.core.exchange.weighting import Meeting
from p2pfl.core.parameters.parts import Part, size_of
from p2pfl.core.wire.messages import (
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
    Exchange,
    Flow,
    ModelReply,
    QueryOutcome,
    Reason,
    Refused,
    Reply,
)
from p2pfl.errors import WireError
from p2pfl.gossip.rules.exchange import low_rank_flows
from p2pfl.gossip.rules.exchange.byzantine import Admitted
from p2pfl.gossip.rules.exchange.catch_up import DOWNLOAD_FROM_AGE
from p2pfl.gossip.rules.exchange.end import CARRIED, End
from p2pfl.gossip.rules.exchange.low_rank_flows import Receiver, WholeMixing
from p2pfl.gossip.rules.exchange.staleness import Steps
from p2pfl.gossip.rules.low_rank.shapes import Shapes, unpack_shapes

_BUSY_RETRY_S = 0.05
_NO_HISTORY_RETRY_S = 0.5


class ResponderEnd(End):
    """The methods of a `GossipState` for the exchanges that its peers begin."""

    def refuse(self, peer: str, incarnation: int, floor: int) -> Refused | None:
        """Record a packet's ack floor; return a refusal if its incarnation is outdated."""
        if self.reply_cache.acknowledged(peer, incarnation, floor):
            return None
        return Refused(Reason.INCARNATION, f"start {incarnation} is not its latest")

    def misfit(self, payload: Encoded) -> Refused | None:
        """Return a refusal if a request's payload is not this model or a part of it."""
        expected = size_of(self.weights.size, payload.part) if payload.part else self.weights.size
        if payload.codec == LOW_RANK:
            try:
                expected = unpack_shapes(payload.shapes, self.weights.size).request_nbytes
            except WireError as error:
                return Refused(Reason.SHAPE, str(error))
        if payload.size != expected:
            return Refused(Reason.SHAPE, f"model has {payload.size} values, expected {expected}")
        if self.filter.needs_whole and not _is_whole(payload):
            return Refused(Reason.PARTIAL, "robust mode judges whole models only")
        return None

    def decline(self, peer: str, incarnation: int, seq: int, now: float) -> None:
        """Cancel an unanswered exchange, so that a later duplicate cannot take effect."""
        cache = self.reply_cache
        if not cache.is_finished(peer, seq) and cache.has_place(peer):
            cache.keep(peer, incarnation, Cancelled(seq), now)

    def on_request(
        self,
        peer: str,
        incarnation: int,
        request: Exchange,
        *,
        newest_steps: int,
        now: float,
        peers_pace: float = 0.0,
    ) -> tuple[Reply, MixResult, Mixing | None]:
        """Handle an exchange request; the reply reuses the request's payload buffer.

        Args:
            peer, incarnation: the initiator; `refuse` has been called for the packet.
            request: its payload may still be arriving, except in robust mode.
            newest_steps: the newest own-step count known of the peer, by any route.
            now: seconds.
            peers_pace: the initiator's `pace`.

        Returns:
            The reply, the result, and the arithmetic that completes the reply's payload.
        """
        cache = self.reply_cache
        earlier = self.refuse(peer, incarnation, 0)
        if earlier is not None:
            # the peer restarted while this payload was arriving
            return earlier, MixResult(refused(earlier.reason)), None
        cached = cache.find(peer, request.seq)
        if cached is not None:
            if cached.is_mixing:
                return (
                    Refused(Reason.STALE_SEQ, "still in progress"),
                    MixResult(Outcome.REPEATED),
                    None,
                )
            return cached.reply, MixResult(Outcome.REPEATED), None
        if cache.is_finished(peer, request.seq):
            return (
                Refused(Reason.STALE_SEQ, f"{request.seq} is finished"),
                MixResult(Outcome.REPEATED),
                None,
            )
        if misfit := self.misfit(request.payload):
            return misfit, MixResult(refused(Reason.SHAPE)), None
        if not cache.has_place(peer):
            return Busy(_BUSY_RETRY_S), MixResult(Outcome.BUSY), None
        own_pace = self.rule.pace(now)
        if unequal := self._on_unequal_ages(peer, incarnation, request, now):
            return unequal
        verdict = self.filter.judge(peer, self.x, request)
        if isinstance(verdict, Admitted):
            peers_pace = peers_pace if own_pace else 0.0
            return self._mix(peer, incarnation, request, verdict, newest_steps, peers_pace, now)
        self.decline(peer, incarnation, request.seq, now)
        if verdict.refusal is not None:
            return verdict.refusal, verdict.result, None
        self._raise_age(request.age)
        mine = self.snapshots.blank(request.payload.codec, self.weights.size)
        reply = ModelReply(request.seq, self.age, self.own_steps, mine)
        return reply, verdict.result, self._encoding(mine)

    def _on_unequal_ages(
        self, peer: str, incarnation: int, request: Exchange, now: float
    ) -> tuple[Reply, MixResult, Mixing | None] | None:
        """Answer a request if either model is so far behind that it must not be averaged."""
        cache = self.reply_cache
        if not self.filter.trusts_one_peer:
            is_behind = self.should_catch_up(self.filter.plausible_age(request.age))
            if self.age and request.age and not is_behind:
                return None
            # an untrained node has no reference to filter by; it pulls several models first
            return self._put_off(peer, incarnation, request, _NO_HISTORY_RETRY_S, now)
        payload = request.payload
        is_whole = _is_whole(payload)
        shapes = self._shapes_of(payload)
        values = payload.size if shapes is None else shapes.values
        weight = self.staleness.judge(
            peer,
            Steps(self.age, self.own_steps, self.cycle_steps),
            Steps(request.age, request.own_steps, request.cycle_steps),
            self.surroundings,
            share=1.0 if is_whole else CARRIED.get(payload.codec, 1.0) * values / self.weights.size,
            delay=request.lag_cycles,
            delay_s=max(self.times.of(peer).small.mean_s, request.lag_cycles * self.cycle_s),
            now=now,
        )
        is_ahead, is_behind = request.age < self.age, self.should_catch_up(request.age)
        if self.is_giving_way and not is_behind:
            return self._put_off(peer, incarnation, request, _NO_HISTORY_RETRY_S, now)
        if weight == 1 and not is_behind:
            return None
        if not is_whole:
            if max(self.age, request.age) < DOWNLOAD_FROM_AGE and not self.is_giving_way:
                return None
            if is_behind:
                self.catching_up.on_older_model(peer, request.age)
            elif not is_ahead:
                self.catching_up.on_stale(peer, request.age)
            cancelled = cache.keep(peer, incarnation, Cancelled(request.seq, self.age), now)
            return cancelled.reply, MixResult(Outcome.CANCELLED), None
        if is_ahead:
            # nothing is mixed, so a retry gets Cancelled; our model overwrites the request
            cache.keep(peer, incarnation, Cancelled(request.seq), now)
            offer = CatchUp(request.seq, self.age, request.payload)
            return offer, MixResult(Outcome.CATCH_UP), self._encoding(request.payload)
        caught_up = CaughtUp(request.seq)
        cache.keep(peer, incarnation, caught_up, now)
        return caught_up, *self._catch_up(Outcome.CAUGHT_UP, request.payload, request.age)

    def _put_off(
        self, peer: str, incarnation: int, request: Exchange, retry_s: float, now: float
    ) -> tuple[Reply, MixResult, None]:
        self.decline(peer, incarnation, request.seq, now)
        return Busy(retry_s), MixResult(Outcome.BUSY), None

    def _mix(
        self,
        peer: str,
        incarnation: int,
        request: Exchange,
        admitted: Admitted,
        newest_steps: int,
        peers_pace: float,
        now: float,
    ) -> tuple[Reply, MixResult, Mixing | None]:
        """Mix the request's model into ours, with the weight of the mixing rule.

        Args:
            peers_pace: of the initiator, if both ends learn from the flow; else 0.
        """
        meeting = self._meeting(peer, request, newest_steps)
        delay = meeting.staleness
        weight = min(self._mixing_rule(meeting), self._config.mixing_weight)
        weight *= self.staleness.mixing_factor(self.age, request.age, delay)
        if self.open_exchanges.is_asking(peer, request.payload.part):
            weight /= 2  # both flows take effect; at full weight they would swap the models
        carried = CARRIED.get(request.payload.codec, 1.0)
        weight = min(weight, request.weight, self.max_reply_weight() / carried) * admitted.scale
        shapes = self._shapes_of(request.payload)
        # two answers that began from the same projection would overshoot
        if weight == 0 or (shapes is not None and self._is_projecting):
            return self._put_off(peer, incarnation, request, _BUSY_RETRY_S, now)
        norm = FlowNorm(weight * admitted.max_distance)
        self._budget.answered(weight * carried)
        self._raise_age(request.age)
        self.mixes += 1
        payload = received = request.payload
        if received.codec == NEAR:
            zeros = np.zeros(codec_of(TERNARY).nbytes(received.size), np.uint8)
            payload = Encoded(TERNARY, received.size, zeros, received.part)
        elif shapes is not None:
            zeros = np.zeros(shapes.reply_nbytes, np.uint8)
            payload = Encoded(LOW_RANK_FLOW, zeros.size, zeros)
        flow = Flow(
            request.seq, self.age, weight, delay, payload, self.surroundings.mass_ratio(peer)
        )
        cached = self.reply_cache.keep(peer, incarnation, flow, now)
        cached.is_mixing = True
        self.weights.on_written()

        def finalize(is_whole: bool) -> None:
            cached.is_mixing = False
            self._is_projecting &= shapes is None
            self._flows_under_way -= 1
            self._on_mixed(received.part)
            if is_whole:
                self.filter.on_mixed(norm.norm / weight)

        taken = min(1 / flow.mass_ratio, 1.0)
        self._count(peer, flow, peers_pace, self.own_steps)
        watchers = self._watchers(peer, flow, taken, shapes)
        result = MixResult(Outcome.FLOW, weight, delay, norm)
        if shapes is not None:
            end = Receiver(self.x, norm, watchers, taken, self.weights.arrays)
            work = low_rank_flows.answer(shapes, received.data, weight, end, payload.data)
            self._is_projecting = True
            return flow, result, WholeMixing(received, self.weights.arrays.stepwise(work), finalize)
        if received.codec == NEAR:
            part = self.weights.arrays.on_host(Part(self.x, received.part))
            step = add_near_flow_step(
                part, received, payload, weight, self.ranges, norm, watchers, taken
            )
        else:
            x = self._values(received.part)
            step = add_flow_step(x, received, weight, self._rng, norm, watchers, taken)
        return flow, result, Mixing(received, step, finalize, is_reply=payload is received)

    def _shapes_of(self, request: Encoded) -> Shapes | None:
        return (
            unpack_shapes(request.shapes, self.weights.size) if request.codec == LOW_RANK else None
        )

    def _meeting(self, peer: str, request: Exchange, newest_steps: int) -> Meeting:
        times = self.times.of(peer)
        round_trip_s = max(times.small.mean_s, times.whole.mean_s)
        delay = staleness(
            version_lag_steps=newest_steps - request.own_steps,
            cycle_steps=request.cycle_steps,
            lag_cycles=request.lag_cycles,
            residence_s=request.residence_s,
            round_trip_s=round_trip_s,
            cycle_s=self.cycle_s,
        )
        return Meeting(
            delay,
            round_trip_s / self.cycle_s if self.cycle_s > 0 else 0.0,
            generations.steps_of(self.age),
            generations.steps_of(request.age),
            *self.surroundings.samples(peer),
            *self.surroundings.degrees(peer),
            self._config,
        )

    def on_query_outcome(
        self, peer: str, incarnation: int, request: QueryOutcome, now: float
    ) -> Reply:
        """Return the cached reply to an exchange; an unknown exchange is cancelled permanently."""
        cache = self.reply_cache
        cached = cache.find(peer, request.seq)
        if cached is not None:
            return Busy(_BUSY_RETRY_S) if cached.is_mixing else cached.reply
        cancelled = Cancelled(request.seq)
        if not cache.is_finished(peer, request.seq):
            if not cache.has_place(peer):
                return Busy(_BUSY_RETRY_S)
            cache.keep(peer, incarnation, cancelled, now)
        return cancelled


def _is_whole(payload: Encoded) -> bool:
    """Whether a request's payload is a model that stands by itself."""
    return not payload.part and payload.codec not in (NEAR, LOW_RANK)
