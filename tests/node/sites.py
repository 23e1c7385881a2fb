"""Sites behind NATs and members without data, for tests in virtual time."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.config import PrivacyConfig
from p2pfl.core.events import MemberChanged
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.node import Node
from p2pfl.node.status import describe
from tests.node.swarm import Quadratic, Swarm

GOAL = np.random.default_rng(0).normal(size=100).astype(np.float32)
SITES = ("a1", "b2", "c3")
HOST, SECOND_HOST = "e5", "f6"


def start_site(swarm: Swarm, name: str, learner: Any = None, site: str = "", **options) -> Node:
    """Start a node that only nodes of its site can connect to; by default it is alone there."""

    def behind_nat(transport):
        transport.site = site or name
        return transport

    options.setdefault("gossip", {"exchanges_per_cycle": 1})  # half the cost
    return swarm.start(name, learner or Quadratic(GOAL, 0.02), around=behind_nat, **options)


def start_sites(swarm: Swarm, **options) -> list[Node]:
    return [start_site(swarm, name, **options) for name in SITES]


def start_host(swarm: Swarm, name: str = HOST, like: np.ndarray = GOAL, **options) -> Node:
    """Start a member without data, for a model of this size."""
    layout = Quadratic(like).layout
    return swarm.start(name, NoData(opaque_layout(layout.digest, layout.size)), **options)


def row(observer: Node, member: Node) -> dict[str, Any]:
    """What the status of one node says of another."""
    return next(one for one in describe(observer)["members"] if one["node"] == member.id)


def false_alarms(swarm: Swarm, name: str, since: float) -> list[MemberChanged]:
    """The times that a node has taken a member for suspect or dead."""
    changes = swarm.memories[name].of(MemberChanged)
    return [change for change in changes if change.at >= since and change.status != "alive"]


@dataclass
class CountedBudget:
    """Stands for a privacy budget: only its steps are counted."""

    config: PrivacyConfig
    steps_left: int
    spent = sigma = 1.0
    inherited = 0.0, 0.0

    def stated(self) -> tuple[float, float]:
        return self.spent, self.config.delta

    @property
    def share_left(self) -> float:
        return self.steps_left / self.config.steps


class Private(Quadratic):
    """Charges each step to a budget."""

    def __init__(self, privacy: dict[str, Any]) -> None:
        super().__init__(GOAL, 0.02)
        config = PrivacyConfig(**privacy)
        self.budget = CountedBudget(config, config.steps)

    def step(self, weights, steps, drift):
        self.budget.steps_left -= steps
        return super().step(weights, steps, drift)
