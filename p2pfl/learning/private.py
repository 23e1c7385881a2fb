"""The private gradient of DP-SGD (Abadi et al., CCS 2016, arXiv:1607.00133).

    (sum over records of the gradient clipped to norm C  +  N(0, (sigma C)^2)) / D

The records are all that the budget allows, or a Poisson sample of them. Whatever an optimizer makes
of this is post-processing. A record whose gradient is not finite counts as zero, because an error
would give it away. Sum and noise are rounded to a common grid before they are added, so the last
bits of the result tell nothing (Jin et al., arXiv:2112.05307).
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.budget import Budget
from p2pfl.core.parameters import Vector, chunks
from p2pfl.errors import TaskError
from p2pfl.learning.data import Data, count, fingerprints

Sum: TypeAlias = NDArray[np.float64]
ClippedSum: TypeAlias = Callable[[NDArray[np.intp], float], Sum]
"""(rows, C) -> (d,) the sum of these records' gradients, each clipped to norm C."""

_GRID_BITS = 24
_MARGIN = 0.999
"""Records are clipped to this share of C; the rest covers rounding, to float32 and to the grid."""


class Mechanism:
    """Turns clipped sums into private gradients, and charges each to a budget.

    Args:
        budget: of the data.
        random_bytes: the only source of noise and sampling; just the simulator replaces it.
    """

    def __init__(self, budget: Budget, random_bytes: Callable[[int], bytes] = os.urandom) -> None:
        self.budget, self._random_bytes = budget, random_bytes
        self._records = 0

    def use(self, train: Data) -> None:
        """Open or continue the accounts of these records.

        Raises:
            TaskError: they are too many for delta, or the budget cannot be saved.
        """
        records, budget, delta = count(train), self.budget, self.budget.config.delta
        if delta * records >= 1:
            raise TaskError(
                f"privacy.delta is {delta:g}, must be below 1 / {records:,} records: it would "
                "allow a record to be published whole"
            )
        try:
            budget.admit(fingerprints(train), self._noisy_count)
        except OSError as error:
            raise TaskError(f"the privacy budget cannot be saved: {error.strerror}") from None
        self._records = records

    def warnings(self) -> list[str]:
        """What the owner should know; for the terminal only, since it tells the record count."""
        budget, epsilon = self.budget, self.budget.config.epsilon or 0
        drowned = (
            f"noise of {budget.sigma:.0f} drowns {self._records} records; bring "
            f"{budget.fewest_records} or more, or raise epsilon"
        )
        weak = f"epsilon {epsilon:g} protects little; 8 or less is usual"
        spent = "this budget is spent; if these are other records, name them with privacy.data"
        is_drowned = self._records < budget.fewest_records
        return [drowned] * is_drowned + [weak] * (epsilon > 8) + [spent] * (not budget.steps_left)

    def gradient(self, clipped_sum: ClippedSum) -> Vector:
        """Charge one step and return its gradient, (d,) float32.

        Raises:
            LearnerError: the budget is spent or cannot be saved; no record was read.
        """
        (rows, divisor), config = self.budget.take(), self.budget.config
        if config.sample_rate < 1:
            rows = rows[self._uniform(len(rows)) < config.sample_rate]
        total = clipped_sum(rows, _MARGIN * config.clip)
        return (self.noised(total, config.clip, self.budget.sigma) / divisor).astype(np.float32)

    def noised(self, total: Sum, clip: float, sigma: float) -> Sum:
        """Add N(0, (sigma clip)^2) to a (d,) sum in place, on a grid of a power of two."""
        # rounding moves two sums apart by at most sqrt(d) steps, which must fit in the margin
        step = clip * min(sigma / 2**_GRID_BITS, (1 - _MARGIN) / 2 / math.sqrt(total.size))
        step = 2.0 ** math.floor(math.log2(step))
        for at in chunks(total.size):
            noise = self._normal(at.stop - at.start) * (sigma * clip / step)
            total[at] = (np.rint(total[at] / step) + np.rint(noise)) * step
        return total

    def seed(self) -> int:
        """A secret seed for dropout and augmentation, whose draws depend on a record's position."""
        return int.from_bytes(self._random_bytes(7))

    def _noisy_count(self, records: int, sigma: float) -> float:
        return float(self.noised(np.array([float(records)]), 1.0, sigma)[0])

    def _uniform(self, size: int) -> Sum:
        return (np.frombuffer(self._random_bytes(8 * size), "<u8") >> 11).astype(float) * 2.0**-53

    def _normal(self, size: int) -> Sum:
        """Box-Muller; each pair gives one value, since two would constrain each other."""
        radius = np.sqrt(-2 * np.log1p(-self._uniform(size)))
        return radius * np.cos(2 * np.pi * self._uniform(size))  # type: ignore[no-any-return]


def sum_clipped(gradients: NDArray[Any], clip: float) -> Sum:
    """Sum (n, d) gradients, each clipped to this norm; those that are not finite are left out."""
    wide = gradients.astype(np.float64)
    norms = np.sqrt(np.einsum("nd,nd->n", wide, wide))
    wide[~np.isfinite(norms)] = 0
    return clip_factors(norms, clip) @ wide


def clip_factors(norms: Sum, clip: float) -> Sum:
    """min(1, clip / norm) for (n,) norms; 0 for one that is not finite."""
    return np.where(np.isfinite(norms), clip / np.maximum(norms, clip), 0.0)
