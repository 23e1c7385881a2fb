"""Quasi-global momentum: an estimate of the swarm's descent direction that needs no traffic.

Lin, Karimireddy, Stich, Jaggi: Quasi-Global Momentum, ICML 2021, arXiv:2102.04761, algorithm 1,
with three additions:
- It learns faster while the model is fresh (`FRESH_RATE`). At the paper's rate of 1 - beta it takes
  1 / (1 - beta)^2 updates to build up, which is a hundred among ten nodes.
- Momentum is applied and updated only if an exchange happened since the last cycle. Otherwise a
  node that rarely mixes accelerates along its own data (PROTOCOL section 1).
- Movement is clipped (`JUMP`). Mixing after an absence makes the weights jump, and momentum along
  jumps lets models diverge where the loss is flat (20 nodes, 30 % asleep, four seeds: consensus
  distance 460 to 3,300 after 40 s; 0.1 to 0.2 with clipping).

Arrays are replaced or dropped, never cleared in place: the worker thread may still be reading them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import numpy as np

from p2pfl.core.durations import SMOOTHING
from p2pfl.core.limits import smoothed
from p2pfl.core.parameters import Vector, squared
from p2pfl.core.parameters.halves import Estimate, lent, zeros
from p2pfl.core.update.base import Base
from p2pfl.core.update.correction import CorrectionUpdate
from p2pfl.core.update.delay import Delay
from p2pfl.core.update.stage import Factors, Stage, SwarmView

JUMP = 2.0
"""Movement is clipped to this multiple of the mean training update's norm."""
FRESH_WEIGHT = 1.0
"""A model is fresh if it takes part in two full averages for each update."""
FRESH_RATE = 1 / 3
"""The rate at which m learns in a fresh model, whose movement is the swarm's. A stale one moves
along its own data, and ends up to a point lower at such a rate."""


class QuasiGlobalMomentum:
    """The momentum m of PROTOCOL section 3, stored as `drift`, the term a step uses.

    That is beta m, plus the drift correction if there is one: their sum costs no further array.

    Attributes:
        base: from which it measures movement.
        is_halved: whether a new `drift` has 16 bits.
        freshness: the weight that flows have lately mixed into the model for each update. It is
            small with slow lines, small parts or few peers awake.
    """

    def __init__(
        self,
        beta: float,
        drift: Estimate | None = None,
        previous: Vector | None = None,
        *,
        is_halved: bool = False,
    ) -> None:
        self.beta = beta
        self.drift = drift if beta else None
        self.base = Base(previous)
        self.is_halved = is_halved
        self.update_norm = 0.0
        self.freshness = 0.0

    @property
    def previous(self) -> Vector | None:
        """x after the latest update; None while nothing is learnt."""
        return self.base.weights if self.base.keeps_flows else None

    @previous.setter
    def previous(self, weights: Vector | None) -> None:
        self.base = Base(weights)

    def reset(self) -> None:
        """Discard the momentum after the weights were replaced."""
        self.drift = None
        self.base.forget_flows()

    def gated(self, mixed: bool) -> Estimate | None:
        """Return the momentum term for the next cycle, (d,) read-only; None unless `mixed`."""
        return lent(self.drift) if mixed and self.drift is not None else None

    def learn(
        self,
        x: Vector,
        learning_rate: float,
        steps: int,
        mixed: bool,
        update_norm: float = math.inf,
        correction: CorrectionUpdate | None = None,
    ) -> Iterator[None]:
        """Learn from weights, (d,) float32, to which an update of this norm was added elsewhere."""
        if self.beta or correction is not None:
            rates = learning_rate * steps if mixed else 0.0
            learning = MomentumUpdate(self, rates, correction, update_norm)
            yield from self.base.add(x.copy(), np.zeros_like(x), learning)


