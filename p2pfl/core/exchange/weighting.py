"""Mixing rules: how far the two models of an exchange move towards each other.

The responder calls the rule that `gossip.mixing_rule` names. The lighter model then moves by that
share of their distance, and the heavier by less (`masses.py`), so their weighted mean is kept
whatever a rule returns. No exchange gets more than `gossip.mixing_weight`, and concurrent ones may
get less (`mixing.MixingBudget`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from p2pfl.config import GossipConfig
from p2pfl.support.registry import Registry


class Meeting(NamedTuple):
    """What the responder knows at an exchange.

    Attributes:
        staleness: how many cycles old the peer's model is by the time that it is mixed.
        usual_staleness: the round trip to that peer, in cycles.
        own_age, peer_age: the local steps in each model.
        own_samples, peer_samples: the training samples of each; 0 for a node that does not tell.
        own_degree, peer_degree: the neighbours of each. A peer that does not tell
            is taken to have as many as this node.
        config: the responder's table `[gossip]`.
    """

    staleness: float
    usual_staleness: float
    own_age: int
    peer_age: int
    own_samples: int
    peer_samples: int
    own_degree: int
    peer_degree: int
    config: GossipConfig


class Surroundings(Protocol):
    """What an exchange needs to know of the swarm around it; by default, of two equal nodes."""

    def samples(self, peer: str) -> tuple[int, int]:
        """Return the training samples of this node and of a peer; 0 for one that does not tell."""
        return 0, 0

    def degrees(self, peer: str) -> tuple[int, int]:
        """Return how many neighbours this node and a peer have."""
        return 1, 1

    def share_of_others(self, peer: str, nodes: int) -> float:
        """Return the share of the mean of so many nodes for which a peer's model stands."""
        return 0.5

    def mass_ratio(self, peer: str) -> float:
        """Return this node's mass over a peer's."""
        return 1.0

    def importance(self, peer: str) -> float:
        """Return how much a peer's model counts as a sample of the mean; 1 is usual."""
        return 1.0

    def mass_share(self, peer: str | None) -> float:
        """Return a peer's share of all mass, or this node's for None; 1 unless two others train."""
        return 1.0


class Pair(Surroundings):
    """The surroundings in a swarm of two, of which nothing more is known."""


type Weigh = Callable[[Meeting], float]


RULES = Registry[Weigh]("mixing rule")


def rule(name: str) -> Callable[[Weigh], Weigh]:
    """Register a function from a `Meeting` to a weight from 0 to 1; 0 declines the exchange."""
    return RULES.register(name)


@rule("staleness")
def by_staleness(meeting: Meeting) -> float:
    """Average in full: a stale model has caught up before it gets here (`staleness.py`)."""
    return meeting.config.mixing_weight
