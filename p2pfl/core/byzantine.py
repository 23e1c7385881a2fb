"""What a received model may do: a filter for broken ones, and one for members that may lie.

Members that may fail but do not lie: a model so far away that it can only be broken is stopped
(`DistanceFilter.farthest`).

Members that may lie (`fault_model = "byzantine"`, PROTOCOL section 4), with the rule `clip`: a
model farther than `reach` times our own norm is refused (BALANCE without its decay, Fang et al.,
CCS 2024, arXiv:2406.10416), and of what passes the difference is shortened to a clip radius that
both ends agree on, a quantile of the distances this node has measured itself (self-centred
clipping: He, Karimireddy & Jaggi 2022, arXiv:2202.01545). With the other rules a model waits until
there are enough to be aggregated together (`aggregation.py`).

Rule of the file: models are judged by numbers measured here, never by a peer's word alone; of each
peer the newest counts, so however often the Byzantine speak, they are a fifth of the quantile's
sample and no more. It changes no weights; the books of an exchange are `exchange.py`'s.
"""

from __future__ import annotations

import math

from p2pfl.config import RobustConfig
from p2pfl.core.aggregation import CLIP, is_enough
from p2pfl.core.codecs import Encoded
from p2pfl.core.events import REJECTED
from p2pfl.core.limits import smoothed
from p2pfl.core.messages import CatchUp, CaughtUp, Exchange, Flow, ModelReply, Reason, Reply
from p2pfl.core.mixing import FlowNorm, MixResult, squared
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.reply_cache import OpenExchange

BROKEN = 30.0
"""A model so many times as far away as we are from zero, or usually from others, is broken."""
STRIDES = 4.0
"""A model so many training cycles away is within reach, whatever its norm."""
SHORTER = 0.6
"""The clip is so much of the quantile: a smaller quantile would do as much against ALIE (0.93 where
the quantile itself gives 0.88), but below the share of the hostile they choose it: 12 % with 20 %
hostile, and `mimic` takes accuracy from 0.95 to 0.41."""
ROUNDING = 1.05
"""A codec's rounding may lengthen what was shortened to the clip radius by a little."""

_KNOWN_LEAST = 4
"""Peers whose distance was measured before a quantile of them means anything."""
_UNTRIED = 0.1
"""Of the reach, what a difference counts for until then: after every restart a node is here."""


def distance_and_norm(x: Vector, received: Encoded) -> tuple[float, float]:
    """Of a received model v: |v - x| and |x|; both (d,) float32, in pieces."""
    away = own = 0.0
    for at in chunks(x.size):
        mine = x[at]
        own += squared(mine)
        away += squared(received.values(at) - mine)
    return math.sqrt(away), math.sqrt(own)


