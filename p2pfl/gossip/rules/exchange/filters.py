"""What the fault model decides about received models, behind one interface.

`CrashFilter` trusts members and stops only corrupt models. `ByzantineFilter` (`byzantine.py`) is
robust mode. The exchange asks its filter, and does not know which it has.
"""

from __future__ import annotations

import math
from typing import Protocol

from p2pfl.core.codecs import Encoded
from p2pfl.core.events import Outcome
from p2pfl.core.exchange.mixing import MixResult
from p2pfl.core.parameters import Vector
from p2pfl.core.wire.messages import Exchange, Reply
from p2pfl.gossip.rules.exchange.byzantine import Admitted, DistanceFilter, Withheld
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange

_SCALE_SIZE = 64
"""Smallest model whose norm indicates its scale; fewer values may all be near zero by chance."""


class ModelFilter(Protocol):
    """Judges the models of peers; it never changes weights.

    Attributes:
        needs_whole: a model is judged once it has arrived whole, so there are no parts.
        trusts_one_peer: the model of a single peer may replace ours.
        has_scale: distances are judged by the norm of our weights.
    """

    needs_whole: bool
    trusts_one_peer: bool
    has_scale: bool

    def plausible_age(self, claimed: int) -> int:
        """Return how much of a claimed age is believed."""
        ...

    def request_clip(self) -> float:
        """Return the distance that our request allows for its flow; 0 for any."""
        ...

    def judge(self, peer: str, x: Vector, request: Exchange) -> Admitted | Withheld:
        """Decide whether, and how far, a request's model is mixed into x, (d,) float32."""
        ...

    def on_mixed(self, distance: float) -> None:
        """Record the distance of an admitted model, which is known once it has been mixed."""
        ...

    def check_reply(self, pending: OpenExchange, reply: Reply) -> MixResult | None:
        """Return the rejection of a reply, otherwise None."""
        ...

    def keep(self, peer: str, x: Vector, model: Encoded, age: int) -> MixResult:
        """Buffer the model of a reply for aggregation; the outcome is `SWAP` if it was."""
        ...


class CrashFilter:
    """The `ModelFilter` of the crash fault model, for a model of `size` values."""

    needs_whole = False
    trusts_one_peer = True

    def __init__(self, distances: DistanceFilter, size: int) -> None:
        self.has_scale = size >= _SCALE_SIZE
        self._distances = distances

    def plausible_age(self, claimed: int) -> int:
        """All of it."""
        return claimed

    def request_clip(self) -> float:
        """The distance of a corrupt model."""
        farthest = self._distances.farthest()
        return farthest if math.isfinite(farthest) else 0.0

    def judge(self, peer: str, x: Vector, request: Exchange) -> Admitted:
        """Admit it until it proves corrupt to either end."""
        return Admitted(max_distance=min(self._distances.farthest(), request.clip or math.inf))

    def on_mixed(self, distance: float) -> None:
        """See `ModelFilter`."""
        if self.has_scale:
            self._distances.record_distance(distance)

    def check_reply(self, pending: OpenExchange, reply: Reply) -> None:
        """Reject none: a flow is checked while it is subtracted."""

    def keep(self, peer: str, x: Vector, model: Encoded, age: int) -> MixResult:
        """Ignore it: it is that of a member in another mode."""
        return MixResult(Outcome.IGNORED)
