"""Trains an additive model on noised totals of clipped gradients, with Nesterov's momentum.

A first sum estimates the number of rows and the mean of the inputs. Inputs are then centred, or
what all rows have in common would use up the norm to which each is clipped. The steps follow, over
all rows, and the weights are the mean of the last quarter.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from p2pfl.core.parameters import chunks
from p2pfl.core.privacy.privacy import Steps, sigma_for
from p2pfl.learning.numpy_learner import Floats
from p2pfl.products.sums.rules.question import Noised, Summing, Values
from p2pfl.products.tables.model.network import Network, Targets
from p2pfl.products.tables.model.site import Examples
from p2pfl.products.tables.sums.descent import ROWS_AT_ONCE, Descent

CLIP = 0.999
"""Of a row's part in a sum of sensitivity 1; see `Noised`."""
_FIRST_SHARE = 0.06
"""Of the budget, which Gaussian sums spend as 1 / sigma²."""
_COUNT, _LENGTH, _DIRECTION = (CLIP * math.sqrt(share) for share in (1 / 6, 1 / 6, 4 / 6))
"""The sizes of a row's three parts in the first sum."""
_LOG_LENGTH_MAX = 4.0
_MOMENTUM = 0.8
_REACH = 0.3
"""All steps together go so far that noise alone moves each weight by this much."""
_RATE_MAX = 1.5


@dataclass(frozen=True)
class Noise:
    """The noise multipliers of a training that spends (epsilon, delta) in so many steps."""

    epsilon: float
    delta: float
    steps: int

    @cached_property
    def whole(self) -> float:
        """That of a single sum that spends it all; a little more, to cover rounding."""
        return sigma_for(self.epsilon, self.delta, 1) * (1 + 1e-9)

    @property
    def first(self) -> float:
        """That of the first sum."""
        return self.whole / math.sqrt(_FIRST_SHARE)

    @property
    def step(self) -> float:
        """That of each gradient."""
        return self.whole * math.sqrt(self.steps / (1 - _FIRST_SHARE))

    @property
    def releases(self) -> Steps:
        """All sums over the training rows."""
        return Counter({(1.0, self.first): 1}) + Counter({(1.0, self.step): self.steps})

    @property
    def on_rows(self) -> float:
        """The standard deviation of the estimated number of rows."""
        return self.first / _COUNT


def descend_privately(network: Network, examples: Examples, noise: Noise) -> Summing[Descent]:
    """Take the sums of `noise.releases`."""
    total = yield Noised(_first_sum(network, examples), 1.0, noise.first)
    estimate = float(total[0]) / _COUNT
    rows = max(estimate, 3 * noise.step)  # a count that is too low would make the steps too long
    centre = _centre(total / rows, noise.first / rows)
    rate = min(_REACH * rows / noise.whole * (1 - _MOMENTUM) / noise.steps, _RATE_MAX)
    weights, velocity, mean = np.zeros((3, network.layout.size))
    averaged = max(noise.steps // 4, 1)
    for left in range(noise.steps, 0, -1):
        ahead = network.layout.views((weights - rate * _MOMENTUM * velocity).astype(np.float32))
        own = np.zeros(len(weights))
        for x, y in _batches(examples):
            own += network.clipped_sum(ahead, x - centre, y, CLIP)
        total = yield Noised(own, 1.0, noise.step)
        velocity = _MOMENTUM * velocity + total / rows
        weights = weights - rate * velocity
        if left <= averaged:
            mean += weights / averaged
    matrix = mean.reshape(network.inputs + 1, -1)
    matrix[-1] -= (centre[:, None] * matrix[:-1]).sum(axis=0)
    return Descent(mean, max(round(estimate), 0), noise.steps)


def _first_sum(network: Network, examples: Examples) -> Values:
    """Of each row: 1, the logarithm of its inputs' length from -1 to 1, and their direction."""
    total = np.zeros(2 + network.inputs)
    for x, _ in _batches(examples):
        inputs = x.astype(float)
        lengths = np.maximum(np.linalg.norm(inputs, axis=1), 1)
        total[0] += _COUNT * len(inputs)
        total[1] += _LENGTH * (2 * np.minimum(np.log(lengths) / _LOG_LENGTH_MAX, 1) - 1).sum()
        total[2:] += _DIRECTION * (1 / lengths) @ inputs
    return total


def _centre(means: Values, deviation: float) -> Floats:
    """The mean of the inputs, from a first sum per row; where it may be all noise, 0."""
    length = math.exp(_LOG_LENGTH_MAX * (np.clip(means[1] / _LENGTH, -1, 1) + 1) / 2)
    direction = means[2:] * (1 - deviation**2 / np.maximum(means[2:] ** 2, deviation**2))
    return (direction * length / _DIRECTION).astype(np.float32)


def _batches(examples: Examples) -> Iterator[tuple[Floats, Targets]]:
    for part in chunks(len(examples.train), ROWS_AT_ONCE):
        rows = examples.train[part]
        yield examples.inputs(rows), examples.targets[rows]
