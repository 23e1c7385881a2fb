"""One node's model, and the bookkeeping of both ends of its exchanges: PROTOCOL sections 2 to 5.

`GossipState` is a state machine without I/O: it is told the time, and gives the arithmetic of whole
vectors to its caller, as a `Mixing` that follows a payload's bytes, or as an iterator that does one
chunk at each step and must be driven to its end. Between two chunks anything may happen.

Rules of the file:
- Payloads were checked (length, layout, finiteness) where bytes became arrays.
- An exchange takes effect at both ends or at neither (`reply_cache.py`).
- A node without history never averages, it adopts. An adoption begins a new *lineage*: flows and
  deltas computed from replaced weights are dropped.
- Among members that may lie (robust mode) nothing is adopted because one peer says so, and what a
  model may do is decided in `byzantine.py`; the books are kept here in every mode.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import numpy as np

from p2pfl.config import GossipConfig, LimitsConfig, RobustConfig
from p2pfl.core.byzantine import ROUNDING, ByzantineFilter, DistanceFilter
from p2pfl.core.codecs import Encoded, Snapshot, Snapshots, largest_nbytes
from p2pfl.core.events import REFUSED, REJECTED
from p2pfl.core.limits import PeerTimes, smoothed
from p2pfl.core.messages import (
    AGE_MAX,
    Ack,
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
    Exchange,
    Flow,
    Model,
    ModelReply,
    QueryOutcome,
    Reason,
    Refused,
    Reply,
)
from p2pfl.core.mixing import (
    FlowNorm,
    Mixing,
    MixingBudget,
    MixResult,
    add_flow_step,
    mixing_weight,
    squared,
    staleness,
    subtract_flow_step,
)
from p2pfl.core.momentum import QuasiGlobalMomentum
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.reply_cache import OpenExchange, OpenExchanges, ReplyCache

_BUSY_RETRY_S = 0.05
_NO_HISTORY_RETRY_S = 0.5
_EXPIRIES_PER_HORIZON = 100
"""Looking for what is past the horizon costs a look at everything that is kept."""
_SCALE_SIZE = 64
"""Of so many values a norm tells the scale; fewer may all be near zero by chance."""


class GossipState:
    """Owns weights, age and books of one node; see the module's rules.

    Args:
        weights: x, (d,) float32; owned and changed in place from now on.
        config, limits: the parts of the configuration that concern exchanges.
        momentum: quasi-global momentum, restored or fresh.
        rng: for codecs that round by chance.
        robust: how models are mixed where members may lie; None where they do not.
        age, own_steps: u and h, when continuing from a checkpoint.
        first_seq: see `OpenExchanges`.

    Attributes:
        gate: what is known of distances, in every mode.
        judging: what robust mode decides; None where members do not lie.
        is_behind: a crash cost much training: who is older is adopted first, nobody is asked.
    """

    def __init__(
        self,
        weights: Vector,
        config: GossipConfig,
        limits: LimitsConfig,
        momentum: QuasiGlobalMomentum,
        rng: np.random.Generator,
        *,
        robust: RobustConfig | None = None,
        age: int = 0,
        own_steps: int = 0,
        first_seq: int = 0,
    ) -> None:
        self.x = weights
        self.age = age
        self.own_steps = own_steps
        self.cycle_steps = 1
        self.cycle_s = 0.0
        self.mixes = 0
        self.lineage = 0
        self.is_behind = False
        self.momentum = momentum
        self.snapshots = Snapshots(rng)
        self.times = PeerTimes(limits.max_peers)
        self.distances = DistanceFilter(robust or RobustConfig(), limits.max_peers)
        self.robust = ByzantineFilter(robust, self.distances) if robust is not None else None
        self._has_scale = robust is not None or weights.size >= _SCALE_SIZE
        if self._has_scale:
            self.distances.measured(math.sqrt(squared(weights)))
        self.open_exchanges = OpenExchanges(
            horizon_s=config.dedup_window_s, limit=limits.max_unresolved, first=first_seq
        )
        self.reply_cache = ReplyCache(
            horizon_s=config.dedup_window_s,
            limit_bytes=max(limits.reply_cache_bytes, 2 * largest_nbytes(weights.size)),
            limit_peers=limits.max_peers,
        )
        self._config = config
        self._rng = rng
        self._version = 0
        self._budget = MixingBudget(config.mixing_weight)
        self._mixes_at_start = 0
        self._mixes_at_end = 0
        self._next_expiry = -math.inf

    def snapshot(self, codec: str, now: float) -> Snapshot:
        """The present weights in the words of `codec`; the caller drives `snapshot.work` and ends
        with `snapshots.release`."""
        return self.snapshots.lease(
            self.x,
            codec,
            version=self._version,
            age=self.age,
            own_steps=self.own_steps,
            now=now,
        )

    # --- changes of the model -------------------------------------------------------------------

    def drift(self) -> Vector | None:
        """Momentum for the cycle that begins, gated on an exchange since the last one began.

        Most exchanges end while we train; counted only from the end of a cycle to the start of the
        next, hardly any would open the gate of a node that trains without a pause.
        """
        mixed, self._mixes_at_start = self.mixes > self._mixes_at_start, self.mixes
        return self.momentum.gated(mixed)

    def apply(
        self, delta: Vector, steps: int, learning_rate: float, lineage: int
    ) -> Iterator[None]:
        """Add a training update: x += delta, u += K, h += K.

        Args:
            delta: (d,) float32, finite.
            steps: K.
            learning_rate: eta.
            lineage: `self.lineage` when the cycle began; an update of replaced weights is dropped.
        """
        if lineage != self.lineage:
            return
        mixed, self._mixes_at_end = self.mixes > self._mixes_at_end, self.mixes
        x = self.x
        yield from self._added(delta)
        if lineage != self.lineage:
            return
        self.age = min(self.age + steps, AGE_MAX)
        self.own_steps += steps
        self.cycle_steps = steps
        trained = math.sqrt(squared(delta))
        if self._has_scale:
            self.distances.measured(math.sqrt(squared(x)))
            self.distances.trained = smoothed(self.distances.trained, trained)
        yield from self.momentum.learn(x, learning_rate, steps, mixed, trained)
        if lineage != self.lineage:
            self.momentum.reset()

    def merge(self, moved: Vector, lineage: int) -> Iterator[None]:
        """Add what a robust rule changed, (d,) float32, if it still concerns our weights."""
        if lineage == self.lineage:
            self.mixes += 1
            yield from self._added(moved)

    def _added(self, delta: Vector) -> Iterator[None]:
        x = self.x
        self._version += 1
        for at in chunks(x.size):
            x[at] += delta[at]
            yield
        self._version += 1

    def roll_back(self, good: Vector) -> Mixing:
        """Return to weights that were good, (d,) float32, and begin a new lineage."""
        return self._replace(Encoded("float32", good.size, good.view(np.uint8)), self.age)

    def _replace(self, model: Encoded, age: int) -> Mixing:
        """Change to other weights at once, when they are complete.

        Work that was begun on the old ones ends on the old ones; of two replacements at the same
        time the first to be complete counts.
        """
        lineage, fresh = self.lineage, np.empty_like(self.x)

        def copy(at: slice) -> bool:
            fresh[at] = model.values(at)
            return True

        def ended(is_whole: bool) -> None:
            if not is_whole or lineage != self.lineage:
                return
            self.x = fresh
            self.lineage += 1
            self.is_behind = False
            self.age = min(age, AGE_MAX)
            self._mixes_at_start = self._mixes_at_end = self.mixes
            self.momentum.reset()
            self._version += 1

        return Mixing(model, copy, ended)

    def catch_up(self, model: Model) -> Iterator[None]:
        """A newcomer takes the model it pulled, if it still has next to no history."""
        if model.payload is not None and self.should_catch_up(model.age):
            yield from self._replace(model.payload, model.age)

    def catch_up_with_median(self, models: Sequence[Model]) -> Iterator[None]:
        """A newcomer, or one that everybody refuses, takes the median of several models.

        The ages are told by their owners, so the median is believed, as of the values.
        """
        told = [model for model in models if model.payload is not None]
        if told:
            ages = sorted(model.age for model in told)
            stack = np.stack([model.payload.values() for model in told if model.payload])
            yield
            middle = np.empty_like(self.x)
            for at in chunks(middle.size):
                middle[at] = np.median(stack[:, at], axis=0)
                yield
            self.distances.refused_by.clear()
            encoded = Encoded("float32", middle.size, middle.view(np.uint8))
            yield from self._replace(encoded, ages[len(ages) // 2])

    def should_catch_up(self, others_age: int) -> bool:
        """Whether our history is next to nothing beside another's of `others_age` steps."""
        return self.age < (1 if self.is_behind else self._config.catch_up_ratio) * others_age

    def _grow_older(self, age: int) -> None:
        """Our lineage is as long as the longest that was mixed into it, as far as that is sure."""
        self.is_behind = False
        if self.robust is not None:
            age = self.distances.plausible_age(age)
        self.age = min(max(self.age, age), AGE_MAX)

    # --- the initiator --------------------------------------------------------------------------

    def can_initiate(self) -> bool:
        """Whether one more exchange may be in flight."""
        if self.is_behind:
            return False
        return self._share() > 0 and len(self.open_exchanges.in_flight) < self._config.max_in_flight

    def open(self, peer: str, now: float) -> OpenExchange:
        """Set a share aside for an exchange with `peer`; the caller has checked `can_initiate`."""
        exchange = self.open_exchanges.open(peer, self.own_steps, self.lineage, self._share(), now)
        farthest = self.distances.farthest()
        if self.robust is not None:
            exchange.clip = self.distances.clip()
        elif math.isfinite(farthest):
            exchange.clip = farthest
        return exchange

    def max_reply_weight(self) -> float:
        """The largest weight an answer may have now; 0 where it would not be worth its bytes."""
        return self._account().max_reply_weight(self.open_exchanges.reserved(self.lineage))

    def _share(self) -> float:
        return self._account().request_weight(self.open_exchanges.reserved(self.lineage))

    def _account(self) -> MixingBudget:
        if not self.open_exchanges.in_flight:
            self._budget.renew()
        return self._budget

    def ask(self, exchange: OpenExchange, snapshot: Snapshot, now: float) -> Exchange:
        """The question of an exchange that was opened."""
        return Exchange(
            seq=exchange.seq,
            age=snapshot.age,
            own_steps=snapshot.own_steps,
            cycle_steps=self.cycle_steps,
            residence_s=now - snapshot.taken,
            lag_cycles=self.times.of(exchange.peer).lag_cycles,
            weight=exchange.weight,
            payload=snapshot.encoded,
            clip=exchange.clip,
        )

    def settle(self, exchange: OpenExchange, answer: Reply) -> tuple[MixResult, Mixing | None]:
        """Finish an exchange with whatever was answered, to it or to its QueryOutcome.

        Returns:
            What it did, and the arithmetic that is left to do.
        """
        if not self.open_exchanges.is_open(exchange):
            return MixResult("repeated"), None
        if isinstance(answer, Busy) and exchange.unresolved:
            return MixResult("busy"), None
        if isinstance(answer, Flow | CatchUp | CaughtUp | Cancelled) and answer.seq != exchange.seq:
            self.unanswered(exchange, exchange.next_attempt)
            return MixResult("mismatched"), None
        if isinstance(answer, Ack | Model):
            # to no exchange; whoever gives it may have mixed all the same
            self.unanswered(exchange, exchange.next_attempt)
            return MixResult(f"{REJECTED}{Reason.MALFORMED}"), None
        if isinstance(answer, Refused) and answer.reason in (Reason.STALE_SEQ, Reason.RATE):
            # a copy of our question came before, or may come later; QueryOutcome tells what became
            # of it
            self.unanswered(exchange, exchange.next_attempt)
            return MixResult(f"{REFUSED}{answer.reason}"), None
        times = self.times.of(exchange.peer)
        passed = (self.own_steps - exchange.own_steps) / max(self.cycle_steps, 1)
        times.lag_cycles = smoothed(times.lag_cycles, passed)
        if self.robust is not None:
            wrong = self.robust.lie(exchange, answer)
            if wrong is not None:
                self.open_exchanges.close(exchange)
                return wrong, None
        if isinstance(answer, Flow) and exchange.lineage == self.lineage:
            most = ROUNDING * exchange.weight * exchange.clip if exchange.clip else math.inf
            norm = FlowNorm(most)
            self._grow_older(answer.age)
            self.distances.refused_by.clear()
            self.mixes += 1
            mixed = MixResult("flow", answer.weight, answer.staleness, norm)
            return mixed, self._subtract(exchange, answer, norm)
        self.open_exchanges.close(exchange)
        match answer:
            case Flow():
                return MixResult("replaced"), None
            case CatchUp() if self.should_catch_up(answer.age):
                return MixResult("catch-up"), self._replace(answer.payload, answer.age)
            case ModelReply() if self.robust is not None:
                return self._keep(self.robust, exchange.peer, answer.payload, answer.age), None
            case ModelReply():
                return MixResult("ignored"), None  # a member in another mode
            case Refused():
                if answer.reason is Reason.DISTANCE:
                    self.distances.refused_by.add(exchange.peer)
                return MixResult(f"{REFUSED}{answer.reason}"), None
            case _:
                return MixResult(type(answer).__name__.lower()), None

    def _subtract(self, exchange: OpenExchange, flow: Flow, norm: FlowNorm) -> Mixing | None:
        """Closed before its end, the rest is left to QueryOutcome; of two at the same time one
        works."""
        if exchange.is_settling:
            return None
        x, subtract = self.x, subtract_flow_step(self.x, flow.payload, norm)
        exchange.is_settling = True
        self._version += 1

        def step(at: slice) -> bool:
            flows = subtract(at)
            exchange.settled = at.stop if flows else x.size
            if exchange.settled == x.size:
                self.open_exchanges.close(exchange)
                self._budget.settled(flow.weight)
            return flows

        def ended(_: bool) -> None:
            exchange.is_settling = False
            self._version += 1

        return Mixing(flow.payload, step, ended, done=exchange.settled)

    def unanswered(self, exchange: OpenExchange, now: float) -> None:
        """No answer came in time: the slot is free again, QueryOutcome will tell."""
        since = max(now, exchange.started)
        self.open_exchanges.mark_unresolved(exchange, since)
        exchange.attempts += 1
        exchange.next_attempt = since + min(0.1 * 2.0 ** min(exchange.attempts, 10), 8.0)

    # --- the responder --------------------------------------------------------------------------

    def refuse(self, peer: str, incarnation: int, floor: int) -> Refused | None:
        """Note the floor of any packet; a packet of an earlier life is refused."""
        if self.reply_cache.acknowledged(peer, incarnation, floor):
            return None
        return Refused(Reason.INCARNATION, f"{incarnation} is over")

    def decline(self, peer: str, incarnation: int, seq: int, now: float) -> None:
        """An exchange that was never answered does not take effect, whatever comes later."""
        cache = self.reply_cache
        if not cache.is_finished(peer, seq) and cache.has_place(peer):
            cache.keep(peer, incarnation, Cancelled(seq), now)

    def answer(
        self,
        peer: str,
        incarnation: int,
        ask: Exchange,
        *,
        newest_steps: int,
        now: float,
    ) -> tuple[Reply, MixResult, Mixing | None]:
        """Answer an exchange; its payload's buffer becomes the answer's.

        Args:
            peer, incarnation: who asks; `refuse` has been called for the packet.
            ask: what it asks; its payload may still be arriving, but in robust mode.
            newest_steps: the newest own-step count known of the peer, by any route.
            now: the present.

        Returns:
            The answer, what it did, and the arithmetic that makes the answer whole.
        """
        cache = self.reply_cache
        earlier = self.refuse(peer, incarnation, 0)
        if earlier is not None:
            # it was restarted while this payload arrived
            return earlier, MixResult(f"{REFUSED}{earlier.reason}"), None
        kept = cache.find(peer, ask.seq)
        if kept is not None:
            if kept.is_mixing:
                return Refused(Reason.STALE_SEQ, "is being answered"), MixResult("repeated"), None
            return kept.reply, MixResult("repeated"), None
        if cache.is_finished(peer, ask.seq):
            return Refused(Reason.STALE_SEQ, f"{ask.seq} is finished"), MixResult("repeated"), None
        if ask.payload.size != self.x.size:
            detail = f"model has {ask.payload.size} values, expected {self.x.size}"
            return Refused(Reason.SHAPE, detail), MixResult(f"{REFUSED}{Reason.SHAPE}"), None
        if not cache.has_place(peer):
            return Busy(_BUSY_RETRY_S), MixResult("busy"), None
        if self.robust is not None:
            return self._answer_robustly(self.robust, peer, incarnation, ask, newest_steps, now)
        if ask.age < self._config.catch_up_ratio * self.age:
            # nothing is mixed, so asked again we say just that; our model goes over the question
            cache.keep(peer, incarnation, Cancelled(ask.seq), now)
            offer = CatchUp(ask.seq, self.age, ask.payload)
            return offer, MixResult("catch-up"), self._encoding(ask.payload)
        if self.should_catch_up(ask.age):
            adopted = CaughtUp(ask.seq)
            cache.keep(peer, incarnation, adopted, now)
            return adopted, MixResult("caught-up"), self._replace(ask.payload, ask.age)
        farthest = min(self.distances.farthest(), ask.clip or math.inf)
        return self._flow(peer, incarnation, ask, newest_steps, now, farthest=farthest)

    def _flow(
        self,
        peer: str,
        incarnation: int,
        ask: Exchange,
        newest_steps: int,
        now: float,
        *,
        farthest: float = math.inf,
        shortened: float = 1.0,
    ) -> tuple[Reply, MixResult, Mixing | None]:
        """Mix, weighted by staleness.

        Args:
            farthest: a flow that shows the model to be farther away is stopped.
            shortened: what the weight is multiplied with.
        """
        times = self.times.of(peer)
        tau = staleness(
            version_lag_steps=newest_steps - ask.own_steps,
            cycle_steps=ask.cycle_steps,
            lag_cycles=ask.lag_cycles,
            rested_s=ask.residence_s,
            round_trip_s=max(times.small.mean_s, times.whole.mean_s),
            cycle_s=self.cycle_s,
        )
        weight = mixing_weight(
            tau,
            weight=self._config.mixing_weight,
            fresh_cycles=self._config.fresh_cycles,
            exponent=self._config.staleness_exponent,
        )
        weight = min(weight, ask.weight, self.max_reply_weight())
        if weight == 0:
            # for good: a copy of the question that comes later must not take effect after all
            self.reply_cache.keep(peer, incarnation, Cancelled(ask.seq), now)
            return Busy(_BUSY_RETRY_S), MixResult("busy"), None
        weight *= shortened
        self._budget.answered(weight)
        self._grow_older(ask.age)
        self.mixes += 1
        flow = Flow(ask.seq, self.age, weight, tau, ask.payload)
        norm = FlowNorm(weight * farthest)
        kept = self.reply_cache.keep(peer, incarnation, flow, now)
        kept.is_mixing = True
        self._version += 1

        def ended(is_whole: bool) -> None:
            kept.is_mixing = False
            self._version += 1
            if is_whole and self.robust is None and self._has_scale:
                self.distances.usual(norm.norm / weight)

        step = add_flow_step(self.x, flow.payload, weight, self._rng, norm)
        mixing = Mixing(flow.payload, step, ended, is_reply=True)
        return flow, MixResult("flow", weight, tau, norm), mixing

    def _answer_robustly(
        self,
        judging: ByzantineFilter,
        peer: str,
        incarnation: int,
        ask: Exchange,
        newest_steps: int,
        now: float,
    ) -> tuple[Reply, MixResult, Mixing | None]:
        """Mix what passes the gate, shortened to the clip both ends agree on; or keep it.

        The whole payload is there: how far it is away must be known before any of it flows.
        """
        cancelled = Cancelled(ask.seq)
        if 0 in (self.age, ask.age) or self.should_catch_up(self.distances.plausible_age(ask.age)):
            # who has no history has nothing to judge by; it pulls several models first
            self.reply_cache.keep(peer, incarnation, cancelled, now)
            return Busy(_NO_HISTORY_RETRY_S), MixResult("busy"), None
        if not judging.clips:
            self.reply_cache.keep(peer, incarnation, cancelled, now)
            kept = self._keep(judging, peer, ask.payload, ask.age)
            if kept.outcome != "swap":
                return Refused(Reason.NORM, "broken"), kept, None
            mine = self.snapshots.blank(ask.payload.codec, self.x.size)
            return ModelReply(ask.seq, self.age, self.own_steps, mine), kept, self._encoding(mine)
        shortened = judging.shortened(peer, self.x, ask)
        if isinstance(shortened, MixResult):
            self.reply_cache.keep(peer, incarnation, cancelled, now)
            detail = f"{shortened.distance:.3g} away, expected at most {shortened.reach:.3g}"
            return Refused(Reason.DISTANCE, detail), shortened, None
        return self._flow(peer, incarnation, ask, newest_steps, now, shortened=shortened)

    def _keep(self, judging: ByzantineFilter, peer: str, model: Encoded, age: int) -> MixResult:
        kept = judging.keep(peer, self.x, model, age)
        if kept.outcome == "swap":
            self._grow_older(age)
        return kept

    def _encoding(self, encoded: Encoded) -> Mixing:
        """Writes our weights, as they are now, into `encoded`."""
        x, rng = self.x, self._rng

        def step(at: slice) -> bool:
            encoded.write(at, x[at], rng)
            return True

        return Mixing(encoded, step)

    def on_query_outcome(self, peer: str, incarnation: int, ask: QueryOutcome, now: float) -> Reply:
        """The answer that was given to `ask.seq`, or from now on CANCELLED."""
        cache = self.reply_cache
        kept = cache.find(peer, ask.seq)
        if kept is not None:
            return Busy(_BUSY_RETRY_S) if kept.is_mixing else kept.reply
        cancelled = Cancelled(ask.seq)
        if not cache.is_finished(peer, ask.seq):
            if not cache.has_place(peer):
                return Busy(_BUSY_RETRY_S)
            cache.keep(peer, incarnation, cancelled, now)
        return cancelled

    def model(self, codec: str) -> tuple[Model, Mixing | None]:
        """Our weights for a newcomer, or an empty answer while we have no history either."""
        if self.age == 0:
            return Model(0, None), None
        encoded = self.snapshots.blank(codec, self.x.size)
        return Model(self.age, encoded), self._encoding(encoded)

    def expire(self, now: float) -> list[OpenExchange]:
        """Let go of what is past the horizon; returns exchanges whose end was never learnt."""
        if now < self._next_expiry:
            return []
        self._next_expiry = now + self._config.dedup_window_s / _EXPIRIES_PER_HORIZON
        self.reply_cache.expire(now)
        return self.open_exchanges.expire(now)
