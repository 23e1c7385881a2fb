"""Quasi-global momentum: an estimate of the swarm's descent direction that needs no traffic.

Lin, Karimireddy, Stich, Jaggi: Quasi-Global Momentum, ICML 2021, arXiv:2102.04761, algorithm 1,
with five additions:
- It learns faster while the model is fresh (`FRESH_RATE`). At the paper's rate of 1 - beta it takes
  1 / (1 - beta)^2 updates to build up, which is a hundred among ten nodes.
- It stops when the node no longer mixes (`UNMIXED_CYCLES`).
- Movement is clipped (`JUMP`). Mixing after an absence makes the weights jump, and momentum along
  jumps lets models diverge where the loss is flat.
- It moves each array by at most a share of that array's norm (`trust.py`).
- A value that the user's steps leave alone, as in a frozen layer, gets none (`UNMOVED`).

Arrays are replaced or dropped, never cleared in place: the worker thread may still be reading them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from p2pfl.core.durations import SMOOTHING
from p2pfl.core.limits import smoothed
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.arrays import Array, Arrays, chunk_ends
from p2pfl.core.parameters.halves import Estimate, lent
from p2pfl.core.update.base import Base
from p2pfl.core.update.stage import Factors, Stage, SwarmView
from p2pfl.core.wire.messages import Exchange, Packet
from p2pfl.gossip.rules.update.correction import CorrectionUpdate

JUMP = 2.0
"""Movement is clipped to this multiple of the mean training update's norm, in each chunk."""
FRESH_WEIGHT = 1.0
"""A model is fresh if it takes part in two full averages for each update."""
FRESH_RATE = 0.5
"""The rate at which m learns in a fresh model, whose movement is the swarm's. One that mixes
rarely moves along its own data, and ends up to a point lower at such a rate."""
MEMORY_STEPS = 18
"""m spans at least so many steps, or it would resonate with an optimizer's own momentum of about
ten. Two Adam loops with K = 2 would lose three points, and eight nodes with K = 1 diverge."""
LONG_CYCLE = 20
"""The trust ratio is for cycles of so many steps. m turns within a few cycles, so its noise moves
the weights as a random walk, whose reach in a given number of steps grows with the root of K. A
swarm with shorter cycles can thus bear a higher ratio, and needs it: it would learn more slowly."""
UNMIXED_CYCLES = 25
"""Momentum outlasts a mix by so many cycles, which covers long round trips. Without an end, a node
that is cut off would go on along its own data at up to ten times its learning rate."""
UNMOVED = 1e-3
"""The user's steps have left a value alone if they moved it by less than this share of what the
rule would add. It is not 0, since they are known only up to rounding."""
_RATES_MIN = 1e-20
"""Dividing by less could overflow."""


