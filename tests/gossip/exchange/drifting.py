"""A model with matrices for whole nodes, and a transport that notes what their exchanges carry."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.wire.messages import Exchange, Packet
from p2pfl.ports import Evaluation, Learner, Update
from tests.gossip.rules.low_rank.layouts import layout_of
from tests.node.swarm import TransportProxy


@dataclass
class Drifting(Learner):
    """Each step moves the weights the same way, whatever they are, so their sum is known."""

    seed: int
    speed: float = 1e-4
    layout: Layout = field(default_factory=lambda: layout_of((100, 150), (100,), statistics=4))

    def __post_init__(self) -> None:
        self.way = np.random.default_rng(self.seed).standard_normal(self.layout.size, np.float32)

    def initial(self) -> Vector:
        return np.full(self.layout.size, 0.1, np.float32)

    def step(self, weights: Vector, steps: int, drift: Vector | None) -> Update:
        return Update(self.way * np.float32(self.speed * steps), steps, 1.0, 0.1)

    def evaluate(self, weights: Vector) -> Evaluation:
        return Evaluation(1.0, 0.5, 1)


@dataclass
class Noting(TransportProxy):
    """Notes the recipient and the codec of each exchange that it sends."""

    sent: list[tuple[str, str]] = field(default_factory=list)

    async def request(self, address: str, packet: Packet, *args: Any) -> Packet:
        if isinstance(packet.body, Exchange):
            self.sent.append((packet.recipient, packet.body.payload.codec))
        return await self.inner.request(address, packet, *args)

    def codecs(self, to: str = "") -> list[str]:
        """Of the exchanges with one peer, or with all."""
        return [codec for peer, codec in self.sent if to in ("", peer)]
