"""How much a member's movement counts.

    weight = gain x its share x sqrt(mean batches / its own batches), at most 1

With the root, a slow member's data are not drowned by those of the fast ones. For SGD the gain is
1, which makes the sum of all updates DDP's mean.

Adam's steps have the same length however large the gradients are. So under DDP the model moves as
fast as one member's would, while the mean of the members' steps is the shorter the less they agree.
The gain makes up for that, up to a cap. It is 1 if the members move alike, and would be
sqrt(n) for n members with unrelated steps. The same holds for every *adaptive* optimizer, such as
RMSprop, Adafactor, Lion and Muon.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Layout, Vector
from p2pfl.epochs.rules.model.common import Move

_CAP_OF_FEW = 1.4
"""The gain multiplies the script's learning rate, which may be near the limit of its model. Without
a cap, the case `graphs` of benchmarks/skew.py ends far lower, or collapses at a higher rate."""
_BUCKETS = 4093
"""Sums over so many buckets keep the angles between updates to about 2 %."""
_WINDOW = 4
"""In own updates. Single sparse updates have too few places in common to show that they agree."""
_SMOOTHING = 0.4
_ALIKE = 0.05
"""Members with IID data have a `cosine` of 0.15 to 0.6, and those with disjoint classes about 0."""
_SMALL_ARRAY = 1 << 15
"""The compressed updates of larger arrays are nearly orthogonal, whatever the data."""
_VALUES_MIN = 1000
"""The cosine of fewer values is mostly chance, so the large arrays then count too."""


class Agreement:
    """Measures how far the members' updates point the same way.

    Attributes:
        recent: |sum of the latest movements|^2 / sum of their |movement|^2, smoothed. That is n for
            n members that move alike, 1 for unrelated ones, and less for opposed ones.
        cosine: between two members' total movements in the model's small arrays, averaged over the
            pairs. The totals have all updates that this process has seen, so noise cancels.
    """

    def __init__(self, layout: Layout) -> None:
        sizes = np.array([one.size for one in layout.entries])
        self._ends = sizes.cumsum()
        small = sizes[(sizes <= _SMALL_ARRAY) & (self._ends <= layout.trained_size)]
        self._small_size = _SMALL_ARRAY if small.sum() >= _VALUES_MIN else layout.size
        self._is_small = sizes <= self._small_size
        self.recent = self.cosine = 1.0
        self._sketches: dict[str, NDArray[np.float64]] = {}
        self._totals: dict[str, NDArray[np.float64]] = {}
        self._own_updates = 0

    @property
    def is_low(self) -> bool:
        """Whether the members' updates suggest that their data differ."""
        return self.cosine < _ALIKE

    def record(self, author: str, move: Move) -> None:
        """Take any member's update."""
        sketch = _sketch_of(move)
        self._sketches[author] = self._sketches.get(author, 0) + sketch
        if not self._is_small.all():
            sketch = _sketch_of(self._in_small_arrays(move))
        self._totals[author] = self._totals.get(author, 0) + sketch

    def _in_small_arrays(self, move: Move) -> Move:
        values_per_array = np.diff(np.searchsorted(move.at, self._ends), prepend=0)
        kept, most = np.repeat(self._is_small, values_per_array), self._small_size
        products = (one for one in move.products if one.matrix.rows * one.matrix.columns <= most)
        return Move(move.at[kept], move.values[kept], tuple(products))

    def on_own_update(self) -> None:
        """Bring both figures up to date, once in a window."""
        self._own_updates += 1
        if self._own_updates % _WINDOW == 0 and any(map(np.any, self._sketches.values())):
            sketches, self._sketches = self._sketches, {}
            self.recent += _SMOOTHING * (_agreement_of(sketches) - self.recent)
            self.cosine = _mean_cosine(self._totals)


def _sketch_of(move: Move) -> NDArray[np.float64]:
    sketch = np.zeros(_BUCKETS)
    sketch += np.bincount(move.at % _BUCKETS, move.values, _BUCKETS)
    for product in move.products:
        folded = product.folded()
        sketch[product.matrix.start % (_BUCKETS - folded.size) :][: folded.size] += folded
    return sketch


def _agreement_of(sketches: Mapping[str, NDArray[np.float64]]) -> float:
    stacked = np.stack(list(sketches.values()))
    apart = float(np.square(stacked).sum())
    return float(np.square(stacked.sum(0)).sum()) / apart if apart else 1.0


def _mean_cosine(sketches: Mapping[str, NDArray[np.float64]]) -> float:
    stacked = np.stack(list(sketches.values()))
    lengths = np.linalg.norm(stacked, axis=1)
    apart = np.square(lengths).sum()
    if_parallel = np.square(lengths.sum()) - apart
    return float((np.square(stacked.sum(0)).sum() - apart) / if_parallel) if if_parallel else 1.0


def adam_gain(shares: Mapping[str, float], agreement: float) -> float:
    """Return the gain for members with these shares of the data."""
    # the length of the mean, over that of one member's steps
    length = (if_unrelated := math.hypot(*shares.values())) * math.sqrt(agreement)
    # The cap grows as the cube root of the members, since 1.4 cost sixteen of them two points.
    cap: float = max(_CAP_OF_FEW, if_unrelated ** (-2 / 3))
    return 1 / min(max(length, *shares.values(), 1 / cap), 1)


def looks_adaptive(moved: Vector) -> bool:
    """Whether a sample of an unknown optimizer's first movement is that of an adaptive one.

    Its first step moves all weights equally far, and further ones still have a lighter tail than a
    normal distribution, whose ratio here is 2.24. The gradients of a network have a heavier one.
    Those of a single layer may have any, so a small sample must show the first step itself.
    """
    sizes = np.abs(moved[moved != 0])
    if sizes.size < 16 or not moved.min() < 0 < moved.max():
        return False
    low, high, top = np.quantile(sizes, (0.5, 0.75, 0.99))
    return bool(top < 1.05 * low or (sizes.size > 128 and top < 1.8 * high))


def weight_of(
    member: str, shares: Mapping[str, float], batches: Mapping[str, int], gain: float
) -> float:
    """Return the factor on a member's movement."""
    mean = sum(share * batches[one] for one, share in shares.items())
    return min(gain * shares[member] * math.sqrt(max(mean, 1) / max(batches[member], 1)), 1.0)
