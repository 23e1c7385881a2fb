"""The choices of `gossip.staleness_rule`: how much a stale model counts, from 0 to 1.

`staleness.py` applies them. The polynomial and the hinge are those of FedAsync (Xie, Koyejo, Gupta,
arXiv:1903.03934, section 5.2), with a training cycle in place of an update at its server.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfl.config import GossipConfig
from p2pfl.support.registry import Registry

HORIZON_CYCLES = 40
"""The default rule counts ages from so long before a model fell behind, however old the swarm."""
STALE_AGE = 0.8
"""A model with this share of its peer's age counts in full, since catching up costs the
momentum."""
STEEPNESS = 8
"""Multiplies `gossip.staleness_exponent`, so that by default little is left of half the age."""


class Lag(NamedTuple):
    """How far the less trained model of an exchange is behind the other.

    Attributes:
        missed: the training that it lacks, in cycles of the faster node.
        delay: the cycles that the exchange spends in transit; 0 while a model catches up.
        age_ratio: its steps over those of the other model, from 0 to 1.
        config: the node's table `[gossip]`.
    """

    missed: float
    delay: float
    age_ratio: float
    config: GossipConfig


type Discount = Callable[[Lag], float]


RULES = Registry[Discount]("staleness rule")


def rule(name: str) -> Callable[[Discount], Discount]:
    """Register a function from a `Lag` to the weight of a stale model; at 1 it counts in full."""
    return RULES.register(name)


@rule("catch-up")
def catch_up(lag: Lag) -> float:
    """Fall from 1 at `STALE_AGE` to 0 at `gossip.catch_up_ratio`; it applies to sleepers only."""
    least = lag.config.catch_up_ratio
    ratio = HORIZON_CYCLES / (HORIZON_CYCLES + lag.missed)
    if ratio >= STALE_AGE or not 0 < least < STALE_AGE:
        return 1.0
    place = max(ratio - least, 0) / (STALE_AGE - least)
    return float(place ** (STEEPNESS * lag.config.staleness_exponent))


@rule("plain")
def plain(_: Lag) -> float:
    """Count every model in full."""
    return 1.0


@rule("polynomial")
def polynomial(lag: Lag) -> float:
    """FedAsync's (1 + t)^-a, where a is `gossip.staleness_exponent`."""
    return float((1 + lag.missed + lag.delay) ** -lag.config.staleness_exponent)


@rule("hinge")
def hinge(lag: Lag) -> float:
    """FedAsync's 1 / (1 + a (t - b)) beyond b cycles, with a = 10 and b = 4."""
    return 1 / (1 + 10 * max(lag.missed + lag.delay - 4, 0))
