"""What both ends of an exchange share: the tables, the budget of weight, and a flow's effects."""

from __future__ import annotations

import math

import numpy as np

from p2pfl.config import GossipConfig, LimitsConfig, RobustConfig
from p2pfl.core.codecs import (
    AUTO,
    LOW_RANK,
    LOW_RANK_FLOW,
    NEAR,
    TERNARY,
    Encoded,
    codec_of,
    largest_nbytes,
    near,
)
from p2pfl.core.durations import StallFilter
from p2pfl.core.events import Outcome
from p2pfl.core.exchange.mixing import (
    Mixing,
    MixingBudget,
    MixResult,
)
from p2pfl.core.exchange.weighting import RULES, Pair, Surroundings
from p2pfl.core.limits import smoothed
from p2pfl.core.links.links import PeerTimes, slow_bytes_per_s
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.arrays import HOST
from p2pfl.core.parameters.parts import FlowWatcher
from p2pfl.core.weights import Cause
from p2pfl.core.wire.messages import (
    Flow,
)
from p2pfl.gossip.rules.exchange.replica import Replica
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange, OpenExchanges, ReplyCache
from p2pfl.gossip.rules.links.link_policy import LinkPolicy
from p2pfl.gossip.rules.low_rank.shapes import Shapes
from p2pfl.gossip.rules.update.rule import UpdateRule
from p2pfl.support.registry import checked_share, guarded

CARRIED = dict.fromkeys((NEAR, TERNARY, LOW_RANK, LOW_RANK_FLOW), near.CARRIED)
"""The share of a mixing weight that takes effect in a codec, where that is not all of it."""
_WEIGHT_SEEN_MIN = 0.01
_EXPIRIES_PER_HORIZON = 100
"""Expiry scans all entries, so it runs only this often per deduplication window."""


