"""Filters for received models: against corrupt models, and against byzantine peers.

Under the crash fault model, only a model so distant that it must be corrupt is stopped
(`DistanceFilter.farthest`).

With `fault_model = "byzantine"` (PROTOCOL section 4) and the rule `clip`, a model farther away than
`max_distance` times our own norm is refused (BALANCE without its decay, Fang et al., CCS 2024,
arXiv:2406.10416). Otherwise the difference is clipped to a radius that both ends agree on, a
quantile of locally measured distances (self-centred clipping: He, Karimireddy & Jaggi 2022,
arXiv:2202.01545). Other rules buffer models until there are enough to aggregate (`aggregation.py`).

Decisions rest on local measurements, never on one peer's claim. Only each peer's latest distance
counts, so sending more often gains no influence on the quantile. Nothing here changes weights.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from p2pfl.config import RobustConfig
from p2pfl.config.sections import CLIP
from p2pfl.core.codecs import Encoded
from p2pfl.core.events import Outcome, rejected
from p2pfl.core.exchange.mixing import FlowNorm, MixResult
from p2pfl.core.limits import put_bounded, smoothed
from p2pfl.core.parameters import Vector, chunks, squared
from p2pfl.core.parameters.parts import Values
from p2pfl.core.wire.messages import (
    CatchUp,
    CaughtUp,
    Exchange,
    Flow,
    ModelReply,
    Reason,
    Refused,
    Reply,
)
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange

CORRUPT_FACTOR = 30.0
"""A model is corrupt beyond this multiple of our norm or of the mean distance to peers."""
REACH_UPDATES = 4.0
"""A model within this many training updates is always accepted."""
CLIP_FRACTION = 0.6
"""The clip radius as a fraction of the quantile, which leaves ALIE less room. A lower quantile
would do that too, but attackers control one that is below their share, as by `mimic`."""
CLIP_OF_PEERS = 1.25
"""The clip radius is at most this multiple of the peers' median radius.

All distances of a node that has strayed are large, and so is their quantile. Honest peers would
pull it back by their small radius while attackers push by its large one, ever farther."""
ROUNDING = 1.05
"""Tolerance on the clip radius for a codec's rounding."""

_MIN_PEERS = 4
"""Peers that must have been measured before quantiles are used."""
_INITIAL_CLIP_FRACTION = 0.1
"""The clip radius until then, as a fraction of the reach; applies after every restart."""
_VOTERS_PER_WITNESS = 3
"""The verdicts of the latest `rescue_after` times so many peers are remembered."""
_LASTING_REFUSALS = 10
"""So many refusals in a row by one peer are no passing disagreement, and cost one penalty point."""


class Admitted(NamedTuple):
    """A request's model is mixed.

    Attributes:
        max_distance: the flow is cut off once the model proves to be farther away.
        scale: clipping factor for the mixing weight.
    """

    max_distance: float = math.inf
    scale: float = 1.0


class Withheld(NamedTuple):
    """A request's model is not mixed: it is refused, or else it was buffered for aggregation."""

    result: MixResult
    refusal: Refused | None = None


def distance_and_norm(x: Values, received: Encoded) -> tuple[float, float]:
    """Return |v - x| and |x| for a received model v; both are (d,) float32."""
    away = own = 0.0
    for at in chunks(x.size):
        mine = x[at]
        own += squared(mine)
        away += squared(received.values(at) - mine)
    return math.sqrt(away), math.sqrt(own)


