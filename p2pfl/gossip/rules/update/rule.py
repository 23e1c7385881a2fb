"""The update rule: all that happens to a training update, from the learner to the weights x.

A cycle has K local steps at the learning rate eta:

    1. `push`     each step also subtracts eta (beta m + c): the momentum and the correction
    2. `scale`    the learner returns its movement, delta; the stages choose factors, and
                  delta *= share
    3. `add`      a spike is shortened (`trust.py`); then x += delta, while exchanges go on adding
                  flows to x; in the same pass (`base.py`), m and c learn from all that has moved x
                  since the previous cycle

`Trainer` runs the cycle. An update is dropped if the weights were replaced while it was computed.

`choose_rule` lists the stages in their order. It decides at the start which are in force;
`NodeConfig` switches all off with privacy or in robust mode, and with `momentum = 0` those that are
"auto". docs/optimizer.md describes each.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from numpy.typing import NDArray

from p2pfl.config import NodeConfig
from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.parameters.halves import Estimate, Halves, lent
from p2pfl.core.update.base import Base, Delta
from p2pfl.core.update.sample_weighting import DataShare
from p2pfl.core.update.schedule import Schedule, SharedSchedule
from p2pfl.core.update.stage import Factors, Stage, SwarmView
from p2pfl.core.wire.messages import Body, Packet
from p2pfl.gossip.rules.update.ceiling import Ceiling
from p2pfl.gossip.rules.update.correction import DriftCorrection
from p2pfl.gossip.rules.update.momentum import (
    Momentum,
    MomentumUpdate,
    OwnSteps,
    QuasiGlobalMomentum,
)
from p2pfl.gossip.rules.update.trust import TrustRatio

if TYPE_CHECKING:
    from p2pfl.core.update.moments import SharedMoments
    from p2pfl.core.update.norm_control import NormControl
    from p2pfl.gossip.rules.update.batch_norm import BatchNormStage


def choose_rule(config: NodeConfig, learner: LearnerTraits, saved: SavedTerms) -> UpdateRule:
    """Return the rule of a node, with the state that its checkpoint holds."""
    size = learner.layout.size
    is_halved = learner.is_lean
    # Releases up to 0.6 noted no rates, and their m and c may have swollen as a rate neared zero.
    terms = (saved.momentum, saved.correction) if saved.rates else (None, None)
    push, term = (Halves.of(one) if is_halved and one is not None else one for one in terms)
    estimate = QuasiGlobalMomentum(config.momentum, push, saved.previous, is_halved=is_halved)
    correction = DriftCorrection(size, term, is_halved=is_halved)
    weighting = "linear" if config.uses_masses else config.weighting
    is_shared, limit = config.shares_schedule, config.limits.max_peers

    ceiling = Ceiling()
    chooses_beta = config.momentum > 0 and not (config.is_momentum_set or learner.is_game)

    def beta_among(members: int) -> float:
        if config.is_momentum_set:
            return config.momentum
        if learner.is_game:  # a GAN would circle
            return 0.0
        return min(config.momentum_among(members), ceiling.beta_max)

    return UpdateRule(
        # share: without masses, a node with few samples applies less of its update
        data_share=DataShare(weighting, lambda: learner.samples) if weighting != "equal" else None,
        # rate: m and c learn as if the learning rate had decayed no further than any peer's
        schedule=Schedule(learner.schedule, saved.rates, is_shared=is_shared, limit=limit),
        # beta and m: steps go on in the direction in which the swarm has moved
        momentum=Momentum(estimate, beta_among, is_plain_sgd=learner.is_plain_sgd),
        ceiling=ceiling,
        # m and share: the momentum and spikes move the weights by at most a share of their norm
        trust=TrustRatio(learner.layout) if chooses_beta else None,
        # c: steps stop doing what mixing keeps undoing
        correction=correction if config.corrects_drift else None,
        # inside the optimizer: Adam's second moments are averaged with those of peers
        shared_moments=learner.moments if config.shares_moments else None,
        # inside the model: BatchNorm normalises as if its batches were those of all members
        batch_norm=_batch_norm_stage(config, learner, saved),
    )


def _batch_norm_stage(
    config: NodeConfig, learner: LearnerTraits, saved: SavedTerms
) -> BatchNormStage | None:
    if (control := learner.norm_control) is None or not config.treats_batchnorm:
        return None
    freezes = not config.train.is_auto("freeze_batchnorm") and control.layers.can_freeze
    if not freezes and control.layers.batch_norms is None:
        return None
    from p2pfl.gossip.rules.update.batch_norm import BatchNormStage

    return BatchNormStage(control, learner.layout, saved.learner, saved.age, freezes=freezes)


@dataclass(kw_only=True)
class UpdateRule:
    """The stages of one node; None for one that is switched off.

    Attributes:
        schedule: is there even when it is not shared, since it keeps m and c bounded.
        momentum: is there even when it is off, since the correction learns in its pass.
        ceiling: bounds the momentum's beta, unless the user has set that.
        trust: bounds m and spikes, unless the user has set beta.
        factors: of the latest update.
    """

    data_share: DataShare | None = None
    schedule: Schedule = field(default_factory=Schedule)
    momentum: Momentum
    ceiling: Ceiling = field(default_factory=Ceiling)
    trust: TrustRatio | None = None
    correction: DriftCorrection | None = None
    shared_moments: SharedMoments | None = None
    batch_norm: BatchNormStage | None = None
    factors: Factors = field(default_factory=Factors)
    _resets: int = 0
    _steps: int = 1
    _push: Estimate | None = None
    _pushed: float | None = None

    @property
    def names(self) -> list[str]:
        """Of the stages in force, in their order."""
        stages = {
            "data_share": self.data_share,
            "schedule": self.schedule.is_shared,
            "momentum": self.momentum.is_on,
            "correction": self.correction,
            "shared_moments": self.shared_moments,
            "batchnorm": self.batch_norm,
        }
        return [name for name, stage in stages.items() if stage]

    @property
    def _stages(self) -> Iterator[Stage]:
        stages = self.data_share, self.schedule, self.momentum, self.correction, self.batch_norm
        return filter(None, stages)

    # --- a cycle ---------------------------------------------------------------------------------

    @property
    def base(self) -> Base:
        """Against which a cycle is measured."""
        return self.momentum.estimate.base

    def place_on(self, arrays: Arrays) -> None:
        """Move the stages' vectors to these arrays, right after `add`."""
        self._push = None
        self.momentum.estimate.place_on(arrays)
        if self.correction is not None:
            self.correction.place_on(arrays)
        if self.trust is not None:
            self.trust.arrays = arrays

    def push(self, mixes: int) -> Estimate | None:
        """Return what the next cycle's steps subtract, (d,) read-only, after so many mixes."""
        push = self.momentum.begin_cycle(mixes)  # it includes the correction
        if push is None and self.correction is not None and self.correction.term is not None:
            push = lent(self.correction.term)
        self._push = push
        return push

    def on_update(
        self,
        steps: int,
        learning_rate: float,
        pushed: float | None = None,
        headroom: float = math.inf,
    ) -> None:
        """Record an `Update`, before `scale`; drop an m and c learnt far below its rate."""
        self._steps, self._pushed = steps, pushed
        if self.schedule.on_update(steps, learning_rate):
            self._drop_estimates()
        self.ceiling.on_update(headroom, self.schedule.own)

    def on_rate_factor(self, factor: float) -> None:
        """Note the operator's factor on the next steps; drop an m and c learnt far below them."""
        if self.schedule.rescale(factor):
            self._drop_estimates()

    def _drop_estimates(self) -> None:
        self.momentum.estimate.reset()
        if self.correction is not None:
            self.correction.reset()

    def scale(self, delta: Delta, swarm: SwarmView) -> Delta:
        """Let the stages choose `factors`, and return the update scaled by them."""
        self.factors = factors = Factors()
        for stage in self._stages:
            stage.adjust(factors, swarm)
        self.momentum.estimate.beta = factors.beta
        if self.batch_norm is not None:
            delta = self.batch_norm.admitted(delta, self.base.arrays)
        return delta if factors.share == 1 else _Scaled(delta, factors.share)

    def add(
        self,
        x: Array,
        delta: Delta,
        rates: float,
        share: float,
        mixes: int,
    ) -> Generator[None, None, float]:
        """Add an update to x and learn from the cycle; return the update's l2 norm.

        Args:
            rates: eta K.
            share: by which the update was scaled.
            mixes: how many exchanges have changed x.
        """
        estimate, correction, resets = self.momentum.estimate, self.correction, self._resets
        m_learns = self.momentum.end_cycle(mixes)
        if self.trust is not None and not m_learns:
            self.trust.guard.forget_updates()
        elif self.trust is not None:
            rate = share * self.schedule.own.rate
            kept = yield from self.trust.admitted(x, delta, estimate.base, rate, self._steps)
            if resets != self._resets:  # the weights were replaced meanwhile
                return 0.0
            if kept < 1:
                delta, share = _Scaled(delta, kept), share * kept
        if self.batch_norm is not None:
            self.batch_norm.on_added(self.base.arrays.on_host(delta))
        of_correction = None if correction is None else correction.begin_update(rates * share)
        if not estimate.beta:
            estimate.drift = None
        own_rates = rates / self.factors.rate if self.factors.rate else 0.0
        pushed = own_rates if self._pushed is None else self._pushed
        own, self._push = OwnSteps(self._push, pushed, own_rates, share), None
        learning = None
        if of_correction is not None or (estimate.beta and (mixes or estimate.base.keeps_flows)):
            learning = MomentumUpdate(
                estimate, rates if m_learns else 0.0, of_correction, own=own, bound=self._bound()
            )
        norm = yield from estimate.base.add(x, delta, learning)
        if resets != self._resets:
            estimate.reset()
        return norm

    def _bound(self) -> Callable[[slice, Array, Array], None] | None:
        """The trust ratio for steps at the highest level."""
        rate = self.factors.rate * self.schedule.own.rate / self.momentum.leeway
        return None if self.trust is None else partial(self.trust.bound, rate)

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """See `Stage`."""
        for stage in self._stages:
            stage.on_cycle(steps, cycle_s, round_trip_s, now)

    def reset(self, mixes: int) -> None:
        """Start anew after the weights were replaced."""
        self._resets += 1
        self.momentum.ignore_mixes(mixes)
        if self.trust is not None:
            self.trust.guard.forget_updates()
        for stage in self._stages:
            stage.reset()

    def end(self, mixes: int) -> None:
        """Free the stages' arrays, and leave BatchNorm to the mode that trains from now on."""
        self.reset(mixes)
        if self.batch_norm is not None:
            self.batch_norm.end()
            self.batch_norm = None
        self.base.weights = HOST.empty(0)
        self.place_on(HOST)

    # --- exchanges -------------------------------------------------------------------------------

    def extensions(self, body: Body, request: Packet | None, now: float) -> dict[str, bytes]:
        """See `Stage`; this runs for every packet, so it asks only the stages that send any."""
        found = self.schedule.extensions(body, request, now)
        if self.correction is not None:
            found |= self.correction.extensions(body, request, now)
        if self.batch_norm is not None:
            found |= self.batch_norm.extensions(body, request, now)
        return found

    def on_packet(self, packet: Packet, now: float) -> None:
        """See `Stage`; the other stages read no packets."""
        self.schedule.on_packet(packet, now)
        self.momentum.on_packet(packet, now)
        if self.batch_norm is not None:
            self.batch_norm.on_packet(packet, now)

    def pace(self, now: float) -> float:
        """Return the local steps per second; 0 unless the node learns from flows."""
        return 0.0 if self.correction is None else self.correction.speed.steps_per_s(now)

    def on_flow(self, peers_pace: float, mixed_weight: float) -> None:
        """Note a flow; see `DriftCorrection.on_flow` and `Momentum.mixed_weight`."""
        self.momentum.mixed_weight += mixed_weight
        if self.correction is not None:
            self.correction.on_flow(peers_pace)

    # --- checkpoints -----------------------------------------------------------------------------

    def saved(self, *, has_room: bool, is_last: bool) -> dict[str, Any]:
        """The stages' entries of a `Checkpoint`; without room for them, only the last has any."""
        entries: dict[str, Estimate | None] = {}
        for stage in self._stages if has_room or is_last else ():
            entries |= stage.saved()
        if not has_room:
            entries["previous"] = None  # which costs a restart one cycle of momentum
        small = {"learner": self.batch_norm.learner_state()} if self.batch_norm else {}
        return {**entries, **small, "rates": self.schedule.unscaled_rates}


@dataclass(frozen=True, slots=True)
class _Scaled:
    """A share of a `Delta`."""

    delta: Delta
    share: float

    def __getitem__(self, at: slice) -> Array:
        return self.delta[at] * float(self.share)


class LearnerTraits(Protocol):
    """What the rule needs to know of a `Learner`."""

    layout: Layout
    is_lean: bool
    is_game: bool
    is_plain_sgd: bool
    samples: int
    moments: SharedMoments | None
    norm_control: NormControl | None
    schedule: SharedSchedule | None


class SavedTerms(Protocol):
    """The entries of a `Checkpoint` that `UpdateRule.saved` gives."""

    @property
    def momentum(self) -> Vector | None:
        """See `QuasiGlobalMomentum.drift`."""

    @property
    def previous(self) -> Vector | None:
        """See `QuasiGlobalMomentum.previous`."""

    @property
    def correction(self) -> Vector | None:
        """See `DriftCorrection.term`."""

    @property
    def age(self) -> int:
        """Of the model."""

    @property
    def learner(self) -> Mapping[str, NDArray[Any]]:
        """Has that of `BatchNormStage.learner_state`."""

    @property
    def rates(self) -> tuple[float, float] | None:
        """See `Schedule.rates`."""
