"""Staleness-aware averaging: a model counts less, the more of the training it has missed.

Averaging a model that has slept drags its peers back, and late in a schedule they cannot recover.
So a stale model x first catches up with its peer's v, alone, and is averaged only after that:

    x = v + s (x - v)       s falls from 1 to 0 with the ratio of their ages

At `gossip.catch_up_ratio` s is 0, and any model is replaced, as a newcomer's is. Above that, the
ages do not tell a sleeper from a slow device, or from the slower side of a split, whose training
must be kept. Those have trained for about as long as the peer, and a sleeper has not. Requests
state the steps and their speed, so no clocks are compared.

Ages as weights: Hegedűs, Danner, Jelasity, DAIS 2019. Polynomial weights: FedAsync,
arXiv:1903.03934, section 5.2.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from p2pfl.config import GossipConfig
from p2pfl.core.generations import is_behind, steps_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters import Vector

STALE_AGE = 0.8
"""A model with this share of its peer's age counts in full, since catching up costs a download,
the momentum and the drift correction."""
STEEPNESS = 8
"""Multiplies `gossip.staleness_exponent`, so that by default little is left of half the age."""
AWAKE_SHARE = 0.25
"""A node has slept if it trained for under this share of its peer's cycles."""
MASS_SHARE = 0.3
"""A member with this share of all mass is not discounted, nor is one of two, since the rest forget
too much without it. With very skewed classes, two equal members would lose 7 points, and three
would lose 4."""


class Steps(NamedTuple):
    """What a request states of its sender's training: its age, and its steps.

    Attributes:
        per_s: steps a second; 0 from a node without the drift correction, which states none.
    """

    age: int
    own: int
    per_cycle: int
    per_s: float = 0.0

    def cycle_over(self, other: Steps) -> float:
        """Return how many times longer a cycle lasts than the other's; 1 if that is not known."""
        if not (self.per_s and other.per_s):
            return 1.0
        return self.per_cycle / self.per_s * other.per_s / max(other.per_cycle, 1)


class Staleness:
    """Weighs the younger model of an exchange, and remembers the latest request of each peer.

    Args:
        limit: how many peers are remembered.
        trusts_one_peer: false in robust mode, where no claim of a peer may discount a model.
    """

    def __init__(self, config: GossipConfig, limit: int, *, trusts_one_peer: bool) -> None:
        self._config = config
        self._limit = limit
        self._is_on = trusts_one_peer and config.catch_up_ratio > 0
        self._at_request: dict[str, tuple[Steps, Steps]] = {}

    def weight(self, age: int, others_age: int) -> float:
        """Return s, from 0 to 1, for a model that has slept."""
        least = self._config.catch_up_ratio
        if is_behind(age, others_age, least):
            return 0.0
        if not (self._is_on and is_behind(age, others_age, STALE_AGE)):
            return 1.0
        place = max(steps_of(age) / steps_of(others_age) - least, 0) / (STALE_AGE - least)
        return float(place ** (STEEPNESS * self._config.staleness_exponent))

    def knows(self, peer: str) -> bool:
        """Whether an earlier request of this peer is remembered."""
        return peer in self._at_request

    def on_request(self, peer: str, ours: Steps, theirs: Steps) -> bool:
        """Return whether the younger model has slept since that peer's last request, and has s < 1.

        That is true once for an absence, so a node that does not catch up, such as one of an
        earlier release, is averaged the next time.
        """
        before, now = self._at_request.get(peer), (ours, theirs)
        put_bounded(self._at_request, peer, now, self._limit)
        young, old = (0, 1) if ours.age < theirs.age else (1, 0)
        if before is None or self.weight(now[young].age, now[old].age) == 1:
            return False
        # The K of a first cycle is 1, and that of a loop without peers is large. Neither may make
        # a node that has trained look asleep.
        ran = max(now[young].own - before[young].own, 0) / max(before[young].per_cycle, 1)
        ran *= max(before[young].cycle_over(before[old]), 1)
        could = (now[old].own - before[old].own) / max(before[old].per_cycle, now[old].per_cycle, 1)
        return ran + 1 + self._config.fresh_cycles < AWAKE_SHARE * could


def caught_up(own: Vector, fresh: Vector, kept: float) -> Vector:
    """Return a peer's values with the share `kept` of the own, which need not be finite at 0."""
    return fresh + np.float32(kept) * (own - fresh) if kept else fresh