class QuasiGlobalMomentum:
    """The momentum m of docs/optimizer.md, stored as the *push* that each step subtracts.

    That is beta m, plus the drift correction if there is one: their sum costs no further array.

    Attributes:
        drift: the push, under its released name.
        base: from which it measures movement.
        is_halved: whether a new `drift` has 16 bits.
        update_norms: the mean l2 norm of the updates in each chunk, by the start of its batch.
        freshness: the weight that flows have lately mixed into the model for each update. It is
            small with slow lines, small parts or few peers awake.
        steps: K of the cycles that move the model: the own, or the peers' if those are longer.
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
        self.update_norms: dict[int, Array] = {}
        self.freshness = 0.0
        self.steps = math.inf

    @property
    def previous(self) -> Vector | None:
        """x after the latest update, on the host; None while nothing is learnt."""
        return self.base.arrays.get(self.base.weights) if self.base.keeps_flows else None

    @property
    def rate(self) -> float:
        """The share of m that one cycle replaces."""
        rate = max(1 - self.beta, FRESH_RATE * min(self.freshness / FRESH_WEIGHT, 1))
        return min(rate, self.steps / MEMORY_STEPS)

    def place_on(self, arrays: Arrays) -> None:
        """Move to these arrays, right after an update."""
        if self.drift is not None:
            values = self.base.arrays.get(self.drift)[:]
            self.drift = arrays.estimate_of(values, is_halved=self.is_halved)
        self.base.place_on(arrays)
        self.update_norms = {}  # the batches are others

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
            learning = MomentumUpdate(self, rates, correction, update_norm=update_norm)
            yield from self.base.add(x.copy(), np.zeros_like(x), learning)


class OwnSteps(NamedTuple):
    """Tells the user's steps in an update from what the rule has added to them.

    Attributes:
        push: what the steps have subtracted besides, if anything.
        pushed: how many times, as the sum of their rates.
        rates: eta K, at the node's own rate.
        share: by which the update was scaled.
    """

    push: Estimate | None
    pushed: float
    rates: float
    share: float

    def of(self, at: slice, delta: Array, arrays: Arrays) -> Array:
        """Return a batch of their movement, divided by eta K."""
        if self.rates < _RATES_MIN:
            return arrays.zeros(len(delta))
        own = delta * float(1 / (self.share * self.rates))
        if self.push is not None:
            own += self.push[at] * float(self.pushed / self.rates)
        return own


class MomentumUpdate:
    """One cycle's `Learning` of m, and of the correction that is stored with it.

    m += rate (-(flow + delta) / (eta K) - m); see `JUMP` and `FRESH_RATE`.

    Args:
        rates: eta K, at the highest level (`schedule.py`); at 0, m does not learn.
        own: bounds both; without it, the correction does not learn.
        update_norm: takes the place of the delta's.
        bound: shortens a batch of beta m, given its place and its weights.
    """

    def __init__(
        self,
        owner: QuasiGlobalMomentum,
        rates: float,
        correction: CorrectionUpdate | None,
        update_norm: float | None = None,
        own: OwnSteps | None = None,
        bound: Callable[[slice, Array, Array], None] | None = None,
    ) -> None:
        self._owner = owner
        self._rates = rates if owner.beta else 0.0
        self._correction = correction
        self._update_norm = update_norm
        self._own = own
        self._bound = bound
        self._arrays = arrays = owner.base.arrays
        if self._rates and owner.drift is None and owner.base.keeps_flows:
            if correction is None:
                owner.drift = arrays.estimate(len(owner.base.weights), is_halved=owner.is_halved)
            else:
                owner.drift = arrays.copy(correction.term)

    def learn(self, at: slice, flow: Array, delta: Array) -> None:
        """See `Learning`."""
        stored, correction, arrays = self._owner.drift, self._correction, self._arrays
        own = None if self._own is None else self._own.of(at, delta, arrays)
        push = arrays.zeros(len(delta)) if stored is None else stored[at]
        if stored is not None and correction is not None:
            push -= correction.term[at]
        if self._rates:
            self._follow(at, push, flow + delta, delta)
        term = None
        if correction is not None:
            term = correction.term[at] if own is None else correction.learn(at, flow, own)
            push += term
        if own is not None:
            own *= 1 / UNMOVED
            is_unmoved = arrays.xp.abs(own, out=own) < arrays.xp.abs(push, out=flow)
            arrays.clear(push, is_unmoved)
            if term is not None:
                arrays.clear(term, is_unmoved)
        if correction is not None and term is not None:
            correction.term[at] = term
        if stored is not None:
            stored[at] = push

    def _follow(self, at: slice, momentum: Array, moved: Array, delta: Array) -> None:
        """Update a batch of beta m in place."""
        owner, arrays, ends = self._owner, self._arrays, chunk_ends(len(delta))
        usual = norms = arrays.norms(delta, ends)
        if self._update_norm:
            norms[:] = self._update_norm * math.sqrt(len(delta) / len(owner.base.weights))
        if (before := owner.update_norms.get(at.start)) is not None:
            usual = arrays.xp.where(
                before == 0, norms, before * (1 - SMOOTHING) + norms * SMOOTHING
            )
        owner.update_norms[at.start], rate = usual, float(owner.rate)
        arrays.shorten(moved, ends, usual * JUMP, float(owner.beta * rate / self._rates))
        momentum *= 1 - rate
        momentum -= moved
        if self._bound is not None:
            self._bound(at, momentum, owner.base.weights[at])


class Momentum(Stage):
    """The stage that chooses beta. It acts for `UNMIXED_CYCLES` after each mix.

    Args:
        beta_among: returns beta for so many nodes that train.
        is_plain_sgd: nothing can resonate, so `MEMORY_STEPS` does not apply. If it did, sites
            that run briefly each day would find up to a tenth less of a class that one has.

    Attributes:
        mixed_weight: of the flows since the latest update, each times its share of the model.
    """

    def __init__(
        self,
        estimate: QuasiGlobalMomentum,
        beta_among: Callable[[int], float],
        *,
        is_plain_sgd: bool = False,
    ) -> None:
        self.estimate = estimate
        self._beta_among = beta_among
        self._is_plain_sgd = is_plain_sgd
        self.mixed_weight = self._own_steps = self._peers_steps = 0.0
        self.ignore_mixes(0)

    @property
    def is_on(self) -> bool:
        """Whether it acts beside a peer; see `choose_rule` for the learners that get none."""
        return self._beta_among(2) > 0

    @property
    def factor(self) -> float:
        """By how much it lengthens the steps at present, where gradients agree; else 1."""
        is_acting = self.estimate.drift is not None and self._unmixed_cycles < UNMIXED_CYCLES
        return 1 / (1 - self.estimate.beta) if is_acting else 1.0

    @property
    def leeway(self) -> float:
        """How many times the trust ratio a step of this node may go; at least 1.

        A slow node's step must keep up with several of its peers'. See also `LONG_CYCLE`.
        """
        if not self._own_steps:
            return 1.0
        steps = max(self._own_steps, self._peers_steps)
        return (steps if steps > LONG_CYCLE else (steps * LONG_CYCLE) ** 0.5) / self._own_steps

    def ignore_mixes(self, mixes: int) -> None:
        """Count only the mixes after so many."""
        self._mixes, self._unmixed_cycles = mixes, UNMIXED_CYCLES

    def begin_cycle(self, mixes: int) -> Estimate | None:
        """Return `estimate.drift` if it applies to the cycle that begins."""
        return self.estimate.gated(self._acts(mixes))

    def end_cycle(self, mixes: int) -> bool:
        """Return whether the estimate learns from the cycle that has ended."""
        self.estimate.freshness += SMOOTHING * (self.mixed_weight - self.estimate.freshness)
        self.mixed_weight = 0.0
        learns = self._acts(mixes)
        self._unmixed_cycles += 1
        return learns

    def _acts(self, mixes: int) -> bool:
        if mixes > self._mixes:
            self._mixes, self._unmixed_cycles = mixes, 0
        return self._unmixed_cycles < UNMIXED_CYCLES

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Set beta by the size of the swarm, and by the ceiling."""
        factors.beta = self._beta_among(1 + len(swarm.trainers))

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """Note the own K."""
        if steps:
            self._own_steps = smoothed(self._own_steps, steps)
        if not self._is_plain_sgd:
            self.estimate.steps = max(steps, self._peers_steps)

    def on_packet(self, packet: Packet, now: float) -> None:
        """Note the K of a peer."""
        if isinstance(packet.body, Exchange):
            self._peers_steps = smoothed(self._peers_steps, packet.body.cycle_steps)

    def saved(self) -> dict[str, Estimate | None]:
        """The estimate, and the weights from which it measures movement."""
        estimate = self.estimate
        push = None if estimate.drift is None else estimate.base.arrays.get(estimate.drift)
        return {"momentum": push, "previous": estimate.previous}

    def reset(self) -> None:
        """See `Stage`."""
        self.estimate.reset()
