"""How much a member's movement counts.

    weight = gain x its share x sqrt(mean batches / its own batches), at most 1

With the root, a slow member's data are not drowned by those of the fast ones. For SGD the gain is
1, which makes the sum of all updates DDP's mean.

Adam's steps have the same length however large the gradients are. So under DDP the model moves as
fast as one member's would, while the mean of the members' steps is the shorter the less they agree.
The gain makes up for that. It is sqrt(n) for n members with unrelated steps, 1 if they move alike,
and higher where they pull against each other, as with different classes. The same holds for
every *adaptive* optimizer, such as RMSprop, Adafactor, Lion and Muon.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.updates.rules.model.common import Move

_BUCKETS = 4093
"""Sums over so many buckets keep the angles between updates to about 2 %."""
_WINDOW = 4
"""In own updates. Single sparse updates have too few places in common to show that they agree."""
_SMOOTHING = 0.4


class AdamGain:
    """Measures how far the members' updates agree.

    Attributes:
        agreement: |sum of the members' movements|^2 / sum of their |movement|^2, smoothed.
    """

    def __init__(self) -> None:
        self.agreement = 1.0
        self._sketches: dict[str, NDArray[np.float64]] = {}
        self._own_updates = 0

    def record(self, author: str, move: Move) -> None:
        """Take any member's update."""
        sketch = self._sketches.setdefault(author, np.zeros(_BUCKETS))
        sketch += np.bincount(move.at % _BUCKETS, move.values, _BUCKETS)
        for product in move.products:
            folded = product.folded()
            sketch[product.matrix.start % (_BUCKETS - folded.size) :][: folded.size] += folded

    def next_gain(self, shares: Mapping[str, float]) -> float:
        """Return the gain of this member's next update."""
        self._own_updates += 1
        if self._own_updates % _WINDOW == 0 and self._sketches:
            sketches, self._sketches = np.stack(list(self._sketches.values())), {}
            if apart := float(np.square(sketches).sum()):
                together = float(np.square(sketches.sum(0)).sum())
                self.agreement += _SMOOTHING * (together / apart - self.agreement)
        # the length of the mean, over that of one member's steps
        length = math.hypot(*shares.values()) * math.sqrt(self.agreement)
        return 1 / min(max(length, *shares.values()), 1)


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
