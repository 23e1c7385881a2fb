"""Minibatch sampling, and the seed of the swarm's initial weights.

Each node has its own sample order. The initial weights depend only on the swarm's name, so all
nodes start equal without communicating.
"""

from __future__ import annotations

import hashlib
from typing import Any

import numpy as np
from numpy.typing import NDArray

_SHUFFLED_AT_ONCE = 1024
"""Several epochs of a small shard are shuffled in one call, which gives the same orders."""


def swarm_seed(swarm: str) -> int:
    """A seed from the swarm's name: the same on every device, 0 .. 2**63 - 1."""
    digest = hashlib.sha256(f"p2pfl initial weights {swarm}".encode()).digest()
    return int.from_bytes(digest[:8], "big") >> 1


class Batches:
    """Endless minibatches: every epoch is a new order, each sample once.

    All batches have the same size: one that begins at the end of an epoch is filled up from the
    next, so that no sample is skipped and no batch is too small to be worth its step.

    Args:
        samples: n >= 1.
        batch_size: at most so many samples at once; all n if there are fewer.
        rng: source of the orders.
    """

    def __init__(self, samples: int, batch_size: int, rng: np.random.Generator) -> None:
        self.size = min(samples, batch_size)
        self._samples = samples
        self._rng = rng
        self._shuffle()

    def position(self) -> list[Any]:
        """The place in the sequence of batches, as JSON values."""
        return [self._epoch_state, self._at]

    def seek(self, position: list[Any]) -> None:
        """Continue at a saved `position`."""
        self._rng.bit_generator.state, at = position
        self._shuffle()
        self._at = min(at, len(self._order))

    def _shuffle(self) -> None:
        self._epoch_state: Any = self._rng.bit_generator.state
        epochs = max(_SHUFFLED_AT_ONCE // self._samples, 1)
        orders = np.arange(self._samples)[None].repeat(epochs, axis=0)
        self._order = self._rng.permuted(orders, axis=1, out=orders).ravel()
        self._at = 0

    def next(self, count: int) -> NDArray[np.int64]:
        """Indices of the next `count` batches: (count, size)."""
        end = self._at + count * self.size
        parts = []
        while end > len(self._order):
            parts.append(self._order[self._at :])
            self._shuffle()
            end -= len(self._order)
        parts.append(self._order[self._at : end])
        self._at = end
        flat = parts[0] if len(parts) == 1 else np.concatenate(parts)
        return flat.reshape(count, self.size)