class DistanceFilter:
    """Statistics of the distances to peers' models, and the limits derived from them.

    Args:
        config: provides the quantile and `max_distance`.
        limit: maximum number of peers; the least recently measured is evicted.

    Attributes:
        norm: largest l2 norm our weights have had; 0 if unknown. With the current norm, an attack
            towards zero would shrink the reach until honest nodes refuse each other.
        update_norm: mean l2 norm of a training update.
        refused_by: peers that refused our model for its distance since the last successful mix.
        witnesses: how many peers could refuse it, where one-way links leave fewer than usual.
        may_be_split: one peer keeps refusing it; whoever acts on that resets this.
    """

    def __init__(self, config: RobustConfig, limit: int) -> None:
        self.norm = self.update_norm = 0.0
        self.refused_by: set[str] = set()
        self.witnesses = config.rescue_after
        self.may_be_split = False
        self._config, self._limit = config, limit
        self._refusals_in_a_row: dict[str, int] = {}
        self._peers: dict[str, tuple[float, int]] = {}
        self._radii: dict[str, float] = {}
        self._has_refused: dict[str, bool] = {}
        self._mean_distance = 0.0

    def record_peer(self, peer: str, distance: float, age: int) -> None:
        """Record the distance and claimed age of an accepted model of `peer`."""
        self.record_distance(distance)
        put_bounded(self._peers, peer, (distance, age), self._limit)
        self.record_acceptance(peer)

    def record_acceptance(self, peer: str) -> None:
        """Record that `peer` mixed its model with ours."""
        self.refused_by.clear()
        self._refusals_in_a_row.pop(peer, None)
        self._record_verdict(peer, has_refused=False)

    def record_refusal(self, peer: str) -> None:
        """Record that `peer` refused our model for its distance."""
        self.refused_by.add(peer)
        self._record_verdict(peer, has_refused=True)
        refusals = self._refusals_in_a_row.get(peer, 0) + 1
        put_bounded(self._refusals_in_a_row, peer, refusals, self._limit)
        self.may_be_split |= refusals % _LASTING_REFUSALS == 0

    def keeps_refusing(self, peer: str) -> bool:
        """Whether `peer` has refused our model many times since the two last mixed."""
        return self._refusals_in_a_row.get(peer, 0) >= _LASTING_REFUSALS

    def _record_verdict(self, peer: str, *, has_refused: bool) -> None:
        voters = _VOTERS_PER_WITNESS * self._config.rescue_after
        put_bounded(self._has_refused, peer, has_refused, voters)

    def forget_verdicts(self) -> None:
        """Start anew after a resync, or an attempt at one."""
        self.refused_by.clear()
        self._has_refused.clear()

    def record_radius(self, peer: str, radius: float) -> None:
        """Record the clip radius in an accepted request of `peer`; 0 stands for none."""
        put_bounded(self._radii, peer, radius or math.inf, self._limit)

    def record_norm(self, norm: float) -> None:
        """Record the current norm of our own weights."""
        if math.isfinite(norm):
            self.norm = max(self.norm, norm)

    def record_distance(self, distance: float) -> None:
        """Add the distance of a mixed model to the moving average."""
        if math.isfinite(distance):
            self._mean_distance = smoothed(self._mean_distance, distance)

    def farthest(self) -> float:
        """Return the distance beyond which a model counts as corrupt; inf if unknown."""
        usual = max(self.norm, self._mean_distance)
        return CORRUPT_FACTOR * usual if usual > 0 else math.inf

    @property
    def reach(self) -> float:
        """The distance beyond which robust mode refuses a model.

        Early in training, a few updates move honest models farther apart than their norm allows.
        """
        return max(self._config.max_distance * self.norm, REACH_UPDATES * self.update_norm)

    def clip(self) -> float:
        """Return the clip radius; > 0 once our own norm is known."""
        distances = sorted(distance for distance, _ in self._peers.values())
        if len(distances) < _MIN_PEERS or distances[-1] == 0:
            return self.reach * _INITIAL_CLIP_FRACTION
        # interpolates like np.quantile, which is ten times slower for so few values
        below, part = divmod(self._config.quantile * (len(distances) - 1), 1)
        near, far = (distances[min(int(below) + i, len(distances) - 1)] for i in (0, 1))
        radii = sorted(self._radii.values()) or [math.inf]
        of_peers = CLIP_OF_PEERS * radii[len(radii) // 2]
        # many peers may hold copies of our own model; a radius of 0 would reject every honest flow
        usual = near + part * (far - near) or next(one for one in distances if one > 0)
        return min(CLIP_FRACTION * usual, of_peers, self.reach)

    def plausible_age(self, claimed: int) -> int:
        """Cap a claimed age at the peers' median age; 0 while too few peers are known."""
        if len(self._peers) < _MIN_PEERS:
            return 0
        ages = sorted(age for _, age in self._peers.values())
        return min(claimed, ages[(len(ages) - 1) // 2])

    def needs_resync(self) -> bool:
        """Whether our model must be the outlier: several peers in a row refused it, or most did.

        Attackers go on accepting a model that has strayed. They would interrupt every row of
        refusals, and be the only ones to move the model.
        """
        enough = self._config.rescue_after
        refusals = sum(self._has_refused.values())
        is_outvoted = refusals >= enough and 2 * refusals > len(self._has_refused)
        return is_outvoted or len(self.refused_by) >= min(enough, self.witnesses)


class ByzantineFilter:
    """The filter of robust mode: it accepts, clips, buffers or rejects received models.

    Args:
        config: how models are mixed.
        distances: of the same node.

    Attributes:
        window: (d,) models by peer that await aggregation; each is used once.
    """

    needs_whole = True
    trusts_one_peer = False
    has_scale = True

    def __init__(self, config: RobustConfig, distances: DistanceFilter) -> None:
        self.config = config
        self.window: dict[str, Vector] = {}
        self._distances = distances

    @property
    def clips(self) -> bool:
        """Whether each model is mixed alone, clipped, instead of together with others."""
        return self.config.rule == CLIP

    def plausible_age(self, claimed: int) -> int:
        """See `DistanceFilter.plausible_age`."""
        return self._distances.plausible_age(claimed)

    def request_clip(self) -> float:
        """The clip radius."""
        return self._distances.clip()

    def judge(self, peer: str, x: Vector, request: Exchange) -> Admitted | Withheld:
        """Clip a request's model or buffer it, as the rule says; its payload must be complete."""
        if not self.clips:
            kept = self.keep(peer, x, request.payload, request.age)
            is_kept = kept.outcome == Outcome.SWAP
            return Withheld(kept, None if is_kept else Refused(Reason.NORM, "broken"))
        scale = self.clip_factor(peer, x, request)
        if isinstance(scale, MixResult):
            detail = f"{scale.distance:.3g} away, expected at most {scale.reach:.3g}"
            return Withheld(scale, Refused(Reason.DISTANCE, detail))
        return Admitted(scale=scale)

    def on_mixed(self, distance: float) -> None:
        """Nothing: `judge` has recorded it."""

    def check_reply(self, pending: OpenExchange, reply: Reply) -> MixResult | None:
        """Return the rejection of a reply that is invalid in robust mode, otherwise None."""
        match reply:
            case Flow() if self.clips:
                moved = FlowNorm()
                for at in chunks(reply.payload.size):
                    moved.try_add(squared(reply.payload.values(at)))
                distance, reach = moved.norm / pending.weight, ROUNDING * pending.clip
                if distance <= reach:
                    return None
                return MixResult(rejected(Reason.CLIP), distance=distance, reach=reach)
            case ModelReply() if not self.clips:
                return None
            case Flow() | ModelReply() | CatchUp() | CaughtUp():
                return MixResult(Outcome.IGNORED)  # a member in another mode
        return None

    def clip_factor(self, peer: str, x: Vector, request: Exchange) -> float | MixResult:
        """Return the clipping factor for the mixing weight, in (0, 1], or the rejection.

        Args:
            peer: the initiator; the distance of an accepted model is recorded for it.
            x: (d,) float32, our own weights.
            request: carries the peer's model and clip radius.
        """
        distance, norm = distance_and_norm(x, request.payload)
        self._distances.record_norm(norm)
        reach = self._distances.reach
        if distance > reach:
            return MixResult(rejected(Reason.DISTANCE), distance=distance, reach=reach)
        clip = min(self._distances.clip(), request.clip or math.inf)
        self._distances.record_peer(peer, distance, request.age)
        self._distances.record_radius(peer, request.clip)
        return min(1.0, clip / distance) if distance > 0 else 1.0

    def keep(self, peer: str, x: Vector, model: Encoded, age: int) -> MixResult:
        """Buffer a model for aggregation, unless it is corrupt."""
        distance, norm = distance_and_norm(x, model)
        self._distances.record_norm(norm)
        farthest = self._distances.farthest()
        if distance > farthest:
            return MixResult(rejected(Reason.NORM), distance=distance, reach=farthest)
        self._distances.record_peer(peer, distance, age)
        put_bounded(self.window, peer, model.values(), self.config.window - 1)
        return MixResult(Outcome.SWAP)

    def take_window(self, neighbours: int) -> dict[str, Vector] | None:
        """Remove and return the buffered models, (d,) each, if there are enough to aggregate.

        Args:
            neighbours: their number; a node with few neighbours waits for no more models than that,
                provided the rule is valid with so few.
        """
        from p2pfl.core.aggregation import is_enough  # most nodes aggregate nothing

        wanted = min(self.config.window - 1, neighbours)
        if len(self.window) < max(wanted, 1) or not is_enough(self.config, len(self.window)):
            return None
        arrived, self.window = self.window, {}
        return arrived