class DistanceFilter:
    """What one node knows of the distances between models.

    Args:
        config: of robust mode; its quantile and reach.
        limit: peers told apart; the one measured longest ago is forgotten first.

    Attributes:
        norm: largest l2 norm that our own weights had when they were measured; 0 if never. The
            present one would do, but for a swarm that is pushed towards zero: as it shrinks, so
            would its reach, until honest nodes refuse each other (20 % answering with -x: accuracy
            0.10, with the largest 0.94).
        trained: how far our own training moves in a cycle, on average.
        refused_by: peers that refused us for our distance, since one last mixed with us.
    """

    def __init__(self, config: RobustConfig, limit: int) -> None:
        self.norm = self.trained = 0.0
        self.refused_by: set[str] = set()
        self._config, self._limit = config, limit
        self._peers: dict[str, tuple[float, int]] = {}
        self._usual = 0.0

    def passed(self, peer: str, distance: float, age: int) -> None:
        """A model of `peer` was mixed; it was so far away, and said to be so old."""
        self.usual(distance)
        self._peers.pop(peer, None)
        if len(self._peers) >= self._limit:
            del self._peers[next(iter(self._peers))]
        self._peers[peer] = (distance, age)
        self.refused_by.clear()

    def measured(self, norm: float) -> None:
        """Our own weights have this norm now."""
        if math.isfinite(norm):
            self.norm = max(self.norm, norm)

    def usual(self, distance: float) -> None:
        """A model was mixed, whoever sent it; it was so far away."""
        if math.isfinite(distance):
            self._usual = smoothed(self._usual, distance)

    def farthest(self) -> float:
        """Beyond this distance a model is broken, whatever its owner means; inf if unknown."""
        usual = max(self.norm, self._usual)
        return BROKEN * usual if usual > 0 else math.inf

    @property
    def reach(self) -> float:
        """Beyond this distance a model is refused in robust mode.

        When learning begins a few cycles take honest models farther apart than their norm says.
        """
        return max(self._config.max_distance * self.norm, STRIDES * self.trained)

    def clip(self) -> float:
        """A difference counts for so much at most; > 0 once our own norm is known."""
        if len(self._peers) < _KNOWN_LEAST:
            return self.reach * _UNTRIED
        distances = sorted(distance for distance, _ in self._peers.values())
        # between two of them as numpy's quantile, which takes ten times as long for so few
        below, part = divmod(self._config.quantile * (len(distances) - 1), 1)
        near, far = (distances[min(int(below) + i, len(distances) - 1)] for i in (0, 1))
        return min(SHORTER * (near + part * (far - near)), self.reach)

    def plausible_age(self, claimed: int) -> int:
        """An age that one peer claims, as far as most others bear it out; 0 while few are known."""
        if len(self._peers) < _KNOWN_LEAST:
            return 0
        ages = sorted(age for _, age in self._peers.values())
        return min(claimed, ages[(len(ages) - 1) // 2])

    def needs_resync(self) -> bool:
        """Whether so many peers refused us in a row that the stray one must be us."""
        return len(self.refused_by) >= self._config.rescue_after


class ByzantineFilter:
    """Decides what becomes of a model in robust mode.

    Args:
        config: how models are mixed.
        distances: of the same node.

    Attributes:
        arrived: (d,) models by peer that wait to be aggregated together, each used once.
    """

    def __init__(self, config: RobustConfig, distances: DistanceFilter) -> None:
        self.config = config
        self.arrived: dict[str, Vector] = {}
        self._distances = distances

    @property
    def clips(self) -> bool:
        """Whether each model is mixed alone, clipped, instead of together with others."""
        return self.config.rule == CLIP

    def lie(self, pending: OpenExchange, answer: Reply) -> MixResult | None:
        """What an answer is that no honest member gives in robust mode; None if it may be."""
        match answer:
            case Flow() if self.clips:
                moved = FlowNorm()
                for at in chunks(answer.payload.size):
                    moved.takes(squared(answer.payload.values(at)))
                distance, reach = moved.norm / pending.weight, ROUNDING * pending.clip
                if distance <= reach:
                    return None
                return MixResult(f"{REJECTED}{Reason.CLIP}", distance=distance, reach=reach)
            case ModelReply() if not self.clips:
                return None
            case Flow() | ModelReply() | CatchUp() | CaughtUp():
                return MixResult("ignored")  # a member in another mode
        return None

    def shortened(self, peer: str, x: Vector, ask: Exchange) -> float | MixResult:
        """What the weight of a model is multiplied with, in (0, 1]; or why it is not mixed.

        Args:
            peer: whose model it is; if it passes, its distance is known from now on.
            x: (d,) float32, our own weights.
            ask: with the peer's model and its clip.
        """
        distance, norm = distance_and_norm(x, ask.payload)
        self._distances.measured(norm)
        reach = self._distances.reach
        if distance > reach:
            return MixResult(f"{REJECTED}{Reason.DISTANCE}", distance=distance, reach=reach)
        clip = min(self._distances.clip(), ask.clip or math.inf)
        self._distances.passed(peer, distance, ask.age)
        return min(1.0, clip / distance) if distance > 0 else 1.0

    def keep(self, peer: str, x: Vector, model: Encoded, age: int) -> MixResult:
        """Keep a fresh model until there are enough to be aggregated; each is used once."""
        distance, norm = distance_and_norm(x, model)
        self._distances.measured(norm)
        farthest = self._distances.farthest()
        if distance > farthest:
            return MixResult(f"{REJECTED}{Reason.NORM}", distance=distance, reach=farthest)
        self._distances.passed(peer, distance, age)
        self.arrived.pop(peer, None)
        if len(self.arrived) >= self.config.window - 1:
            del self.arrived[next(iter(self.arrived))]
        self.arrived[peer] = model.values()
        return MixResult("swap")

    def take_window(self, neighbours: int) -> dict[str, Vector] | None:
        """The models that are to be aggregated now, (d,) each, if there are enough.

        Args:
            neighbours: that could have sent one: where they are few, no more are waited for than
                there are, as long as the rule holds with those.
        """
        wanted = min(self.config.window - 1, neighbours)
        if len(self.arrived) < max(wanted, 1) or not is_enough(self.config, len(self.arrived)):
            return None
        arrived, self.arrived = self.arrived, {}
        return arrived