class MomentumUpdate:
    """One cycle's `Learning` of m, and of the correction that is stored with it.

    m += rate (-(flow + delta) / (eta K) - m); see `JUMP` and `FRESH_RATE`.

    Args:
        rates: eta K, at the highest level (`schedule.py`); at 0, m stays as it is.
        update_norm: takes the place of the delta's.
    """

    def __init__(
        self,
        owner: QuasiGlobalMomentum,
        rates: float,
        correction: CorrectionUpdate | None,
        update_norm: float | None = None,
    ) -> None:
        self._owner = owner
        self._rates = rates if owner.beta else 0.0
        self._correction = correction
        self._update_norm = update_norm
        self._moved_squared = 0.0
        self._kept, self._share = 1.0, 0.0
        if self._rates and owner.drift is None and owner.base.keeps_flows:
            blank = zeros(owner.base.weights.size, is_halved=owner.is_halved)
            owner.drift = blank if correction is None else correction.term.copy()

    def measure(self, at: slice, flow: Vector, delta: Vector) -> None:
        """See `Learning`."""
        if self._rates:
            self._moved = flow + delta
            self._moved_squared += squared(self._moved)
        if self._correction is not None:
            self._correction.measure(at, flow)

    def clip(self, delta_norm: float) -> None:
        """See `Learning`."""
        owner = self._owner
        owner.update_norm = smoothed(owner.update_norm, self._update_norm or delta_norm)
        if self._correction is not None:
            self._correction.clip(owner.update_norm)
        if self._rates:
            rate = max(1 - owner.beta, FRESH_RATE * min(owner.freshness / FRESH_WEIGHT, 1))
            moved, limit = math.sqrt(self._moved_squared), JUMP * owner.update_norm
            self._kept = 1 - rate
            self._share = (limit / moved if moved > limit else 1) * owner.beta * rate / self._rates

    def learn(self, at: slice) -> None:
        """See `Learning`."""
        drift, correction = self._owner.drift, self._correction
        if drift is None:
            if correction is not None:
                correction.learn(at)
            return
        part = drift[at]
        if correction is not None:
            part -= correction.term[at]
        if self._rates:
            self._moved *= np.float32(self._share)
            part *= np.float32(self._kept)
            part -= self._moved
        if correction is not None:
            part += correction.learn(at)
        drift[at] = part


class Momentum(Stage):
    """The stage that chooses beta, and the cycles in which momentum is applied and updated.

    Those are the cycles with a mix, and those within a long round trip of one (`delay.py`). Mixes
    are counted from start to start, and from end to end, because most exchanges finish during
    training: a node that trains without pauses has almost none between two cycles.

    Args:
        beta_among: returns beta for so many nodes that train.

    Attributes:
        mixed_weight: of the flows since the latest update, each times its share of the model.
    """

    def __init__(
        self, estimate: QuasiGlobalMomentum, delay: Delay, beta_among: Callable[[int], float]
    ) -> None:
        self.estimate = estimate
        self.delay = delay
        self.is_on = estimate.beta > 0
        self._beta_among = beta_among
        self.mixed_weight = 0.0
        self.ignore_mixes(0)

    def ignore_mixes(self, mixes: int) -> None:
        """Count only the mixes after so many."""
        self._mixes_at_start = self._mixes_at_end = mixes

    def begin_cycle(self, mixes: int) -> Estimate | None:
        """Return `estimate.drift` if it applies to the cycle that begins."""
        has_mixed = mixes > self._mixes_at_start
        self._mixes_at_start = mixes
        return self.estimate.gated(has_mixed or self.delay.is_between_flows)

    def end_cycle(self, mixes: int) -> bool:
        """Return whether the estimate learns from the cycle that has ended."""
        has_mixed = mixes > self._mixes_at_end
        self._mixes_at_end = mixes
        self.estimate.freshness += SMOOTHING * (self.mixed_weight - self.estimate.freshness)
        self.mixed_weight = 0.0
        self.delay.on_cycle(has_mixed=has_mixed)
        return has_mixed or self.delay.is_between_flows

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Set beta by the size of the swarm, and lower it where round trips are long."""
        factors.beta = self.delay.damped(self._beta_among(1 + len(swarm.trainers)))

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """Measure the delay."""
        self.delay.measure(round_trip_s, cycle_s)

    def saved(self) -> dict[str, Estimate | None]:
        """The estimate, and the weights from which it measures movement."""
        return {"momentum": self.estimate.drift, "previous": self.estimate.previous}

    def reset(self) -> None:
        """See `Stage`."""
        self.delay.on_replaced()
        self.estimate.reset()
