"""A script that trains a small network on its part of the digits, in numpy, and so has a loss."""

from contextlib import suppress
from dataclasses import dataclass, field
from string import ascii_lowercase

import numpy as np

from p2pfl.errors import PartialResultError
from p2pfl.learning.datasets import digits
from tests.loop.programs import join

X, Y = digits().train
_HIDDEN, _BATCH, _RATE, _MOMENTUM = 16, 32, 0.3, 0.8
_EVERY = 12
SIZE = (64 + 10) * _HIDDEN


def _forward(weights, rows):
    first, second = np.split(weights.reshape(-1, _HIDDEN), [64])
    hidden = np.tanh(X[rows] @ first)  # so few ReLUs would die by chance, which blurs the loss
    scores = hidden @ second.T
    scores -= scores.max(1, keepdims=True)
    return hidden, second, scores - np.log(np.exp(scores).sum(1, keepdims=True))


def loss_of(weights):
    """On the rows of all members."""
    *_, logs = _forward(np.asarray(weights, np.float32), slice(None))
    return -float(logs[np.arange(len(Y)), Y].mean())


def _gradient(weights, rows):
    hidden, second, logs = _forward(weights, rows)
    errors = (np.exp(logs) - np.eye(10, dtype=np.float32)[Y[rows]]) / len(rows)
    return np.concatenate(
        [X[rows].T @ (errors @ second * (1 - hidden**2)), errors.T @ hidden]
    ).ravel()


@dataclass
class Digits:
    """Call it to run it; like `epochs.Script`, it remembers what it has seen.

    Attributes:
        skew: the share of the rows that are dealt out by their class.
        by_steps: it uses `swarm.steps`, with the same count whatever its `batches`.
    """

    name: str
    members: int
    batches: int = 12
    count: int = 8
    skew: float = 0.0
    waits: bool = True
    by_steps: bool = False
    options: dict = field(default_factory=dict)
    after_epoch: object = lambda swarm, epoch: False  # True breaks out
    before_step: object = lambda: None

    def __call__(self):
        self.epochs, self.progress = [], []
        self.end = self.result = None
        rng, rank = np.random.default_rng(0), ascii_lowercase.index(self.name)
        weights, velocity = rng.normal(0, 0.15, SIZE).astype(np.float32), 0
        owners = np.where(rng.random(len(Y)) < self.skew, Y, rng.permutation(len(Y)))
        rows = np.flatnonzero(owners % self.members == rank)
        swarm = join(weights, name=self.name, **self.options)
        with suppress(PartialResultError), swarm:  # `end` says so
            turns = self._steps if self.by_steps else self._epochs
            for _ in turns(swarm, self.members if self.waits else None):
                self.before_step()
                self.progress.append(swarm.progress)
                velocity = _MOMENTUM * velocity + _gradient(weights, rng.choice(rows, _BATCH))
                weights = swarm.mix(weights - _RATE * (1 - swarm.progress) * velocity)
        assert self.progress == sorted(self.progress)
        self.result, self.end = swarm.result().tolist(), swarm.status()["progress"]
        return self

    def _epochs(self, swarm, wait_for):
        for epoch in swarm.epochs(self.count, range(self.batches), wait_for=wait_for):
            self.epochs.append(int(epoch))
            before = len(self.progress)
            yield from epoch
            assert len(self.progress) > before
            if self.after_epoch(swarm, int(epoch)):
                break

    def _steps(self, swarm, wait_for):
        for step in swarm.steps(self.count * _EVERY, every=_EVERY, wait_for=wait_for):
            yield step
            if (step + 1) % _EVERY == 0:
                assert step // _EVERY not in self.epochs
                self.epochs.append(step // _EVERY)
                if self.after_epoch(swarm, self.epochs[-1]):
                    break
