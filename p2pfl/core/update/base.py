"""The base b of a cycle, and the pass that ends the cycle.

b is x as it was after the previous update. All that has happened since is measured against it:

    delta = z - b        what the learner's steps did to its weights z
    flow  = x - b        what exchanges did to the node's weights x

`Base.add` forms these batch by batch, adds delta to x, lets momentum and correction learn from
both, and sets b = x. A lean learner (`Learner.is_lean`) starts from b itself; any other gets a
copy of x.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import accumulate
from typing import Protocol

from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.parameters.arrays import HOST, Array, Arrays


class Delta(Protocol):
    """An update of (d,) float32 that is read by batches, and so need not exist as a whole."""

    def __getitem__(self, at: slice, /) -> Array: ...


class Learning(Protocol):
    """What learns from one cycle."""

    def learn(self, at: slice, flow: Array, delta: Array) -> None:
        """Take a batch, whose `flow` it may overwrite."""


class Base:
    """b, which may come from a checkpoint.

    Attributes:
        arrays: where b lies, and so must x and an update.
        weights: (d,) float32, changed in place between cycles; empty until it is first needed.
        keeps_flows: whether x has changed only by flows since `add`, and they are to be learnt.
    """

    def __init__(self, weights: Vector | None = None) -> None:
        self.arrays = HOST
        self.weights: Array = HOST.empty(0) if weights is None else weights
        self.keeps_flows = weights is not None
        self._earlier_flow: Array | None = None

    def place_on(self, arrays: Arrays) -> None:
        """Move to these arrays, right after `add`."""
        self.weights, self.arrays = arrays.put(self.arrays.get(self.weights)), arrays
        self._earlier_flow = None

    def forget_flows(self) -> None:
        """Call when x was replaced. The weights stay, since a learner may be reading them."""
        self.keeps_flows = False
        self._earlier_flow = None

    def flow(self, x: Array, at: slice) -> Array:
        """Return a batch of what exchanges have done to x since `add`; it needs `keeps_flows`."""
        flow = x[at] - self.weights[at]
        if self._earlier_flow is not None:
            flow += self._earlier_flow[at]
        return flow

    def add(
        self,
        x: Array,
        delta: Delta,
        learning: Learning | None,
    ) -> Generator[None, None, float]:
        """Add an update to x, (d,) float32, and return its l2 norm; b moves only if one learns."""
        of_flows = learning if self.keeps_flows else None
        if learning is not None and not len(self.weights):
            self.weights = self.arrays.empty(len(x))
        delta_squared = 0.0
        for at in chunks(len(x), self.arrays.batch):
            if at.start:
                yield
            part, added = x[at], delta[at]
            delta_squared += self.arrays.squared(added)
            if of_flows is not None:
                of_flows.learn(at, self.flow(x, at), added)
            part += added
            if learning is not None:
                self.weights[at] = part
        self.keeps_flows = learning is not None
        self._earlier_flow = None
        return math.sqrt(delta_squared)

    def restart(self, x: Array) -> Iterator[None]:
        """Set b = x, so that steps start from what has been mixed in since the update."""
        return self.arrays.stepwise(self._restart(x))

    def _restart(self, x: Array) -> Generator[None]:
        if not len(self.weights):
            self.weights = self.arrays.empty(len(x))
        for at in chunks(len(x), self.arrays.batch):
            if self.keeps_flows:
                self.follow(x, at)
            else:
                self.weights[at] = x[at]
            yield

    def follow(self, x: Array, at: slice) -> Array:
        """Set some values of b to x, and return their change; it is still learnt as a flow."""
        present = self.arrays.copy(x[at])  # a loop's thread reads x while it changes
        moved = present - self.weights[at]
        self.weights[at] = present
        # on the host, zeros that nothing is added to take no memory
        if self.keeps_flows and (self.arrays is not HOST or moved.any()):
            if (earlier := self._earlier_flow) is None:
                earlier = self._earlier_flow = self.arrays.halves(len(x))
            earlier[at] += moved
        return moved


class Movement:
    """The `Delta` z - b, read from the tensors of a model that stands still meanwhile.

    Args:
        tensors: z, as flat float32 arrays in the layout's order, where b lies.

    Attributes:
        release: lets the model go on, once the update is added or dropped.
    """

    def __init__(
        self,
        tensors: Sequence[Array],
        base: Array,
        release: Callable[[], None],
        arrays: Arrays = HOST,
    ) -> None:
        self.release = release
        self._tensors = tensors
        self._starts = [0, *accumulate(map(len, tensors))]
        self._base = base
        self._arrays = arrays

    def __getitem__(self, at: slice) -> Array:
        starts = self._starts
        first, stop = bisect_right(starts, at.start) - 1, bisect_left(starts, at.stop)
        parts = list(self._tensors[first:stop])
        parts[-1] = parts[-1][: at.stop - starts[stop - 1]]
        parts[0] = parts[0][at.start - starts[first] :]
        z = parts[0] if len(parts) == 1 else self._arrays.xp.concatenate(parts)
        return z - self._base[at]
