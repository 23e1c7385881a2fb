"""Tells whether the running statistics of norm layers differ between members.

If they do, each member normalises its training batches in another way than the saved model will.
Statistics are the last values of a model: for each layer, its means and its standard deviations.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import numpy as np

from p2pfl.core.parameters.parameters import SQRT, Layout, Vector

DIFFERENT = 0.04
"""A larger `spread` shows different data. IID data have up to 0.02 from 30 % of a run on."""
_EPSILON, _MOMENTUM = 1e-5, 0.1  # torch's defaults
_WINDOW_STEPS = 50
_CLEARLY_DIFFERENT = 0.08
"""For `StatisticsWatch`, which only estimates the `spread`, and does so from the first step on."""
UNCORRECTED = (
    "the members' BatchNorm statistics differ, and are not corrected here, so the result may score "
    "poorly; train by epochs, which corrects them, or use GroupNorm"
)


def spread(layout: Layout, common: Vector, offset: Vector) -> float:
    """Return the share of a channel's variance that is due to a member's offset from the others.

    It is averaged over the channels of each layer, and the worst layer counts.
    """
    worst, start = 0.0, -layout.trained_size
    for means, deviations in pairwise(layout.entries):
        if start >= 0 and deviations.name == means.name.removesuffix("mean") + "var" + SQRT:
            both = slice(start, start + 2 * means.size)
            between = np.square(offset[both], dtype=np.float64).reshape(2, -1).sum(0)
            within = np.square(common[both][means.size :], dtype=np.float64)
            worst = max(worst, float(np.mean(between / (between + within + _EPSILON))))
        start += means.size
    return worst


class StatisticsWatch:
    """Notices different statistics in gossip and in rounds, which keep averaging them.

    There a member's own batches pull the statistics away, and its peers pull them back. So the part
    of its own movement that does not last shows how far its data are from theirs.

    Args:
        warn: is called whenever they are found to differ.
        offsets: returns by how much a correction moves the own batches' statistics already.
    """

    def __init__(
        self, layout: Layout, warn: Callable[[], None], offsets: Callable[[], Vector] | None = None
    ) -> None:
        self.span = slice(layout.trained_size, layout.size)
        self._warn = warn
        self._offsets = offsets
        self._layout = layout
        self._unmixed: Vector | None = None  # where its own steps alone would have led
        self._steps = self._windows_apart = 0
        self._pull = 0.0

    def record(self, start: Vector, moved: Vector, steps: int) -> None:
        """Take the statistics before some steps, and how those steps have moved them."""
        if self._unmixed is not None and self._steps >= _WINDOW_STEPS:
            offset = (self._unmixed - start) / self._pull
            found = spread(self._layout, start, offset - (self._offsets() if self._offsets else 0))
            self._windows_apart = self._windows_apart + 1 if found > _CLEARLY_DIFFERENT else 0
            self._unmixed, self._steps, self._pull = None, 0, 0.0
        self._unmixed = (start if self._unmixed is None else self._unmixed) + moved
        self._steps += steps
        self._pull += 1 - (1 - _MOMENTUM) ** steps
        if self._windows_apart > 1:  # a single window may have a newcomer's catch-up
            self._warn()
