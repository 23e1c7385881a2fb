"""Staleness-aware averaging: a model counts less, the more of the training it has missed.

Averaging a model that has slept drags its peers back, and late in a schedule they cannot recover.
So a stale model x first catches up with its peer's v, alone, and is averaged only after that:

    x = v + s (x - v)       s falls from 1 to 0 with the ratio of their ages

At `gossip.catch_up_ratio` s is 0, and any model is replaced, as a newcomer's is. Above that, the
ages do not tell a sleeper from a slow device, or from the slower side of a split, whose training
must be kept. Those have run about as many cycles as the peer, and a sleeper has not. Requests
state the steps, so no clocks are compared.

That is the rule `catch-up`. Any other (`staleness_rules.py`) gives s for every model that is more
than a few cycles behind, whatever the cause, and also scales the mixing weight of each exchange.

Ages as weights: Hegedűs, Danner, Jelasity, DAIS 2019.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from p2pfl.config import GossipConfig
from p2pfl.core.exchange.staleness_rules import RULES, Lag, catch_up
from p2pfl.core.generations import is_behind, steps_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters import Vector

AWAKE_SHARE = 0.25
"""A node has slept if it trained for under this share of its peer's cycles."""
MASS_SHARE = 0.3
"""A member with this share of all mass is not discounted, nor is one of two, since the rest forget
too much without it. With very skewed classes, two equal members would lose 7 points, and three
would lose 4."""


class Steps(NamedTuple):
    """What a request states of its sender's training: its age, and its steps."""

    age: int
    own: int
    per_cycle: int


class Staleness:
    """Weighs the younger model of an exchange, and remembers the latest request of each peer.

    Args:
        limit: how many peers are remembered.
        trusts_one_peer: false in robust mode, where no claim of a peer may discount a model.

    Attributes:
        is_for_sleepers: the rule is `catch-up`, which discounts no model that has trained.
        catch_up_ratio: below this share of its peer's age, a model is replaced.
        assumed_cycle_steps: stands for the length of a cycle until one is known. The first cycle
            after each start has a single step, and counted in those, a lag would be in steps.
    """

    def __init__(self, config: GossipConfig, limit: int, *, trusts_one_peer: bool) -> None:
        self._config = config
        self._limit = limit
        self._is_on = trusts_one_peer
        self._rule = RULES.find(config.staleness_rule)
        self.is_for_sleepers = self._rule.function is catch_up
        has_ratio = self.is_for_sleepers or "catch_up_ratio" in config.model_fields_set
        self.catch_up_ratio = config.catch_up_ratio if has_ratio else 0.0
        self._at_request: dict[str, tuple[Steps, Steps]] = {}
        self._was_discounted: dict[str, bool] = {}
        self._cycle_steps = self.assumed_cycle_steps = 1
        self._own_cycles = 0

    def on_cycle(self, steps: int) -> None:
        """Take the length of an own cycle, since a node may get no request that states one."""
        self._cycle_steps = max(self._cycle_steps, steps)
        self._own_cycles += 1

    def lag(self, age: int, others_age: int) -> Lag:
        """Return how far a model of this age is behind."""
        fewer, more = sorted(map(steps_of, (age, others_age)))
        ratio = fewer / more if more else 1.0
        is_known = self._cycle_steps > 1 or self._own_cycles > 1
        cycle_steps = self._cycle_steps if is_known else self.assumed_cycle_steps
        return Lag((more - fewer) / cycle_steps, 0.0, ratio, self._config)

    def weight(self, age: int, others_age: int) -> float:
        """Return s, from 0 to 1, for a model that catches up."""
        if is_behind(age, others_age, self.catch_up_ratio):
            return 0.0
        if not self._is_on or age >= others_age:
            return 1.0
        return self._rule.weight(self.lag(age, others_age))

    def mixing_factor(self, age: int, peers_age: int, delay: float) -> float:
        """Return what multiplies the mixing weight for a request that is `delay` cycles old."""
        if self.is_for_sleepers:
            return 1.0
        return self._rule.weight(self._lag_of_request(age, peers_age, delay))

    def _lag_of_request(self, age: int, peers_age: int, delay: float) -> Lag:
        lag = self.lag(age, peers_age)
        # the sender has trained on while its request was under way, which must not count twice
        missed = max(lag.missed - delay, 0.0) if peers_age < age else lag.missed
        return lag._replace(missed=missed, delay=delay)

    def knows(self, peer: str) -> bool:
        """Whether an earlier request of this peer is remembered."""
        return peer in self._at_request

    def on_request(self, peer: str, ours: Steps, theirs: Steps, delay: float = 0.0) -> bool:
        """Return whether the younger model has slept since that peer's last request, and has s < 1.

        That is true once for an absence, so a node that does not catch up, such as one of an
        earlier release, is averaged the next time. Other rules do not ask why it is behind.
        """
        before, now = self._at_request.get(peer), (ours, theirs)
        put_bounded(self._at_request, peer, now, self._limit)
        young, old = (0, 1) if ours.age < theirs.age else (1, 0)
        self._cycle_steps = max(ours.per_cycle, theirs.per_cycle, 1)
        if not self.is_for_sleepers:
            missed = self._lag_of_request(ours.age, theirs.age, delay).missed
            is_stale = (
                1 + self._config.fresh_cycles < AWAKE_SHARE * missed
                and self.weight(now[young].age, now[old].age) < 1
                and not self._was_discounted.get(peer)
            )
            put_bounded(self._was_discounted, peer, is_stale, self._limit)
            return is_stale
        if before is None:
            return False
        # The K of a first cycle is 1, and that of a loop without peers is large. Neither may make
        # a node that has trained look asleep.
        ran = max(now[young].own - before[young].own, 0) / max(before[young].per_cycle, 1)
        could = (now[old].own - before[old].own) / max(before[old].per_cycle, now[old].per_cycle, 1)
        has_slept = ran + 1 + self._config.fresh_cycles < AWAKE_SHARE * could
        return has_slept and self.weight(now[young].age, now[old].age) < 1


def caught_up(own: Vector, fresh: Vector, kept: float) -> Vector:
    """Return a peer's values with the share `kept` of the own, which need not be finite at 0."""
    return fresh + np.float32(kept) * (own - fresh) if kept else fresh
