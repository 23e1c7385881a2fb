"""A learner of the board: AdamW as torch has it, in numpy, which is faster at this size."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.update import moments
from p2pfl.learning.data.batches import Batches
from p2pfl.learning.numpy_learner import MLP
from p2pfl.ports import Evaluation, Learner, State, Update

BETA1 = 0.9
BETA2 = 0.999
EPSILON = 1e-8
WEIGHT_DECAY = 0.01
_TINY = np.float32(1e-25)
"""Keeps the moments of dead units out of the slow range of denormal numbers."""


class AdamW(Learner):
    """Trains a perceptron, and shares its second moments as any learner can."""

    rate: float
    batch_size = 16

    def __init__(self, model: MLP, train: Any, test: Any, swarm_seed: int, seed: int) -> None:
        self.layout = model.layout
        shapes: Any = [one.shape for one in self.layout.entries]
        if not hasattr(moments, "Tile"):  # `--against` a commit that shares slices
            shapes = self.layout.size
        self.moments = self._shared = moments.SharedMoments(self, shapes)
        self._model = model
        self._train = train
        self._test = test
        self._swarm_seed = swarm_seed
        self._batches = Batches(len(train[1]), self.batch_size, np.random.default_rng(seed))
        self._first = np.zeros(self.layout.size, np.float32)
        self._second = np.zeros(self.layout.size, np.float32)
        self._steps = 0

    def initial(self) -> Vector:
        """The model's, from the swarm's seed."""
        return self._model.initial(np.random.default_rng(self._swarm_seed))

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Take local steps, then average in the moments that peers have sent."""
        x, y = self._train
        z = weights.copy()
        gradient = np.empty_like(z)
        views = self.layout.views(z)
        gradients = self.layout.views(gradient)
        push = 0 if momentum is None else self.rate * momentum
        self._first += _TINY
        self._second += _TINY
        loss = 0.0
        for rows in self._batches.next(steps):
            loss += self._model.gradient(views, x[rows], y[rows], gradients)
            self._steps += 1
            self._first += (1 - BETA1) * (gradient - self._first)
            self._second += (1 - BETA2) * (gradient * gradient - self._second)
            scale = np.sqrt(self._second / self._bias_correction) + EPSILON
            z *= 1 - self.rate * WEIGHT_DECAY
            z -= self.rate / (1 - BETA1**self._steps) * self._first / scale
            z -= push
        self._shared.merge()
        return Update(z - weights, steps, float(loss) / steps, self.rate)

    def evaluate(self, weights: Vector) -> Evaluation:
        """Accuracy only."""
        x, y = self._test
        outputs = self._model.outputs(self.layout.views(weights), x)
        return Evaluation(0.0, float(np.mean(outputs.argmax(axis=1) == y)), len(y))

    def state(self) -> State:
        """The optimizer's."""
        return {"first": self._first, "second": self._second, "steps": np.array([self._steps])}

    def restore(self, state: State) -> None:
        """Continue with a saved optimizer."""
        self._first = state["first"].copy()
        self._second = state["second"].copy()
        self._steps = int(state["steps"][0])

    def means(self, tiles: Sequence[moments.Tile]) -> Vector:
        """See `SecondMoments`."""
        means = [second.mean(axis) for second in self._views(tiles) for axis in (1, 0)]
        return np.concatenate(means) / self._bias_correction

    def mix(self, tiles: Sequence[moments.Tile], factors: Vector, shares: Sequence[float]) -> None:
        """See `SecondMoments`."""
        parts = moments.split(factors, tiles)
        for second, part, share in zip(self._views(tiles), parts, shares, strict=True):
            theirs = self._bias_correction * np.outer(part[: len(second)], part[len(second) :])
            second += share * (theirs - second)

    def _views(self, tiles: Sequence[moments.Tile]) -> list[Vector]:
        arrays = [one.reshape(len(one), -1) for one in self.layout.views(self._second).values()]
        return [arrays[tile.array][tile.rows, tile.columns] for tile in tiles]

    def read(self, at: slice) -> Vector:
        """Return these moments, for a commit that shares slices."""
        return self._second[at] / (self._bias_correction or np.nan)

    def average(self, at: slice, theirs: Vector) -> None:
        """Move them halfway to a peer's, for such a commit."""
        own = self._second[at]
        mean = (own + self._bias_correction * theirs) / 2
        own[:] = np.maximum(mean, np.minimum(own, self._bias_correction * self._first[at] ** 2))

    @property
    def _bias_correction(self) -> float:
        return 1 - BETA2**self._steps
