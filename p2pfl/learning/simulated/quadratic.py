"""A learner without data: f(x) = |x - target|^2 / 2, whose every step is known in closed form.

For experiments about the swarm itself: each node has an optimum of its own, the swarm's optimum is
their mean, and how far averaging gets can be written down. With a learning rate of 0 nothing is
learnt at all, and what remains is averaging alone.

The learner is deterministic.
"""

from __future__ import annotations

import numpy as np

from p2pfl.core.parameters import Entry, Layout, Vector, read_only
from p2pfl.learning.validation import checked_update
from p2pfl.ports import Evaluation, Learner, Update

UNIT_RATE = 1.0
"""Reported as the size of a step where there is none: momentum divides by it, and whatever it makes
of that is multiplied by the true rate, 0, before it moves anything."""


class Quadratic(Learner):
    """Gradient descent to one point; implements the port `p2pfl.ports.Learner`.

    A local step is z -= eta * (z - target + momentum).

    Args:
        target: (d,) float32, this node's optimum, d >= 1.
        initial: (d,) float32, the swarm's common start.
        learning_rate: eta, >= 0; 0 for averaging alone.
    """

    def __init__(self, target: Vector, initial: Vector, learning_rate: float) -> None:
        self.target = read_only(target.astype(np.float32))
        self._initial = initial.astype(np.float32)
        self.layout = Layout((Entry("x", target.shape),))
        self._learning_rate = learning_rate

    def initial(self) -> Vector:
        """The weights all nodes of the swarm start from: (d,) float32, new."""
        return self._initial.copy()

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Take local steps from `weights` and return the delta, as `Learner.step` says.

        Raises:
            LearnerError: loss or weights became non-finite.
        """
        rate = np.float32(self._learning_rate)
        if not rate:
            return Update(np.zeros_like(weights), steps, self._loss(weights), UNIT_RATE)
        z, losses = weights.copy(), np.empty(steps)
        with np.errstate(over="ignore", invalid="ignore"):
            for k in range(steps):
                losses[k] = self._loss(z)
                gradient = z - self.target
                if momentum is not None:
                    gradient += momentum
                z -= rate * gradient
            return checked_update(z - weights, losses, self._learning_rate)

    def evaluate(self, weights: Vector) -> Evaluation:
        """The loss at `weights`, (d,) float32; there is no accuracy."""
        return Evaluation(self._loss(weights), None, 1)

    def _loss(self, weights: Vector) -> float:
        """|x - target|^2 / 2, summed in float64."""
        with np.errstate(over="ignore", invalid="ignore"):
            away = (weights - self.target).astype(np.float64)
            return float(away @ away) / 2
