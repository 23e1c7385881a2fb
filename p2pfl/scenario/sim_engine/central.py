"""Centralised baselines of a run: pooled training, and synchronous FedAvg.

Both use the run's task, shards and test set, and take the local steps that its honest nodes took,
at the times at which they took them, so their curves can be drawn beside the swarm's.

    pooled   one learner has all data and takes the steps of all nodes
    FedAvg   in each round every node takes its steps from the server's model, and the server
             averages by samples (McMahan et al., arXiv:1602.05629). Nodes keep their optimizer's
             state. The server never fails and never waits: a slow node takes fewer steps, and an
             absent one none. With mu > 0, each step also subtracts eta mu (z - server's model)
             (FedProx: Li et al., arXiv:1812.06127)
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector, read_only
from p2pfl.ports import Learner, Update, Wrapper
from p2pfl.scenario.checks import known_mean
from p2pfl.scenario.trace import Floats
from p2pfl.sim.host import Batchable

_BLOCK = 100

Steps = NDArray[np.int64]


def on_schedule(learner: Learner, steps: int) -> Learner:
    """Stretch the schedule of a learner with epochs over so many steps, as a swarm does."""
    return learner if learner.plan is None else cast(Learner, _Stretched(learner, steps))


class _Stretched(Wrapper):
    def __init__(self, inner: Learner, steps: int) -> None:
        super().__init__(inner)
        self._done = 0
        self.plan.position = lambda taken: (self._done + taken) * self.plan.batches // max(steps, 1)

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        update: Update = self._inner.step(weights, steps, momentum)
        self._done += update.steps
        return update


def train_pooled(learner: Learner, steps: Steps) -> Iterator[Vector]:
    """Yield the weights, (d,), at each of T times.

    Args:
        learner: has the data of all nodes.
        steps: (T, n) what each node has taken by then.

    Raises:
        LearnerError: training diverged.
    """
    weights = learner.initial()
    done = 0
    for due in steps.sum(axis=1).tolist():
        while done < due:
            block = min(_BLOCK, due - done)
            weights = weights + learner.step(weights, block, None).delta
            done += block
        yield weights


def train_fedavg(learners: Sequence[Learner], steps: Steps, mu: float = 0.0) -> Iterator[Vector]:
    """Yield the server's weights, (d,), at the start and after each round.

    Args:
        learners: of the n nodes.
        steps: (rounds, n) what each node has taken by the end of a round.
        mu: weight of FedProx's proximal term.

    Raises:
        LearnerError: training diverged.
    """
    weights = learners[0].initial()
    yield weights
    for of_round in np.diff(steps, axis=0, prepend=0):
        weights = _round(learners, read_only(weights), of_round.tolist(), mu)
        yield weights


def _round(learners: Sequence[Learner], weights: Vector, steps: list[int], mu: float) -> Vector:
    taking_part = [pair for pair in zip(learners, steps, strict=True) if pair[1]]
    for learner, count in taking_part:
        if isinstance(learner, Batchable) and not mu:
            learner.begin(weights, count, None)
    total = sum(learner.samples or 1 for learner, _ in taking_part)
    mean = weights.copy()
    for learner, count in taking_part:
        mean += np.float32((learner.samples or 1) / total) * _delta(learner, weights, count, mu)
    return mean


def _delta(learner: Learner, weights: Vector, steps: int, mu: float) -> Vector:
    if not mu:
        return learner.step(weights, steps, None).delta
    delta = np.zeros_like(weights)
    for _ in range(steps):
        delta += learner.step(weights + delta, 1, np.float32(mu) * delta).delta
    return delta


def scores_of(learners: Sequence[Learner], weights: Vector) -> tuple[float, float]:
    """The mean test accuracy and loss with each learner's private values; NaN if unknown."""
    judges = learners if learners[0].has_private else learners[:1]
    found = [learner.evaluate(weights) for learner in judges]
    scores = np.array([(one.accuracy, one.loss) for one in found], np.float64)
    accuracy, loss = (math.nan if mean is None else mean for mean in map(known_mean, scores.T))
    return accuracy, loss


def filled(curve: Floats) -> Floats:
    """Interpolate the unknown values, (T,), that lie between known ones."""
    known = np.flatnonzero(np.isfinite(curve))
    if not len(known):
        return curve
    return np.interp(np.arange(len(curve)), known, curve[known], left=np.nan, right=np.nan)
