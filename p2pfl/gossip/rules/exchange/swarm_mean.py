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

from collections.abc import Generator, Iterator

import numpy as np

from p2pfl.core.generations import is_behind, steps_of
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.parameters.arrays import HOST, Array, Arrays, Placed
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
        age: that of the own model at the latest flow.
        models_seen: how many times flows have covered the model.
        is_in_parts: whether the latest flow covered only a part.
        missed_steps: how many it may still lack of those that x gained between two flows, alone or
            by a catch-up. One flow does not bring them in, and that with a relay shows none of x.
    """

    def __init__(self, weights: Vector | None = None, age: int = 0, models_seen: float = 0) -> None:
        self._placed = None if weights is None else Placed(weights)
        self.age = 0 if weights is None else age
        self.models_seen = models_seen
        self.is_in_parts = False
        self.missed_steps = 0.0
        self._unit_steps = _alike(0 if weights is None else weights.size, age)

    @property
    def exists(self) -> bool:
        """Whether the node has mixed."""
        return self._placed is not None

    @property
    def weights(self) -> Vector | None:
        """m, as `Weights.read` gives x; None unless it `exists`."""
        return None if self._placed is None else self._placed.read()

    @property
    def values(self) -> Array:
        """m where it lies, as `Weights.writable` gives x; None unless it `exists`."""
        return None if self._placed is None else self._placed.values

    def place_on(self, arrays: Arrays) -> None:
        """Move to these arrays, with x."""
        if self._placed is not None:
            self._placed = self._placed.placed_on(arrays)

    def is_current(self, age: int) -> bool:
        """Whether there is an estimate, and it has most of the training of a model of this age."""
        return self.exists and not is_behind(self.age, age, _OUTDATED_AGE)

    def watch(
        self,
        x: Array,
        part: bytes,
        *,
        reach: float,
        age: int,
        taken: float = 1.0,
        importance: float = 1.0,
        sent: Vector | None = None,
        shapes: Shapes | None = None,
        arrays: Arrays = HOST,
    ) -> FlowWatcher:
        """Return what updates the estimate from a flow into a part of x.

        Args:
            reach: the multiple of the flow that leads from x to the sample.
            age: of x.
            taken: the share of the flow by which x moves.
            importance: of this sample, beside the usual one.
            sent: the part of x from which the flow leads, if x has trained on since.
            shapes: of a low-rank flow, which arrives in their batches.
            arrays: where x lies. A flow may lie there or on the host, and `sent` on the host.
        """
        gained, size, placed = age - self.age, len(x), self._placed
        if placed is None or not self.is_current(age):
            gained = steps_of(age) - steps_of(self.age)  # the generations may differ
            placed = self._placed = placed or Placed.blank(size, arrays)
            with arrays.working():
                placed.values[:], self.models_seen = x, 0
            self._unit_steps = _alike(size, age)
        own, mean = x, placed.values
        if part:
            own, mean = values_of(own, part), values_of(mean, part)
        if sent is not None:
            own, taken = arrays.put(sent), 0.0
        horizon = min(1 + self.models_seen / _YOUTH, _HORIZON)
        self.models_seen += len(own) / size
        self.missed_steps = max(self.missed_steps * (1 - len(own) / size / _HORIZON), gained)
        self.is_in_parts = len(own) < size
        self.age = age
        with arrays.working():
            self._renew_outdated(placed.values, x, part, horizon)
        placed.writes += 1
        far = reach * _LOW_RANK_REACH if shapes else reach

        def watching(at: slice, flow: Array, sign: int) -> None:
            with arrays.working():
                flow = arrays.put(flow)
                with np.errstate(over="ignore", invalid="ignore"):
                    move = own[at] - mean[at]
                    if far != taken:  # x has moved already
                        move += flow * float(sign * (far - taken))
                    for exact in shapes.unprojected_in(at) if shapes else ():
                        piece = move[exact]
                        piece += flow[exact] * float(sign * (reach - far))
                move = arrays.finite_or_zeros(move)  # x may have overflowed, and is rolled back
                move *= min(importance / horizon, 1)
                mean[at] += move
            placed.writes += 1

        return watching

    def approach(self, x: Array, share: float) -> Iterator[None]:
        """Move the estimate, if there is one, by this share of its distance to x."""
        placed = self._placed
        return iter(()) if placed is None else placed.arrays.stepwise(_approach(placed, x, share))

    def _renew_outdated(self, mean: Array, x: Array, part: bytes, horizon: float) -> None:
        """Follow how much training each unit has, and set those that lack too much to x.

        Where flows cover small parts, most units would otherwise stay nearly untrained for long.
        """
        steps, of_units = steps_of(self.age), self._unit_steps
        covered = units_of(len(x), part) if part else slice(None)
        of_units[covered] += (steps - of_units[covered]) / horizon
        if not part:
            return
        share = _OUTDATED_AGE_AT_FIRST if self.models_seen < 1 else _OUTDATED_AGE
        is_outdated = of_units < share * steps
        is_outdated[covered] = False
        of_units[is_outdated] = steps
        edges = np.flatnonzero(np.diff(is_outdated, prepend=False, append=False))
        for start, stop in (edges * unit_of(len(x))).reshape(-1, 2).tolist():
            mean[start:stop] = x[start:stop]


def _approach(mean: Placed, x: Array, share: float) -> Generator[None]:
    for at in chunks(len(x), mean.arrays.batch):
        mean.values[at] += mean.arrays.finite_or_zeros(x[at] - mean.values[at]) * share
        mean.writes += 1
        yield


def _alike(size: int, age: int) -> Vector:
    """Return the steps of this age, once for each unit of a model."""
    return np.full(size and units_in(size), steps_of(age), np.float32)
