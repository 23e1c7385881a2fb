"""The trust ratio: in one step, the momentum moves an array by at most a share of its norm.

Momentum lengthens noise along with progress. In a deep network with small batches and a high rate,
the weights then grow until the loss overflows. The bound compares weights with weights, so it holds
for any optimizer and any scale of the loss.

Even a bounded momentum brings such a network sooner to where its own steps diverge. So an update is
shortened if it is a spike (`guard.py`) and also moves the model by more than the ratio. A smaller
spike, as from a rare class or from new data, stays whole.

You, Gitman, Ginsburg: Large Batch Training of Convolutional Networks, arXiv:1708.03888, scale all
steps by such a ratio.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator
from functools import partial
from itertools import accumulate

from p2pfl.core.parameters import Layout, chunks
from p2pfl.core.parameters.arrays import HOST, Array, Arrays, chunk_ends
from p2pfl.core.update.base import Base, Delta
from p2pfl.gossip.rules.update.guard import SpikeGuard

TRUST_RATIO = 0.003
"""A higher one lets deep networks outgrow their rate, and a lower one slows healthy runs."""
NORM_MIN = 1.0
"""An array counts as at least so long, which is about the norm of a small layer as it is usually
initialised. Otherwise one that starts at zero, as a bias or LoRA's B does, gets no momentum."""


class TrustRatio:
    """Bounds the spikes of a layout's updates, and the momentum of each of its arrays.

    Attributes:
        guard: finds the spikes, and lowers the momentum's ratio.
        arrays: where the weights lie.
    """

    def __init__(self, layout: Layout) -> None:
        self.guard = SpikeGuard()
        self.arrays: Arrays = HOST
        self._segments: dict[tuple[int, int], tuple[int, ...]] = {}
        self._trained_size = layout.trained_size
        self._ends = list(accumulate(entry.size for entry in layout.entries))

    def admitted(
        self, x: Array, delta: Delta, base: Base, rate: float, steps: int
    ) -> Generator[None, None, float]:
        """Show the guard an update of x at this learning rate; return the share to apply."""
        length = yield from self._norm(delta.__getitem__)
        mixed = (yield from self._norm(partial(base.flow, x))) if base.keeps_flows else 0.0
        share = self.guard.on_update(length / rate, steps, mixed / rate) if rate else 1.0
        if share < 1:
            trusted = steps * TRUST_RATIO * max((yield from self._norm(x.__getitem__)), NORM_MIN)
            share = min(max(share, trusted / length), 1.0)
        return share

    def bound(self, rate: float, at: slice, momentum: Array, weights: Array) -> None:
        """Shorten a batch of the momentum in place; each step subtracts `rate` times it.

        Where a chunk cuts an array, its piece counts as one.
        """
        if rate > 0:
            arrays, ends = self.arrays, self._segments_of(at)
            norms = arrays.norms(weights, ends)
            norms = arrays.xp.where(norms < NORM_MIN, NORM_MIN, norms)
            arrays.shorten(momentum, ends, norms * (TRUST_RATIO * self.guard.share / rate))

    def _segments_of(self, at: slice) -> tuple[int, ...]:
        """Return where a chunk or an array ends, counted from the start of a batch."""
        if (found := self._segments.get((at.start, at.stop))) is None:
            ends = self._ends[bisect_right(self._ends, at.start) : bisect_left(self._ends, at.stop)]
            cuts = {*(end - at.start for end in ends), *chunk_ends(at.stop - at.start)}
            found = self._segments[at.start, at.stop] = tuple(sorted(cuts))
        return found

    def _norm(self, batch: Callable[[slice], Array]) -> Generator[None, None, float]:
        """Leaves out running statistics, which have the inputs' scale and move at any rate."""
        total = 0.0
        for at in chunks(self._trained_size, self.arrays.batch):
            if at.start:
                yield
            total += self.arrays.squared(batch(at))
        return math.sqrt(total)
