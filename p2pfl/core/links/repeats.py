"""Avoids sending a large model to a peer that has the same already.

A node's first exchange after an update of its own has something to tell, except in the parts that
the peer's own exchange has averaged since. Any further one begins with a random sample of the
model, which is an ordinary exchange of a part. The rest follows only if the sample shows a distance
that is worth it. Peers need to know nothing of this.
"""

from __future__ import annotations

import math

import numpy as np

from p2pfl.core.codecs import NEAR
from p2pfl.core.links.links import Choice
from p2pfl.core.parameters import LARGE_VALUES, Vector
from p2pfl.core.parameters.parts import FlowWatcher, bitmap_of, size_of, unit_of, units_in, units_of

_SAMPLED_UNITS = 64
_NEGLIGIBLE = 0.05
"""A distance below this share of a training update is not worth an exchange."""


class Repeats:
    """Decides whether a whole exchange of a model of `size` values would bring anything."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._told_steps = -1
        self._sample = b""
        self._distance = math.inf

    def has_told(self, own_steps: int) -> bool:
        """Whether a peer has mixed the model since the node's latest update."""
        return own_steps == self._told_steps

    def sample(self, choice: Choice, own_steps: int, rng: np.random.Generator) -> bytes:
        """Return the part to exchange first; empty if the exchange needs no sample."""
        is_whole = choice.share == 1 and choice.codec != NEAR
        if self._size < LARGE_VALUES or not is_whole or not self.has_told(own_steps):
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

    def tell_again(self) -> None:
        """A peer's flow has broken off, on which an exchange may have relied."""
        self._told_steps = -1


class AveragedParts:
    """What the peer that was answered last has averaged since this node's own update.

    An update and a flow each pass over the model chunk by chunk, often at the same time. So a count
    of steps cannot say whether the flow took the update along: that depends on which of the two
    reached a value first.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._peer = ""
        self._units = np.zeros(0, bool)
        self._flowing = range(0)  # the values of the latest flow
        self._ahead = range(0)  # those that it has yet to reach

    def covers(self, peer: str, part: bytes) -> bool:
        """Whether all own updates in this part are averaged with `peer`, or are about to be."""
        return peer == self._peer and bool(self._units[units_of(self._size, part)].all())

    def watch_flow(self, peer: str, part: bytes, *, equalises: bool) -> FlowWatcher:
        """Record a flow that this node begins to answer with."""
        if peer != self._peer:
            self._peer = peer
            self._units = np.zeros(units_in(self._size), bool)
        units = units_of(self._size, part)
        self._units[units] = equalises
        unit = unit_of(self._size)
        are_adjacent = units[-1] - units[0] < len(units)
        values = range(units[0] * unit, (units[-1] + 1) * unit) if are_adjacent else range(0)
        self._flowing = self._ahead = values

        def advance(at: slice, _flow: Vector, _sign: int) -> None:
            if self._flowing is values:
                self._ahead = values[at.stop :]

        return advance

    def on_update(self, at: slice) -> None:
        """An update has just been added to these values."""
        if self._peer:
            self._clear(at.start, min(at.stop, self._ahead.start))
            self._clear(max(at.start, self._ahead.stop), at.stop)

    def forget(self) -> None:
        """Call when a flow has broken off, or the weights were replaced."""
        self._peer = ""

    def _clear(self, start: int, stop: int) -> None:
        if start < stop:
            unit = unit_of(self._size)
            self._units[start // unit : -(-stop // unit)] = False
