"""Staleness-aware averaging: a model counts less, the more of the training it has missed.

Averaging a model that has slept drags its peers back, and late in a schedule they cannot recover.
So a stale model x first catches up with its peer's v, alone, and is averaged only after that:

    x = v + s (x - v)       s falls from 1 to 0 with the cycles that x has missed

`Staleness.judge` decides s, and has all conditions. A newcomer's model is replaced. Any other is
discounted only if its node has slept, which the models' training times tell (`TrainingTime`).

That is the rule `catch-up`. Any other (`staleness_rules.py`) gives s for every model that is more
than a few cycles behind, whatever the cause, and also scales the mixing weight of each exchange.

Ages as weights: Hegedűs, Danner, Jelasity, DAIS 2019.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from p2pfl.config import GossipConfig
from p2pfl.core.exchange.staleness_rules import RULES, STALE_AGE, Lag, catch_up
from p2pfl.core.exchange.weighting import Surroundings
from p2pfl.core.generations import is_behind, steps_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters import Vector
from p2pfl.support.registry import checked_share, guarded

AWAKE_SHARE = 0.25
"""A node has slept if it has trained for under this share of the time since it met its peer."""
MASS_SHARE = 0.3
"""A member with this share of all mass is not discounted, since the rest forget too much without
it. Where they keep its classes, it takes a half."""
DOWNLOAD_MODELS = 20
"""A model that travels in parts is downloaded only after an absence in which one part a cycle would
have carried so many models, or that was a large part of all its training."""

_EXTENSION = "time"
_FORMAT = struct.Struct("<Qdf")
_SECONDS_MAX = 1e10
_TICK_MAX_S = 0.5
"""A node that misses its ticks for longer is frozen or asleep."""
_STRANGER = ""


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
        time: for how long the model has been in training.
        has_learnt: an own update has moved the weights; steps that move nothing cannot be missed.
        keeps_classes: the node's training keeps the classes of absent members.
        is_for_sleepers: the rule is `catch-up`, which discounts no model that has trained.
        catch_up_ratio: below this share of its peer's age, a model is replaced.
        assumed_cycle_steps: stands for the length of a cycle until one is known. The first cycle
            after each start has a single step, and counted in those, a lag would be in steps.
    """

    def __init__(self, config: GossipConfig, limit: int, *, trusts_one_peer: bool) -> None:
        self.time = TrainingTime(limit)
        self.has_learnt = self.keeps_classes = False
        self._config = config
        self._limit = limit
        self._is_on = trusts_one_peer
        self._rule = guarded(
            f"staleness rule '{config.staleness_rule}'",
            RULES.find(config.staleness_rule),
            checked_share,
        )
        self.is_for_sleepers = self._rule is catch_up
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
        return self._rule(self.lag(age, others_age))

    def mixing_factor(self, age: int, peers_age: int, delay: float) -> float:
        """Return what multiplies the mixing weight for a request that is `delay` cycles old."""
        if self.is_for_sleepers:
            return 1.0
        return self._rule(self._lag_of_request(age, peers_age, delay))

    def _lag_of_request(self, age: int, peers_age: int, delay: float) -> Lag:
        lag = self.lag(age, peers_age)
        # the sender has trained on while its request was under way, which must not count twice
        missed = max(lag.missed - delay, 0.0) if peers_age < age else lag.missed
        return lag._replace(missed=missed, delay=delay)

    def judge(
        self,
        peer: str,
        ours: Steps,
        theirs: Steps,
        swarm: Surroundings,
        *,
        share: float,
        delay: float,
        delay_s: float,
        now: float,
    ) -> float:
        """Return s for the younger model of a request; at 1 the two are simply averaged.

        Args:
            share: of the model that the request carries; 1 if no download would be needed.
            delay, delay_s: the usual round trip of such a request, in cycles and in seconds.
        """
        self._cycle_steps = max(ours.per_cycle, theirs.per_cycle, 1)
        ages = min(ours.age, theirs.age), max(ours.age, theirs.age)
        has_slept = self._has_slept(peer, ours, theirs, delay_s, now)
        was_discounted = self._was_discounted.pop(peer, False)
        if ours.age != theirs.age and is_behind(*ages, self.catch_up_ratio):
            return 0.0  # it is a newcomer's, or from before a restore
        if self.is_for_sleepers and not has_slept:
            return 1.0  # it is current, from a slow device, or from the other side of a split
        lag = self._lag_of_request(ours.age, theirs.age, delay)
        if AWAKE_SHARE * lag.missed <= 1 + self._config.fresh_cycles:
            return 1.0
        if was_discounted:
            return 1.0  # its node could not catch up, or has other rules
        if self.is_for_sleepers:
            if share < 1 and share * lag.missed < DOWNLOAD_MODELS and lag.age_ratio >= STALE_AGE:
                return 1.0  # a nap is not worth a download
            mass = swarm.mass_share(peer if theirs.age < ours.age else None)
            if mass >= (0.5 if self.keeps_classes else MASS_SHARE):
                return 1.0
        weight = self.weight(*ages)
        put_bounded(self._was_discounted, peer, weight < 1, self._limit)
        return weight

    def _has_slept(self, peer: str, ours: Steps, theirs: Steps, delay_s: float, now: float) -> bool:
        """Note a request, and return whether the younger model has slept since the two last met."""
        before, steps = self._at_request.get(peer), (ours, theirs)
        put_bounded(self._at_request, peer, steps, self._limit)
        young, old = (0, 1) if ours.age < theirs.age else (1, 0)
        own = self.time.read(peer, ours.age, now)
        self.time.on_met(peer)
        if told := self.time.stated.get(peer):
            times = own, told
            missed_s = times[old].seconds - times[young].seconds - delay_s
            if missed_s > (1 - AWAKE_SHARE) * times[old].apart_s:
                return True
            # a frozen node makes up some time with the requests that have waited for it
            is_far = missed_s > AWAKE_SHARE * times[old].apart_s
        else:
            is_far = is_behind(steps[young].age, steps[old].age, STALE_AGE)
        # Counts of cycles may take a slow device for a sleeper, so they are believed only if the
        # models are far apart too.
        if before is None or not (is_far and self.has_learnt):
            return False
        # The K of a first cycle is 1, and that of a loop without peers is large. Neither may make
        # a node that has trained look asleep.
        ran = max(steps[young].own - before[young].own, 0) / max(before[young].per_cycle, 1)
        longest = max(before[old].per_cycle, steps[old].per_cycle, 1)
        could = (steps[old].own - before[old].own) / longest
        return ran + 1 + self._config.fresh_cycles < AWAKE_SHARE * could


