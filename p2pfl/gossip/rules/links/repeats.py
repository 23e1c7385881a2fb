"""Avoids sending a large model to a peer that has the same already.

The first exchange that a node begins after its update has something to tell. Any further one,
such as those of a node that does not train, begins with a random sample of the model, which is an
ordinary exchange of a part. The rest follows only if the sample shows a distance that is worth it.

Parts that were mixed with that peer since the update, whoever began it, are left out if they are
equal: after a sample by what it shows of them, and else by the weight of their flow. What the peer
has learnt since that flow comes with its own exchange, or after the next sample.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import NEAR
from p2pfl.core.links.links import ExchangeChoice
from p2pfl.core.parameters import LARGE_VALUES, Vector
from p2pfl.core.parameters.parts import FlowWatcher, bitmap_of, size_of, unit_of, units_in, units_of

_SAMPLED_UNITS = 64
_NEGLIGIBLE = 0.05
"""A distance below this share of a training update is not worth an exchange."""


class Repeats:
    """Decides whether a whole exchange of a model of `size` values would bring anything.

    Attributes:
        applies: the model is large. A small one always goes whole, so its flows need not be told.
    """

    def __init__(self, size: int) -> None:
        self.applies = size >= LARGE_VALUES
        self._size = size
        self._told_steps = -1
        self._sample = b""
        self._distance = math.inf
        self._latest_flow: tuple[str, int] | None = None
        self._closed = np.zeros(0)  # of each unit's distance to that peer
        self._squares: NDArray[np.float64] | None = None  # each unit's distance; NaN: not sampled

    def on_flow(self, peer: str, part: bytes, own_steps: int, closed: float) -> None:
        """A flow begins to close this share of the distance in a part, after so many own steps."""
        if self._latest_flow != (peer, own_steps):
            self._latest_flow, self._squares = (peer, own_steps), None
            self._closed = np.zeros(units_in(self._size))
        units = units_of(self._size, part)
        self._closed[units] = np.maximum(self._closed[units], closed)

    def forget_flows(self) -> None:
        """A flow of another kind has changed the model, so nothing is known to be equal."""
        self._latest_flow = None

    def watchers(self, part: bytes, weight: float) -> list[FlowWatcher]:
        """Return what measures each unit of a sample by its flow; nothing for another part."""
        if not part or part != self._sample or weight <= 0:
            return []
        units, unit = units_of(self._size, part), unit_of(self._size)
        squares = self._squares = np.full(units_in(self._size), np.nan)
        squares[units] = 0

        def measure(at: slice, flow: Vector, _: int) -> None:
            places = units[(at.start + np.arange(flow.size)) // unit]
            squares[:] += np.bincount(places, (flow.astype(float) / weight) ** 2, squares.size)

        return [measure]

    def is_needless(
        self, peer: str, choice: ExchangeChoice, part: bytes, own_steps: int, update_norm: float
    ) -> bool:
        """Whether an exchange can leave this part out, given a training update's l2 norm."""
        if not _is_whole(choice) or self._latest_flow != (peer, own_steps):
            return False
        units = units_of(self._size, part)
        if self._squares is None:
            return bool(self._closed[units].min() >= 1 - _NEGLIGIBLE)
        sampled = self._squares[units][~np.isnan(self._squares[units])]
        if not (sampled.size and self._closed[units].all()):
            return False
        return math.sqrt(sampled.mean() * self._squares.size) <= _NEGLIGIBLE * update_norm

    def sample(self, choice: ExchangeChoice, own_steps: int, rng: np.random.Generator) -> bytes:
        """Return the part to exchange first; empty if the exchange needs no sample."""
        if not self.applies or not _is_whole(choice) or own_steps != self._told_steps:
            return b""
        units = rng.choice(units_in(self._size), _SAMPLED_UNITS, replace=False)
        self._sample = bitmap_of(self._size, units)
        self._distance = math.inf
        return self._sample

    def on_result(self, part: bytes, distance: float) -> None:
        """Record the l2 distance that the exchange of a part showed; infinite if it showed none."""
        if part and part == self._sample:
            self._distance = math.sqrt(self._size / size_of(self._size, part)) * distance

    def is_equal(self, sample: bytes, update_norm: float) -> bool:
        """Whether this sample showed a negligible distance, given a training update's l2 norm."""
        return sample == self._sample and self._distance <= _NEGLIGIBLE * update_norm

    def on_told(self, own_steps: int) -> None:
        """A peer has mixed the model as it was after so many own steps."""
        self._told_steps = own_steps


def _is_whole(choice: ExchangeChoice) -> bool:
    return choice.share == 1 and choice.codec != NEAR
