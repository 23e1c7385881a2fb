"""A running estimate of the mean of the swarm's models, read from the flows that a node has anyway.

A node's own model x leans to its own data, the more the rarer it mixes; the mean of all does not. A
flow f of weight c shows the distance to that peer, f / c, in any codec and at both ends. At a node
that has the share s of all mass, x + (1 - s) f / c is therefore a sample of the mean. The estimate
averages those:

    m += rate (sample - m)        in the values that the flow covers

The rate falls as in polynomial-decay averaging (Shamir and Zhang, ICML 2013), so the estimate lags
little while learning is fast. It has no effect on x.

A sample leaves out the steps that x has taken while the flow was under way, since they would make
the estimate lean to the own data after all.

A flow of low rank shows the distance only in its initiator's directions. Those in which both nodes
have moved are in every flow between them, and those of one node in every second. So the flow of a
projected matrix counts `_LOW_RANK_REACH` times, between one and two.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from p2pfl.core.generations import is_behind, steps_of
from p2pfl.core.parameters import Vector, chunks, squared
from p2pfl.core.parameters.parts import FlowWatcher, unit_of, units_in, units_of, values_of
from p2pfl.gossip.rules.low_rank.shapes import Shapes

_YOUTH = 6
"""A young estimate spans about one in so many of the models that it has seen."""
_HORIZON = 25
"""An old estimate spans about so many models."""
_LOW_RANK_REACH = 1.5
_OUTDATED_AGE = 0.5
_OUTDATED_AGE_AT_FIRST = 0.9
"""For a unit, until flows have covered one model. With parts of 1.5 %, the usual share leaves a
perceptron ten points behind x at first, while this one for good would lose most of the gain."""


class SwarmMean:
    """The estimate of one node; the arguments continue one from a checkpoint.

    Attributes:
        weights: m, (d,) float32, changed in place; None until the node has mixed.
        age: that of the own model at the latest flow.
        models_seen: how many times flows have covered the model.
        is_in_parts: whether the latest flow covered only a part.
        missed_steps: how many it may still lack of those that x gained between two flows, alone or
            by a catch-up. One flow does not bring them in, and that with a relay shows none of x.
    """

    def __init__(self, weights: Vector | None = None, age: int = 0, models_seen: float = 0) -> None:
        self.weights = weights
        self.age = 0 if weights is None else age
        self.models_seen = models_seen
        self.is_in_parts = False
        self.missed_steps = 0.0
        self._unit_steps = _alike(weights, age)

    def is_current(self, age: int) -> bool:
        """Whether there is an estimate, and it has most of the training of a model of this age."""
        return self.weights is not None and not is_behind(self.age, age, _OUTDATED_AGE)

    def watch(
        self,
        x: Vector,
        part: bytes,
        *,
        reach: float,
        age: int,
        taken: float = 1.0,
        importance: float = 1.0,
        sent: Vector | None = None,
        shapes: Shapes | None = None,
    ) -> FlowWatcher:
        """Return what updates the estimate from a flow into a part of x.

        Args:
            reach: the multiple of the flow that leads from x to the sample.
            age: of x.
            taken: the share of the flow by which x moves.
            importance: of this sample, beside the usual one.
            sent: the part of x from which the flow leads, if x has trained on since.
            shapes: of a low-rank flow, which arrives in their chunks.
        """
        gained = age - self.age
        if self.weights is None or not self.is_current(age):
            gained = steps_of(age) - steps_of(self.age)  # the generations may differ
            if self.weights is None:
                self.weights = np.empty_like(x)
            self.weights[:], self.models_seen = x, 0
            self._unit_steps = _alike(x, age)
        own = values_of(x, part) if part else x
        if sent is not None:
            own, taken = sent, 0.0
        mean = values_of(self.weights, part) if part else self.weights
        horizon = min(1 + self.models_seen / _YOUTH, _HORIZON)
        self.models_seen += own.size / x.size
        self.missed_steps = max(self.missed_steps * (1 - own.size / x.size / _HORIZON), gained)
        self.is_in_parts = own.size < x.size
        self.age = age
        self._renew_outdated(self.weights, x, part, horizon)
        far = reach * _LOW_RANK_REACH if shapes else reach

        def watching(at: slice, flow: Vector, sign: int) -> None:
            with np.errstate(over="ignore", invalid="ignore"):
                move = own[at] - mean[at]
                if far != taken:  # x has moved already
                    move += np.float32(sign * (far - taken)) * flow
                for exact in shapes.unprojected_in(at) if shapes else ():
                    move[exact] += np.float32(sign * (reach - far)) * flow[exact]
            if not math.isfinite(squared(move)):  # x has overflowed, and will be rolled back
                return
            move *= min(importance / horizon, 1)
            mean[at] += move

        return watching

    def approach(self, x: Vector, share: float) -> Iterator[None]:
        """Move the estimate, if there is one, by this share of its distance to x."""
        if (mean := self.weights) is None:
            return
        for at in chunks(x.size):
            move = x[at] - mean[at]
            if math.isfinite(squared(move)):
                mean[at] += np.float32(share) * move
            yield

    def _renew_outdated(self, mean: Vector, x: Vector, part: bytes, horizon: float) -> None:
        """Follow how much training each unit has, and set those that lack too much to x.

        Where flows cover small parts, most units would otherwise stay nearly untrained for long.
        """
        steps, of_units = steps_of(self.age), self._unit_steps
        covered = units_of(x.size, part) if part else slice(None)
        of_units[covered] += (steps - of_units[covered]) / horizon
        if not part:
            return
        share = _OUTDATED_AGE_AT_FIRST if self.models_seen < 1 else _OUTDATED_AGE
        is_outdated = of_units < share * steps
        is_outdated[covered] = False
        of_units[is_outdated] = steps
        unit = unit_of(x.size)
        for start in np.flatnonzero(is_outdated) * unit:
            mean[start : start + unit] = x[start : start + unit]


def _alike(weights: Vector | None, age: int) -> Vector:
    """Return the steps of this age, once for each unit of a model."""
    return np.full(0 if weights is None else units_in(weights.size), steps_of(age), np.float32)
