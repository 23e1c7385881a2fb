"""Sends a large edit of a lockstep's model, such as loaded weights, over several rounds.

Four bits miss about a tenth of an update. Steps bear that, but pretrained weights do not. So what
the common model has not got of such an edit stays in the loop's model, and is part of its next
update. This is error feedback, and it ends once the steps outweigh what is left.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

import numpy as np

from p2pfl.core.codecs import Bytes
from p2pfl.core.parameters import Layout, Vector, chunks, squared
from p2pfl.lockstep.rules import coding

_LARGE = 0.05
"""Of an array's norm. Rounding a shorter move changes the array about as much as bfloat16 does."""


class Remainder:
    """Holds a copy of the model only between `note` and `take`, and only after a large edit.

    Attributes:
        places: the norm of what is left of each array that has a remainder, by its place.
        share: the norm of the latest round's large edits, over that of the model.
    """

    def __init__(self, layout: Layout) -> None:
        self.places: dict[int, float] = {}
        self.share = 0.0
        self._layout = layout
        self._sent: tuple[Vector, Bytes, set[int]] | None = None

    def note(
        self, arrays: Iterable[Vector], start: Vector, edited: Collection[int], data: Bytes
    ) -> None:
        """Look at an update; `data` is what `coding.encode` has made of `arrays` and `start`."""
        if not (edited or self.places):
            return
        moves, places, end = np.zeros(start.size, np.float32), set[int](), 0
        for place, array in enumerate(arrays):
            at = slice(end, end := end + array.size)
            if at.start >= self._layout.trained_size:
                is_kept = bool(places)  # running statistics are loaded with the weights
            elif place in edited or place in self.places:
                way = _distance(array, start[at])
                is_large = place in edited and way > _LARGE * math.sqrt(squared(array))
                is_kept = is_large or way < 2 * self.places.get(place, 0.0)
            else:
                continue
            if is_kept:
                np.subtract(array, start[at], out=moves[at])
                places.add(place)
        self._sent = (moves, data, places) if places else None

    def take(self, x: Vector, factor: float) -> Vector | None:
        """Return the common model x plus what it lacks of the edits; None if there were none.

        Args:
            factor: the `total_factor` of the round that has led to x.
        """
        sent, self._sent, self.places, self.share = self._sent, None, {}, 0.0
        if sent is None:
            return None
        left, data, places = sent
        trained = slice(self._layout.trained_size)
        self.share = math.sqrt(squared(left[trained]) / (squared(x[trained]) or math.inf))
        for _ in coding.add(self._layout, left, [coding.Weighted(data, -factor, -1.0)]):
            pass
        end = 0
        for place, array in enumerate(self._layout.views(left).values()):
            end += array.size
            if place not in places:
                array.fill(0)
            elif end <= trained.stop:
                self.places[place] = math.sqrt(squared(array.reshape(-1)))
        left += x
        return left


def _distance(one: Vector, other: Vector) -> float:
    return math.sqrt(sum(squared(one[at] - other[at]) for at in chunks(one.size)))
