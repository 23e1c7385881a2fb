"""Adam's second moments, averaged between nodes at one byte a value.

With moments of its own each node scales its gradient differently, and the swarm settles where the
scaled gradients cancel, not the gradients: four nodes that lack a class outvote the one that has it
(Chen, Karimi, Zhao, Li, arXiv:2109.03194, show that decentralized Adam needs a common scale).

Two nodes swap the same slice of v, and each averages it into its optimizer between two steps.
Losing or repeating a slice does no harm, so there is no exactly-once bookkeeping.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol

import numpy as np

from p2pfl.core.codecs import Bytes, Encoded
from p2pfl.core.parameters import Vector
from p2pfl.core.wire.messages import SLICE_MAX

VALUES_PER_MOMENT = 4
BYTES_PER_MOMENT = 8
"""An exchange earns one moment for so many of its values, and for at least so many bytes."""

_SLICE_USUAL = 1 << 14
_SLICE_MIN = 1 << 10
_INBOX_BYTES_MAX = 64 << 20
_INBOX_MODELS = 4

# A code is a float32's exponent and first mantissa bit: 1, 1.5, 2, 3, 4, ... from 2^-100 to 2^27.
_SHIFT = 22
_OFFSET = 2 * (127 - 100) - 1
_VALUES = ((np.arange(256, dtype=np.uint32) + _OFFSET) << _SHIFT).view(np.float32)
_VALUES[0] = np.nan
_CORRUPT_CODES = 20
"""A peer's moment counts up to 1024 times our largest: one that diverged must not freeze us."""


class SecondMoments(Protocol):
    """An optimizer's bias-corrected second moments, in the layout's order; NaN where unknown."""

    def read(self, at: slice) -> Vector:
        """Return a new array of these moments; may be called while a step runs."""
        ...

    def average(self, at: slice, theirs: Vector) -> None:
        """Move these moments halfway to a peer's; called between steps."""
        ...

    def means(self) -> Vector:
        """Return the means of each array's rows and columns; called between steps."""
        ...

    def mix_means(self, theirs: Vector, share: float) -> None:
        """Move all moments by a share towards the products of a peer's `means`; likewise."""
        ...


def encode(moments: Vector) -> Bytes:
    """Round moments, (n,) float32, to one byte each; 0 stands for unknown."""
    bits = np.clip(moments, _VALUES[1], _VALUES[-1]).view(np.uint32)
    codes = (((bits + (1 << _SHIFT - 1)) >> _SHIFT) - _OFFSET).astype(np.uint8)
    codes[~np.isfinite(moments)] = 0
    return codes


def decode(codes: Bytes) -> Vector:
    """Return the moments of these codes; NaN where unknown."""
    return _VALUES.take(codes)


class SharedMoments:
    """Passes slices between the event loop and the thread that steps the optimizer.

    Args:
        moments: of the learner's optimizer.
        size: d, values of the model.
        publish: makes the moments readable by the event loop, where that takes a copy. The learner
            calls it with each update.

    Attributes:
        wants_means: the next `merge` is to prepare `take_means`.
    """

    def __init__(
        self, moments: SecondMoments, size: int, publish: Callable[[], None] = lambda: None
    ) -> None:
        self.publish = publish
        self._moments = moments
        self._limit_bytes = min(_INBOX_MODELS * size, _INBOX_BYTES_MAX)
        self._inbox = deque[tuple[int, Bytes]]()
        self._largest = 0
        self.wants_means = False
        self._own_means = b""
        self._means = deque[tuple[bytes, float]]()
        # each counter is written by one thread only
        self._received_bytes = 0
        self._merged_bytes = 0

    def codes(self, at: slice) -> Bytes:
        """Return the encoded moments of these values."""
        codes = encode(self._moments.read(at))
        self._largest = max(self._largest, int(codes.max()))
        return codes

    def receive(self, start: int, codes: Bytes) -> None:
        """Keep a copy of a peer's codes for `merge`, unless too many are waiting."""
        waiting = self._received_bytes - self._merged_bytes
        if self._largest and waiting + codes.size <= self._limit_bytes and codes.any():
            self._received_bytes += codes.size
            self._inbox.append((start, np.minimum(codes, min(self._largest + _CORRUPT_CODES, 255))))

    def take_means(self) -> bytes:
        """Return what a run by epochs sends in place of the moments, once; else nothing."""
        means, self._own_means = self._own_means, b""
        return means

    def receive_means(self, means: bytes, share: float) -> None:
        """Keep a peer's `take_means` for `merge`, which moves the moments by this share."""
        self._means.append((means, share))

    def merge(self) -> None:
        """Average what has arrived into the optimizer; the learner calls this between steps."""
        if self.wants_means:
            own = encode(self._moments.means())
            self.wants_means, self._own_means = False, own.tobytes()
            self._largest = max(self._largest, int(own.max()))
        while self._means:
            means, share = self._means.popleft()
            codes = np.frombuffer(means, np.uint8)
            # A cap would not do, since these mix into all moments, and so raise the next cap.
            if int(codes.max(initial=0)) <= self._largest + _CORRUPT_CODES:
                self._moments.mix_means(decode(codes), share)
        for _ in range(len(self._inbox)):
            start, codes = self._inbox.popleft()
            self._merged_bytes += codes.size
            self._moments.average(slice(start, start + codes.size), decode(codes))


class SliceSchedule:
    """Decides which slice a node sends next, so that moments are a fixed share of its traffic.

    Args:
        size: d, values of the model.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._earned = 0
        self._least = min(size, _SLICE_USUAL)
        self._cursor: int | None = None

    def on_exchange(self, sent: Encoded) -> None:
        """Earn moments for an exchange that this node initiated."""
        earned = min(sent.size // VALUES_PER_MOMENT, sent.nbytes // BYTES_PER_MOMENT) + 1
        self._earned = min(self._earned + earned, 2 * SLICE_MAX, 2 * self._size)
        # a slice is worth a request of its own, yet no larger than what the link usually carries
        self._least = min(self._size, _SLICE_USUAL, max(sent.nbytes, _SLICE_MIN))

    def take(self, rng: np.random.Generator) -> slice | None:
        """Return the next slice, if enough was earned; slices rotate from a random start."""
        if self._earned < self._least:
            return None
        count = min(self._earned, self._size, SLICE_MAX)
        if self._cursor is None:
            self._cursor = count * int(rng.integers(self._size // count))
        at = slice(self._cursor, min(self._cursor + count, self._size))
        self._earned -= at.stop - at.start
        self._cursor = at.stop % self._size
        return at
