"""A stale update reaches the weights that train in two parts; the common model has it at once.

Members that hear each other late correct the same error, then both take the excess back, and so
they swing with the period of their round trip. Spreading each update over time damps that. A lower
weight would damp it too, but would lose what only the far member knows.

An update's *staleness* is the number of the receiver's batches that its author lacked. Its second
part follows after as many further batches.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.common import Move

_DEFERRED = 1 / 3
STALE = 8
"""In batches; deferring fresher updates gains nothing."""
_LEAST_BYTES = 32 << 20


class Deferral:
    """Keeps the second parts, within about the memory of two models.

    Args:
        size: d, values of the model.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._parts: list[tuple[int, Move]] = []  # each with the batch at which it is due
        self._sum: Vector | None = None

    @property
    def moves(self) -> list[Move]:
        """What the common model has, and z is yet to get."""
        return [move for _, move in self._parts]

    def admit(self, arrivals: Iterable[tuple[Move, int]], batches: int) -> list[Move]:
        """Take updates with their staleness; return what z gets after so many own batches."""
        moves = [move for due, move in self._parts if due <= batches]
        self._parts = [(due, move) for due, move in self._parts if due > batches]
        summands = [move.scaled(-1) for move in moves]
        room = max(4 * self._size, _LEAST_BYTES) - sum(move.nbytes for move in self.moves)
        for move, staleness in arrivals:
            if staleness < STALE or move.nbytes > room:
                moves.append(move)
                continue
            first, second = move.split(_DEFERRED)
            moves.append(first)
            summands.append(second)
            self._parts.append((batches + staleness, second))
            room -= second.nbytes
        if not self._parts:
            self._sum = None
        elif summands and self._sum is not None:
            Pieces([self._sum]).add(*summands)
        return moves

    def release(self) -> list[Move]:
        """Return all `moves`, and forget them."""
        moves, self._parts, self._sum = self.moves, [], None
        return moves

    @contextmanager
    def left_out_of(self, common: Vector) -> Iterator[Vector]:
        """Lend the common model without `moves`; z differs from that by its own movement alone."""
        if not self._parts:
            yield common
            return
        if (values := self._sum) is None:  # a member with a mirror never needs it
            values = self._sum = np.zeros(self._size, np.float32)
            Pieces([values]).add(*self.moves)
        try:  # in place, which saves a copy of the model
            yield np.subtract(common, values, out=values)
        finally:
            np.subtract(common, values, out=values)
