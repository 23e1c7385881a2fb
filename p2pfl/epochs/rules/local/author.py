"""What a member sends: the strongest part of its own movement, times its weight (`gain.py`).

The member trains weights z of its own, and adds the others' updates to them too. So `z - common` is
the movement that it has not sent yet, and what one update leaves out waits for a later one. That is
error feedback without a buffer (Strom, Interspeech 2015).

Until its next update, a member counts its own in full, and not by its weight. That stands in for
the others' updates, which are on their way.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.local import budget, factors
from p2pfl.epochs.rules.local.pieces import TrainedWeights
from p2pfl.epochs.rules.model.coding import pack_products
from p2pfl.epochs.rules.model.common import NO_MOVE, UNIT, WEIGHT_MAX, Move, on_grid
from p2pfl.epochs.rules.model.products import REACH_MAX, Factor, MatrixPlace, Product
from p2pfl.epochs.rules.model.update import VALUES_MAX, Content, encode, values_of
from p2pfl.errors import LearnerError, TaskError

_SAMPLE = 1 << 14
"""So many values give the threshold, which saves sorting the model."""
_STEP = 1.3
"""The quantisation step, in thresholds; most values that are sent lie a little above one."""
_FINEST = 1 / 16
"""The lowest threshold, as a share of the median movement; a lower one only costs bytes."""
_MULTIPLE_MAX = 1 << 15


class Author:
    """Turns one member's movement into updates; `budget.py` says which parts get factors."""

    def __init__(self, rng: np.random.Generator, matrices: Sequence[MatrixPlace] = ()) -> None:
        self._rng = rng
        self._matrices = matrices
        self._ranks = budget.Ranks(matrices)
        self._probes: dict[MatrixPlace, Factor] = {}
        self._in_full = NO_MOVE, 1.0  # the last update, and its weight

    def forget(self) -> None:
        """Take note that z was set to the common model."""
        self._in_full = NO_MOVE, 1.0

    @property
    def last_move(self) -> Move:
        """That of its last update, until `weigh_last`."""
        return self._in_full[0]

    def weigh_last(self, z: TrainedWeights, *others: Move) -> None:
        """Cut the last update in z down to its weighted size, and add others in the same pass."""
        (own, weight), self._in_full = self._in_full, (NO_MOVE, 1.0)
        z.add(*others, own=own, times=1 - 1 / weight)

    def weigh_half(self, z: TrainedWeights) -> None:
        """Cut half of the last update in z down to its weighted size at once.

        A far member's covers many steps. Counted in full, it keeps z too near the member's data.
        """
        own, weight = self._in_full
        first, second = own.split(0.5)
        z.add(own=first, times=1 - 1 / weight)
        self._in_full = second, weight

    def take(
        self, z: TrainedWeights, common: Vector, nbytes: int, weight: float, *, packs: bool = True
    ) -> tuple[Content, Move]:
        """Return an update of about so many bytes, and what it adds to the common model.

        The common model must have the previous update, and z all others that it has.

        Args:
            packs: if not, the caller is to give the content its `factors`.

        Raises:
            LearnerError: z is not finite.
            TaskError: it is too large for exact sums.
        """
        self.weigh_last(z)
        with np.errstate(invalid="ignore", over="ignore"):
            ranks, count = self._ranks.take(self._without_embeddings(z, common), z.size, nbytes)
            products, failed = self._products(z, common, ranks, weight)
            spans = budget.spans_between((one for one in ranks if one not in failed), z.size)
            count = max(count, nbytes * len(failed) // max(len(ranks), 1))
            content, move = self._single_values(z, common, spans, min(count, VALUES_MAX), weight)
        move = move._replace(products=tuple(products))
        self._in_full = move, weight
        return content._replace(factors=pack_products(products if packs else ())), move

    def sample(self, z: TrainedWeights, common: Vector) -> Vector:
        """Return the movement of some of the values that have moved by more than a rounding."""
        spans = [slice(0, z.size)]
        moved = z.sample(common, spans, *self._stride(spans, _SAMPLE))
        return moved[np.abs(moved) > UNIT]

    def _without_embeddings(self, z: TrainedWeights, common: Vector) -> Sequence[MatrixPlace]:
        tall = list(filter(budget.may_be_embedding, self._matrices))
        if not tall:
            return self._matrices
        spans = [one.span for one in tall]
        stride, offset = self._stride(spans, _SAMPLE // 4)
        counts = [
            len(range(at.start + (offset - at.start) % stride, at.stop, stride)) for at in spans
        ]
        samples = np.split(z.sample(common, spans, stride, offset), np.cumsum(counts)[:-1])
        still = {
            one for one, moved in zip(tall, samples, strict=True) if budget.is_mostly_still(moved)
        }
        return [one for one in self._matrices if one not in still]

    def _products(
        self, z: TrainedWeights, common: Vector, ranks: dict[MatrixPlace, int], weight: float
    ) -> tuple[list[Product], set[MatrixPlace]]:
        """Also return the matrices that have moved too far for a product, or are not finite."""
        probes = {
            matrix: factors.probes_for(matrix, rank, self._probes.get(matrix), self._rng)
            for matrix, rank in ranks.items()
            if rank
        }
        products, failed = [], set(probes)
        for stacks in factors.batches(probes, z.arrays.batch):
            sketches = [z.sketch(common, {one: probes[one] for one in stack}) for stack in stacks]
            for product, last in factors.strongest(sketches, weight, z.arrays):
                self._probes[product.matrix] = last
                if product.reach <= REACH_MAX:
                    failed.remove(product.matrix)
                    products += [product] if product.steps.size else []
        return sorted(products, key=lambda one: one.matrix), failed

    def _single_values(
        self, z: TrainedWeights, common: Vector, spans: list[slice], count: int, weight: float
    ) -> tuple[Content, Move]:
        if not spans:
            return Content(), NO_MOVE
        threshold = self._threshold(z, common, spans, count)
        at, moved, _ = z.above(common, spans, threshold)
        if at.size > (most := min(2 * count, VALUES_MAX)):
            kept = np.sort(np.argpartition(np.abs(moved), -most)[-most:])
            at, moved = at[kept], moved[kept]
        largest = check_range(moved, common[at] + moved)
        step = max(_STEP * threshold, largest / _MULTIPLE_MAX)
        weighted = max(round(weight * step / UNIT), 1) * UNIT
        multiples = np.rint(moved * (weight / weighted)).astype(np.int64)
        if not (is_sent := multiples != 0).all():
            at, multiples = at[is_sent], multiples[is_sent]
        return encode(at, multiples, weighted), Move(at, values_of(multiples, weighted))

    def _threshold(
        self, z: TrainedWeights, common: Vector, spans: list[slice], count: int
    ) -> float:
        stride, offset = self._stride(spans, _SAMPLE)
        sample = np.abs(z.sample(common, spans, stride, offset))
        sample = sample[sample > UNIT]
        if not sample.size:
            return UNIT
        share = count / stride / sample.size
        rank = int(sample.size * (1 - min(share, 0.5)))
        # with room for over half of the values, they get more bits instead
        return float(np.partition(sample, rank)[rank]) * min(max(0.5 / share, _FINEST), 1)

    def _stride(self, spans: list[slice], count: int) -> tuple[int, int]:
        """Return a sample's, and its offset. A random one does not keep to one column."""
        least = -(-sum(at.stop - at.start for at in spans) // count)
        stride = int(self._rng.integers(least, least + least // 2 + 1))
        return stride, int(self._rng.integers(stride))


def statistics_of(own: Vector, common: Vector, share: float) -> Vector:
    """Return what moves the common running statistics by a share towards a member's own.

    They are measurements, so a member keeps its own, and they get no gain.

    Raises:
        LearnerError, TaskError: as `Author.take`.
    """
    with np.errstate(invalid="ignore", over="ignore"):
        moved = own - common
    check_range(moved, own)
    return on_grid(np.float32(share) * moved)


def check_range(moved: Vector, weights: Vector) -> float:
    """Return the largest movement; raise as `Author.take` unless all is finite and in range."""
    largest = float(np.abs(moved).max(initial=0))
    if not math.isfinite(largest):
        raise LearnerError("the weights are not finite")
    if (weight := float(np.abs(weights).max(initial=0))) > WEIGHT_MAX:
        raise TaskError(
            f"a weight of this member has reached {weight:.3g}, but a run by epochs adds weights "
            f"only up to {WEIGHT_MAX:.3g}; lower the learning rate, or scale the data"
        )
    return largest
