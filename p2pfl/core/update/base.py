"""The base b of a cycle, and the pass that ends the cycle.

b is x as it was after the previous update. All that has happened since is measured against it:

    delta = z - b        what the learner's steps did to its weights z
    flow  = x - b        what exchanges did to the node's weights x

`Base.add` forms these chunk by chunk, adds delta to x, lets momentum and correction learn from
both, and sets b = x. A lean learner (`Learner.is_lean`) starts from b itself; any other gets a
copy of x.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import accumulate
from typing import Protocol

import numpy as np

from p2pfl.core.parameters import Vector, chunks, squared
from p2pfl.core.parameters.halves import Halves


class Delta(Protocol):
    """An update of (d,) float32 that is read by chunks, and so need not exist as a whole."""

    def __getitem__(self, at: slice, /) -> Vector: ...


class Learning(Protocol):
    """What learns from one cycle."""

    def learn(self, at: slice, flow: Vector, delta: Vector) -> None:
        """Take a chunk, whose `flow` it may overwrite."""


class Base:
    """b, which may come from a checkpoint.

    Attributes:
        weights: (d,) float32, changed in place between cycles; empty until it is first needed.
        keeps_flows: whether x has changed only by flows since `add`, and they are to be learnt.
    """

    def __init__(self, weights: Vector | None = None) -> None:
        self.weights = np.empty(0, np.float32) if weights is None else weights
        self.keeps_flows = weights is not None
        self._earlier_flow: Halves | None = None

    def forget_flows(self) -> None:
        """Call when x was replaced. The weights stay, since a learner may be reading them."""
        self.keeps_flows = False
        self._earlier_flow = None

    def flow(self, x: Vector, at: slice) -> Vector:
        """Return a chunk of what exchanges have done to x since `add`; it needs `keeps_flows`."""
        flow = x[at] - self.weights[at]
        if self._earlier_flow is not None:
            flow += self._earlier_flow[at]
        return flow

    def add(
        self,
        x: Vector,
        delta: Delta,
        learning: Learning | None,
    ) -> Generator[None, None, float]:
        """Add an update to x, (d,) float32, and return its l2 norm; b moves only if one learns."""
        of_flows = learning if self.keeps_flows else None
        if learning is not None and not self.weights.size:
            self.weights = np.empty_like(x)
        delta_squared = 0.0
        for at in chunks(x.size):
            if at.start:
                yield
            part, added = x[at], delta[at]
            delta_squared += squared(added)
            if of_flows is not None:
                of_flows.learn(at, self.flow(x, at), added)
            part += added
            if learning is not None:
                self.weights[at] = part
        self.keeps_flows = learning is not None
        self._earlier_flow = None
        return math.sqrt(delta_squared)

    def restart(self, x: Vector) -> Iterator[None]:
        """Set b = x, so that steps start from what has been mixed in since the update."""
        if not self.weights.size:
            self.weights = np.empty_like(x)
        for at in chunks(x.size):
            if self.keeps_flows:
                self.follow(x, at)
            else:
                self.weights[at] = x[at]
            yield

    def follow(self, x: Vector, at: slice) -> Vector:
        """Set some values of b to x, and return their change; it is still learnt as a flow."""
        present = x[at].copy()  # a loop's thread reads x while it changes
        moved = present - self.weights[at]
        self.weights[at] = present
        if self.keeps_flows and moved.any():
            earlier = self._earlier_flow = self._earlier_flow or Halves(x.size)
            earlier[at] += moved
        return moved


class Movement:
    """The `Delta` z - b, read from the tensors of a model that stands still meanwhile.

    Args:
        tensors: z, as flat float32 arrays in the layout's order.
        base: b, (d,) float32.

    Attributes:
        release: lets the model go on, once the update is added or dropped.
    """

    def __init__(
        self, tensors: Sequence[Vector], base: Vector, release: Callable[[], None]
    ) -> None:
        self.release = release
        self._tensors = tensors
        self._starts = [0, *accumulate(tensor.size for tensor in tensors)]
        self._base = base

    def __getitem__(self, at: slice) -> Vector:
        starts = self._starts
        parts = [
            self._tensors[n][max(at.start - starts[n], 0) : at.stop - starts[n]]
            for n in range(bisect_right(starts, at.start) - 1, bisect_left(starts, at.stop))
        ]
        return (parts[0] if len(parts) == 1 else np.concatenate(parts)) - self._base[at]