class Reading(NamedTuple):
    """A model's age and time, and for how long it has trained since it last met one peer."""

    age: int
    seconds: float
    apart_s: float


class TrainingTime:
    """A logical clock of the seconds for which a model has been in training.

    Ages do not tell a sleeper from a slow device, or from the slower side of a split. This clock
    does, since it runs equally fast wherever a node is awake and may train. A node that reaches the
    age of a peer's model takes that model's time too. No devices' clocks are compared.

    Args:
        limit: how many peers are remembered.

    Attributes:
        stated: the reading that came with the latest weights, by their sender.
    """

    def __init__(self, limit: int) -> None:
        self.stated: dict[str, Reading] = {}
        self._limit = limit
        self._seconds = self._lived_s = 0.0  # the latter omits what the node has slept through
        self._met_at = {_STRANGER: 0.0}
        self._read_at, self._runs_until = 0.0, -math.inf
        self._ahead: Reading | None = None
        self._was_replaced = False

    def tick(self, now: float) -> None:
        """Keep the clock running; call it several times a second while the node may train."""
        self.read(_STRANGER, 0, now)
        self._runs_until = now + _TICK_MAX_S

    def read(self, peer: str, age: int, now: float) -> Reading:
        """Return the reading of the own model, which has this age, for a peer."""
        passed_s = max(min(now, self._runs_until) - self._read_at, 0.0)
        self._read_at = now
        self._seconds += passed_s
        self._lived_s += passed_s
        if (ahead := self._ahead) is not None and ahead.age <= age:
            jump_s = max(ahead.seconds - self._seconds, 0.0)
            self._seconds += jump_s
            if not self._was_replaced:
                # A running clock jumps when a split heals. That counts twice, so that the rest of
                # this node's side seems to have missed half of the time at most, and is averaged.
                self._lived_s += jump_s * (2 if now < self._runs_until else 1)
            self._ahead, self._was_replaced = None, False
        return Reading(age, self._seconds, self._lived_s - self._met_at.get(peer, 0.0))

    def on_met(self, peer: str) -> None:
        """Note an exchange with a peer."""
        if peer in self._met_at:
            self._met_at[peer] = self._lived_s
        else:
            put_bounded(self._met_at, peer, self._lived_s, self._limit)

    def on_replaced(self) -> None:
        """Note that the model has caught up with a peer's."""
        self._was_replaced = True

    def extensions(self, peer: str, age: int, now: float) -> dict[str, bytes]:
        """Return what goes with the own weights to a peer."""
        return {_EXTENSION: _FORMAT.pack(*self.read(peer, age, now))}

    def on_weights(self, peer: str, extensions: Mapping[str, bytes], age: int, now: float) -> None:
        """Take what has come with a peer's weights, while the own model has this age."""
        data = extensions.get(_EXTENSION, b"")
        told = Reading(*_FORMAT.unpack(data)) if len(data) == _FORMAT.size else None
        self.stated = {}
        if told and 0 <= told.seconds < _SECONDS_MAX and 0 <= told.apart_s < _SECONDS_MAX:
            self.stated = {peer: told}
            if self._ahead is not None:
                self.read(peer, age, now)
            if told.seconds > self._seconds:
                self._ahead = told

    def saved(self, age: int, now: float) -> tuple[float, dict[str, float]]:
        """Return the seconds, and those apart from each peer; the empty id stands for any other."""
        own = self.read(_STRANGER, age, now)
        return own.seconds, {peer: self._lived_s - at for peer, at in self._met_at.items()}

    def restore(self, seconds: float, apart_s: Mapping[str, float]) -> None:
        """Continue from what `saved` has returned."""
        self._seconds, self._lived_s = seconds, max(apart_s.values(), default=0.0)
        self._met_at |= {peer: self._lived_s - one for peer, one in apart_s.items()}


def caught_up(own: Vector, fresh: Vector, kept: float) -> Vector:
    """Return a peer's values with the share `kept` of the own, which need not be finite at 0."""
    return fresh + np.float32(kept) * (own - fresh) if kept else fresh
