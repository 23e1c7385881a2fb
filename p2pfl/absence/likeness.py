"""Tells whether the members of a swarm of loops have like data, so that none can be forgotten.

A loop states no classes, and has no test data by which to compare two models. But with like data,
each member's own updates add up to the way that the swarm's model has come. With other data they
also pull towards the member's own optimum, which the exchanges undo again and again.

Each member judges its own updates, and says so in the extension `alike`. Data count as unlike
wherever that is missing: at a task, or a private member.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters import squared
from p2pfl.core.wire.messages import Body, Exchange, Flow, Packet

if TYPE_CHECKING:
    from p2pfl.node.components import Components

_EXTENSION = "alike"
_SAMPLE = 4096
_COSINE_MIN = 0.95
"""Like data give about 0.98 while the model still learns fast, and another camera about 0.9."""
_MIXES_MIN = 20
"""In the first few cycles, the members pull the same way whatever their data."""


class Likeness:
    """A `Rider`, which follows a sample of the weights from the node's first exchange on."""

    def __init__(self, node: Components) -> None:
        self._node = node
        self._state = node.state
        size = node.layout.trained_size
        self._places = np.linspace(0, size - 1, min(size, _SAMPLE), dtype=int)
        self._stated: dict[str, bool] = {}
        self._begin()

    def _begin(self) -> None:
        self._first = self._state.weights.at(self._places)
        self._own = np.zeros_like(self._first)
        self._state.updates_at = self._places, self._own
        self._lineage, self._mixes = self._state.lineage, self._state.mixes

    def before_update(self) -> None:
        """Forget the steps that the node took before its first exchange, or on another model."""
        state = self._state
        if state.lineage != self._lineage or state.mixes == self._mixes:
            self._begin()

    def cosine(self) -> float:
        """Return that between the sum of the own updates and the model's whole movement."""
        moved = self._state.weights.at(self._places) - self._first
        lengths = math.sqrt(squared(moved) * squared(self._own))
        return float(moved @ self._own) / lengths if lengths else 0.0

    def _is_alike(self) -> bool:
        state = self._state
        is_known = state.lineage == self._lineage and state.mixes - self._mixes >= _MIXES_MIN
        return is_known and self.cosine() >= _COSINE_MIN

    def are_alike(self, members: Iterable[str]) -> bool:
        """Return whether each of these members has found its data to be like the swarm's."""
        peers = (one for one in members if one != self._node.id)
        return all(self._stated.get(one, False) for one in peers) and self._is_alike()

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """See `Rider`."""
        return {_EXTENSION: b""} if isinstance(body, Exchange | Flow) and self._is_alike() else {}

    def on_packet(self, packet: Packet) -> None:
        """See `Rider`."""
        if isinstance(packet.body, Exchange | Flow):
            limit = self._node.config.limits.max_peers
            put_bounded(self._stated, packet.sender, _EXTENSION in packet.extensions, limit)
