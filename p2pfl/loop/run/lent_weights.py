"""A program's model, as a run by epochs reads and changes it between two steps.

It goes through a copy in float32, and what its type rounds away is kept. Otherwise a small update
would be lost in it, and the member would then send that update's negative. Most torch modules need
no copy; see `lent_module.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.common import Move
from p2pfl.loop.background.learner import LoopLearner


class LentWeights:
    """The `LocalWeights` of a loop.

    Args:
        common: the model that the program holds, but for its rounding.
    """

    is_direct = has_mirror = has_masters = False
    watch = None

    def __init__(self, learner: LoopLearner, common: Vector) -> None:
        self._learner = learner
        self._weights = learner.weights
        self.wait = learner.weights.wait
        self._rounded_away: Vector | None = None
        if not self._weights.is_exact:
            self._keep_rest(common, self._weights.read())

    def take_rest(self) -> Vector | None:
        """Give up what was rounded away, (d,) float32."""
        rest, self._rounded_away = self._rounded_away, None
        return rest

    @contextmanager
    def lend(self, *, with_statistics: bool) -> Iterator[tuple[Pieces, Vector]]:
        """See `LocalWeights`."""
        z, trained = self.read(), self._weights.layout.trained_size
        yield Pieces([z[:trained]]), z[trained:]
        self.load(z)

    @contextmanager
    def lend_statistics(self) -> Iterator[Vector]:
        """See `LocalWeights`."""
        with self.lend(with_statistics=True) as (_, statistics):
            yield statistics

    def read(self) -> Vector:
        """See `LocalWeights`."""
        z = self._weights.read()
        if self._rounded_away is not None:
            z += self._rounded_away
        return z

    def load(self, weights: Vector) -> None:
        """See `LocalWeights`."""
        if self._weights.is_exact:
            self._weights.write(weights)
            self._rounded_away = None
        else:
            self._keep_rest(weights, self._weights.load(weights))

    def set_offset_aside(self, common: Vector, pending: Move, moves: Sequence[Move]) -> None:
        """See `LocalWeights`; the offset is kept as if it had been rounded away."""
        z, trained = self.read(), self._weights.layout.trained_size
        target = np.concatenate([common[:trained], z[trained:]])
        Pieces([target]).add(pending)
        z -= self._weights.load(target, in_place=True)
        self._rounded_away = z

    def add_offset_back(self) -> None:
        """See `LocalWeights`."""
        if self._rounded_away is not None:
            self.load(self.read())

    def _keep_rest(self, meant: Vector, held: Vector) -> None:
        rest = np.subtract(meant, held, out=held)
        self._rounded_away = rest if not self._weights.is_exact and rest.any() else None

    def merge_moments(self) -> None:
        """See `LocalWeights`."""
        if self._learner.moments is not None:
            self._learner.moments.merge()

    def fingerprint(self) -> bytes:
        """Return what changes with the program's model; it means nothing to another process."""
        return self._weights.digest()

    def release(self) -> None:
        """Free what was rounded away, once the run is over."""
        self._rounded_away = None

    def show_mirror(self, common: Vector, moves: Sequence[Move]) -> None:
        """See `LentModule`; a copied model has no mirror."""