class End(Replica):
    """A node's model (`Replica`) with its open exchanges and its reply cache.

    Args:
        weights: x, (d,) float32; owned and changed in place from now on.
        config, limits: the parts of the configuration that concern exchanges.
        rule: the update rule.
        rng: for codecs with stochastic rounding.
        robust: settings of robust mode; None under the crash fault model.
        age, own_steps: u and h, when continuing from a checkpoint.
        first_seq: see `OpenExchanges`.

    Attributes:
        times, link_policy: estimates of the links, and what is decided from them.
        surroundings: tells of the swarm; a node puts in its own.
    """

    def __init__(
        self,
        weights: Vector,
        config: GossipConfig,
        limits: LimitsConfig,
        rule: UpdateRule,
        rng: np.random.Generator,
        *,
        robust: RobustConfig | None = None,
        age: int = 0,
        own_steps: int = 0,
        first_seq: int = 0,
    ) -> None:
        super().__init__(
            weights,
            config,
            limits,
            rule,
            rng,
            robust=robust,
            age=age,
            own_steps=own_steps,
        )
        is_adaptive = config.codec == AUTO and not self.filter.needs_whole
        slow_rate = slow_bytes_per_s(weights.size) if is_adaptive else 0.0
        self.times = PeerTimes(limits.max_peers, slow_rate)
        self.link_policy = LinkPolicy(
            weights.size, self.times, config, limits, is_robust=self.filter.needs_whole
        )
        self.open_exchanges = OpenExchanges(
            horizon_s=config.dedup_window_s, limit=limits.max_unresolved, first=first_seq
        )
        self.reply_cache = ReplyCache(
            horizon_s=config.dedup_window_s,
            limit_bytes=max(limits.reply_cache_bytes, 2 * largest_nbytes(weights.size)),
            limit_peers=limits.max_peers,
        )
        self.surroundings: Surroundings = Pair()
        self._mixing_rule = guarded(
            f"mixing rule '{config.mixing_rule}'",
            RULES.find(config.mixing_rule),
            checked_share,
            is_fatal=False,
        )
        self._config = config
        self._budget = MixingBudget(config.mixing_weight)
        self._next_expiry = -math.inf
        self._cycle_stalls = StallFilter()
        self._is_projecting = False

    def on_cycle(self, seconds: float, learning_rate: float, now: float) -> None:
        """Record the time since the previous cycle, after `apply`."""
        # the first cycle is a single step, beside which the second would look like a stall
        usual_s = self.cycle_s
        self.cycle_s = self._cycle_stalls.smoothed(usual_s, seconds) if usual_s else seconds
        steps = self.cycle_steps if learning_rate > 0 else 0
        # a long cycle may have as many more steps, so cutting its time would overstate the pace
        self.rule.on_cycle(steps, smoothed(usual_s, seconds), self.times.median_s(), now)

    def end_training(self) -> None:
        """As `Replica.end_training`; exchanges that are under way end on the old array."""
        if self.weights.arrays is not HOST:
            self.weights.place_on(HOST)
        if self.mixes or list(self.open_exchanges):
            self.weights.replace(self.weights.copy(), self.age, Cause.COMMON_MODEL)
        super().end_training()

    def max_reply_weight(self) -> float:
        """Return the largest mixing weight available for a reply; 0 if it is negligible."""
        if self.catching_up.is_downloading:
            return 0.0
        return self._budget.max_reply_weight(self._reserved())

    def _reserved(self) -> float:
        """Return the weight that exchanges in flight reserve; without any, renew the budget."""
        if self.open_exchanges.in_flight:
            return self.open_exchanges.reserved(self.lineage)
        self._budget.renew()
        return 0.0

    def _catch_up(self, outcome: Outcome, model: Encoded, age: int) -> tuple[MixResult, Mixing]:
        kept = self.kept_share(age, has_slept=True)
        missed = self.staleness.lag(self.age, age).missed
        result = MixResult(outcome, 1 - kept, missed) if kept else MixResult(outcome)
        return result, self._replace(model, age, kept)

    def _count(self, peer: str, flow: Flow, peers_pace: float, own_steps: int) -> None:
        """Announce a flow that mixes the model as it was after so many own steps."""
        self._flows_under_way += 1
        weight = min(flow.weight, 1) * CARRIED.get(flow.payload.codec, 1.0)
        is_low_rank = flow.payload.codec == LOW_RANK_FLOW  # it has most of the drift
        share = 1.0 if is_low_rank else flow.payload.size / self.weights.size
        self.rule.on_flow(peers_pace, weight * share)
        if (batch_norm := self.rule.batch_norm) is not None:
            batch_norm.on_flow(codec_of(flow.payload.codec).block)
        if (repeats := self.link_policy.repeats).applies and is_low_rank:
            repeats.forget_flows()
        elif repeats.applies:
            moved = 1 + min(flow.mass_ratio, 1 / flow.mass_ratio)  # the heavier end takes less
            repeats.on_flow(peer, flow.payload.part, own_steps, weight * moved)

    def _watchers(
        self, peer: str, flow: Flow, taken: float, shapes: Shapes | None, sent: Vector | None = None
    ) -> list[FlowWatcher]:
        """Return what updates the estimate of the mean from a flow; see `OpenExchange`."""
        payload = flow.payload
        nodes = 1 + self.surroundings.degrees(peer)[0]
        if self.robust is not None:
            # The filter bounds a liar's flow, not the weight that it claims. So here the estimate
            # is an average of the own model, which no peer can move farther than the model itself.
            reach = 1.0
        else:  # a tiny weight would blow up the flow's rounding
            weight = max(flow.weight, _WEIGHT_SEEN_MIN) * CARRIED.get(payload.codec, 1.0)
            reach = self.surroundings.share_of_others(peer, nodes) / weight
        watcher = self.mean.watch(
            self.x,
            payload.part,
            reach=reach,
            age=self.age,
            taken=taken,
            importance=self.surroundings.importance(peer),
            sent=sent,
            shapes=shapes,
            arrays=self.weights.arrays,
        )
        return [watcher]

    def expire(self, now: float) -> list[OpenExchange]:
        """Drop entries older than the deduplication window; return the abandoned exchanges."""
        if now < self._next_expiry:
            return []
        self._next_expiry = now + self._config.dedup_window_s / _EXPIRIES_PER_HORIZON
        self.reply_cache.expire(now)
        return self.open_exchanges.expire(now)
