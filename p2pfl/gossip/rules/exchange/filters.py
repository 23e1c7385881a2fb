"""What the fault model decides about received models.

`CrashFilter` trusts members and stops only corrupt models. `ByzantineFilter` (`byzantine.py`) is
robust mode, with the same members. The exchange asks its filter, and does not know which it has.
"""

from __future__ import annotations

import math

from p2pfl.core.codecs import Encoded
from p2pfl.core.events import Outcome
from p2pfl.core.exchange.mixing import MixResult
from p2pfl.core.parameters import Vector
from p2pfl.core.wire.messages import Exchange, Reply
from p2pfl.gossip.rules.exchange.byzantine import Admitted, DistanceFilter
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange

_SCALE_SIZE = 64
"""Smallest model whose norm indicates its scale; fewer values may all be near zero by chance."""


class CrashFilter:
    """Judges the models of peers under the crash fault model; it never changes weights.

    Attributes:
        needs_whole: a model is judged once it has arrived whole, so there are no parts.
        trusts_one_peer: the model of a single peer may replace ours.
        has_scale: distances are judged by the norm of our weights, of which there are `size`.
    """

    needs_whole = False
    trusts_one_peer = True

    def __init__(self, distances: DistanceFilter, size: int) -> None:
        self.has_scale = size >= _SCALE_SIZE
        self._distances = distances

    def plausible_age(self, claimed: int) -> int:
        """Return how much of a claimed age is believed: all of it."""
        return claimed

    def request_clip(self) -> float:
        """Return the distance that our request allows for its flow; 0 for any."""
        farthest = self._distances.farthest()
        return farthest if math.isfinite(farthest) else 0.0

    def judge(self, peer: str, x: Vector, request: Exchange) -> Admitted:
        """Admit a request's model for mixing into x until it proves corrupt to either end."""
        return Admitted(max_distance=min(self._distances.farthest(), request.clip or math.inf))

    def on_mixed(self, distance: float) -> None:
        """Record the distance of an admitted model, which is known once it has been mixed."""
        if self.has_scale:
            self._distances.record_distance(distance)

    def check_reply(self, pending: OpenExchange, reply: Reply) -> MixResult | None:
        """Reject no reply: a flow is checked while it is subtracted."""
        return None

    def keep(self, peer: str, x: Vector, model: Encoded, age: int) -> MixResult:
        """Ignore the model of a reply: it is that of a member in another mode."""
        return MixResult(Outcome.IGNORED)
