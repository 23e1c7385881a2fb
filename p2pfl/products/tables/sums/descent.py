"""Trains an additive model on the exact totals of all sites' gradients, by L-BFGS.

Nocedal and Wright, Numerical Optimization, algorithms 7.4 and 7.5, with backtracking. Each sum
gives loss and gradient at one point. The weight decay is that of `model/learner.py`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from p2pfl.core.parameters import chunks
from p2pfl.products.sums.rules.question import Summing, Values
from p2pfl.products.tables.model.learner import CLASS_PRIOR, QUANTITY_PRIOR
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.site import Examples
from p2pfl.products.tables.sums.totals import summed

ROWS_AT_ONCE = 1024
_MEMORY = 20
_STEP_LENGTH_MAX = 10.0
"""Keeps the loss at a trial point within the range of a sum."""
_ARMIJO = 1e-4
_BACKTRACK = 0.3
_WINDOW = 5
_TOLERANCE = 1e-3
"""Training has converged if the sums of one window lower the loss by less than this share."""


@dataclass(frozen=True, eq=False)
class Descent:
    """The end of training.

    Attributes:
        weights: (d,) in the order of the network's layout.
        rows: that all sites trained on; with noise, an estimate.
        steps: the sums of gradients.
    """

    weights: Values
    rows: int
    steps: int
    has_converged: bool = False


def descend(network: Network, examples: Examples, rows: int, steps: int) -> Summing[Descent]:
    """Take at most so many sums; `rows` are the training rows of all sites."""
    decay = np.full(network.layout.size, CLASS_PRIOR if network.spec.classes else QUANTITY_PRIOR)
    decay[-network.spec.outputs :] = 0
    decay /= rows

    def objective(at: Values) -> Summing[tuple[float, Values]]:
        loss, gradient = yield from summed(*_share(network, examples, at, rows))
        return float(loss) + _dot(decay * at, at) / 2, gradient + decay * at

    weights = np.zeros(network.layout.size)
    loss, gradient = yield from objective(weights)
    losses = [loss]
    history: deque[tuple[Values, Values]] = deque(maxlen=_MEMORY)
    step = _direction(gradient, history)
    while len(losses) < steps and not _has_converged(losses):
        new_loss, new_gradient = yield from objective(weights + step)
        if new_loss <= loss + _ARMIJO * _dot(gradient, step):
            if _dot(step, new_gradient - gradient) > 1e-12:
                history.append((step, new_gradient - gradient))
            weights, loss, gradient = weights + step, new_loss, new_gradient
            step = _direction(gradient, history)
        else:
            step = step * _BACKTRACK
        losses.append(loss)
    return Descent(weights, rows, len(losses), _has_converged(losses))


def _share(network: Network, examples: Examples, at: Values, rows: int) -> tuple[float, Values]:
    """This site's part of the mean loss of all rows, and of its gradient."""
    weights = network.layout.views(at.astype(np.float32))
    batch_gradient = np.empty(len(at), np.float32)
    out = network.layout.views(batch_gradient)
    loss, gradient = 0.0, np.zeros(len(at))
    for part in chunks(len(examples.train), ROWS_AT_ONCE):
        batch = examples.train[part]
        arrays = examples.inputs(batch), examples.encoder.buckets[batch], examples.targets[batch]
        loss += len(batch) / rows * network.gradient(weights, *arrays, out)
        gradient += len(batch) / rows * batch_gradient
    return loss, gradient


def _direction(gradient: Values, history: Iterable[tuple[Values, Values]]) -> Values:
    """The two-loop recursion over pairs of a step and its change of the gradient, oldest first."""
    pairs = [(step, change, _dot(step, change)) for step, change in history]
    direction = -gradient
    factors = []
    for step, change, curvature in reversed(pairs):
        factors.append(_dot(step, direction) / curvature)
        direction -= factors[-1] * change
    if pairs:
        _, change, curvature = pairs[-1]
        direction *= curvature / _dot(change, change)
    for step, change, curvature in pairs:
        direction += (factors.pop() - _dot(change, direction) / curvature) * step
    longest = _STEP_LENGTH_MAX if pairs else 1.0
    return direction * (longest / max(math.sqrt(_dot(direction, direction)), longest))


def _has_converged(losses: list[float]) -> bool:
    if len(losses) <= _WINDOW or losses[-1] == losses[0]:
        return False
    return losses[-1 - _WINDOW] - losses[-1] <= _TOLERANCE * losses[-1]


def _dot(first: Values, second: Values) -> float:
    """Without BLAS, whose rounding depends on the processor: all sites get the same weights."""
    return float((first * second).sum())
