"""The private gradient of DP-SGD (Abadi et al., CCS 2016, arXiv:1607.00133).

    (sum over records of the gradient clipped to norm C  +  N(0, (sigma C)^2)) / D

The records are all that the budget allows, or a Poisson sample of them. Whatever an optimizer makes
of this is post-processing. A record whose gradient is not finite counts as zero, because an error
would give it away.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.core.privacy.budget import Budget, Hashes, Rows, is_unique
from p2pfl.core.privacy.gaussian import MARGIN, add_noise, normal, uniform
from p2pfl.core.privacy.privacy import round_up, sigma_for
from p2pfl.errors import TaskError, is_out_of_memory
from p2pfl.learning.data.data import Data, count, fingerprints
from p2pfl.learning.private.generators import secret_generators
from p2pfl.learning.private.private_data import check_id_count

log = logging.getLogger(__name__)

type Sum = NDArray[np.float64]
type ClippedSum = Callable[[NDArray[np.intp], float], Sum]
"""(rows, C) -> (d,) the sum of these records' gradients, each clipped to norm C."""


class Mechanism:
    """Turns clipped sums into private gradients, and charges each to a budget.

    Args:
        budget: of the data.
        random_bytes: the only source of noise and sampling; just the simulator replaces it.
        recognise: is shown the fingerprints and ids of the records, and may refuse them.

    Attributes:
        ids: (n,) hashes of the ids of the records that `use` gets next; None if they have none.
        single_records: sums for a model that takes one record at a time.
    """

    def __init__(
        self,
        budget: Budget,
        random_bytes: Callable[[int], bytes] = os.urandom,
        recognise: Callable[[Hashes, Hashes | None], None] = lambda prints, ids: None,
    ) -> None:
        self.budget = budget
        self.ids: Hashes | None = None
        self.single_records = SingleRecords()
        self._random_bytes = random_bytes
        self._recognise = recognise
        self._records = 0
        self._warned: list[str] = []

    def use(self, train: Data) -> None:
        """Open or continue the accounts of these records.

        Only the start refuses records: later, one of them would decide about all the others.

        Raises:
            TaskError: they are too many for delta, their ids do not fit, or the budget cannot be
                saved.
        """
        records, is_start = count(train), not self._records
        check_id_count(self.ids, records)
        if is_start and (faults := self._faults(records)):
            raise TaskError(faults[0])
        try:
            self._recognise(fingerprints(train), self.ids)
            self.budget.admit(records, self._noisy_count, self.ids)
        except OSError as error:
            raise TaskError(f"the privacy budget cannot be saved: {error.strerror}") from None
        self._records = records
        warned, self._warned = self._warned, self.warnings()
        if not is_start:
            for warning in (text for text in self._warned if text not in warned):
                log.warning("privacy: %s", warning)

    def warnings(self) -> list[str]:
        """What the owner should know; for the terminal only, since it tells the record count."""
        budget, records = self.budget, self._records
        found = self._faults(records)
        if records < budget.fewest_records:
            found.append(
                f"noise of {budget.sigma:.0f} drowns {records} records; bring "
                f"{budget.fewest_records} or more, or raise epsilon"
            )
        if (epsilon := budget.config.epsilon or 0) > 8:
            found.append(f"epsilon {epsilon:g} protects little; 8 or less is usual")
        if budget.spent > epsilon:
            found.append(
                f"these data have spent epsilon {round_up(budget.spent):g} already, and a limit of "
                f"{epsilon:g} cannot take that back; reports and exports state what was spent"
            )
        if budget.waiting:
            found.append(f"{budget.waiting:,} new records wait for more: noise would drown so few")
        elif not budget.steps_left:
            found.append(
                "this budget is spent; if these are other records, name them with privacy.data. "
                "Added records get a budget only if the task has had record_ids() from the start"
            )
        elif not budget.has_ids and budget.is_outgrown_by(records):
            found.append(
                f"steps are scaled for about {max(budget.size, 0):.0f} records, and there are "
                f"{records:,}; give a rough figure that may be public as privacy.records"
            )
        return found

    def _faults(self, records: int) -> list[str]:
        found = []
        if (delta := self.budget.config.delta) * records >= 1:
            found.append(
                f"privacy.delta is {delta:g}, must be below 1 / {records:,} records: it would "
                "allow a record to be published whole"
            )
        if self.ids is not None and (sharing := int((~is_unique(self.ids)).sum())):
            found.append(
                f"{sharing:,} records have no id of their own in record_ids(), and cannot be "
                "trained on; give each record one that no other has"
            )
        return found

    def release(
        self, statistic: Callable[[Rows], Sum], *, sensitivity: float, epsilon: float
    ) -> Sum:
        """Charge one statistic of the records in `use` to their budget, and return it with noise.

        Args:
            statistic: (rows) -> sums over these records, of any shape.
            sensitivity: the largest l2 norm by which one record can move them.
            epsilon: what this release would spend by itself; fewer steps are left afterwards.

        Raises:
            LearnerError: the budget does not pay for it or cannot be saved; no record was read.
        """
        sigma = sigma_for(epsilon, self.budget.config.delta, 1)
        sums = np.array(statistic(self.budget.take_release(sigma)), np.float64)
        return self.noised(sums.ravel(), sensitivity / MARGIN, sigma).reshape(sums.shape)

    def gradient(self, clipped_sum: ClippedSum) -> Vector:
        """Charge one step and return its gradient, (d,) float32.

        Raises:
            LearnerError: the budget is spent or cannot be saved; no record was read.
        """
        (rows, divisor), config = self.budget.take(), self.budget.config
        if config.sample_rate < 1:
            rows = rows[uniform(len(rows), self._random_bytes) < config.sample_rate]
        total = clipped_sum(rows, MARGIN * config.clip)
        return (self.noised(total, config.clip, self.budget.sigma) / divisor).astype(np.float32)

    def noised(self, total: Sum, clip: float, sigma: float) -> Sum:
        """Add N(0, (sigma clip)^2) to a (d,) sum in place, on a grid of a power of two."""
        return add_noise(total, clip, sigma, self._normal)

    def seed(self) -> int:
        """A secret seed for the generator of an accelerator."""
        return int.from_bytes(self._random_bytes(7))

    def secret_draws(self) -> AbstractContextManager[None]:
        """The block in which the task's code may see records; see `generators.py`."""
        return secret_generators(self._random_bytes)

    def _noisy_count(self, records: int, sigma: float) -> float:
        return float(self.noised(np.array([float(records)]), 1.0, sigma)[0])

    def _normal(self, size: int) -> Sum:
        return normal(size, self._random_bytes)


class SingleRecords:
    """Sums the gradients of records one by one; one on which the task's code raises counts as 0."""

    def __init__(self) -> None:
        self._has_warned = False

    def add(
        self, total: Sum, gradient_of: Callable[[int], NDArray[Any]], rows: Rows, clip: float
    ) -> None:
        """Add the clipped (1, d) gradients of these rows to a (d,) total.

        Raises:
            TaskError: the device has too little memory.
        """
        self.each(rows, lambda row: np.add(total, sum_clipped(gradient_of(row), clip), out=total))

    def each(self, rows: Rows, add: Callable[[int], object]) -> None:
        """Call a function that adds one record's gradient to a sum, for each of these rows.

        Raises:
            TaskError: the device has too little memory.
        """
        for row in rows.tolist():
            try:
                add(row)
            except Exception as error:  # stopping would tell the neighbours of this record
                if is_out_of_memory(error):
                    raise TaskError(
                        "out of memory in the gradient of a single record; training stops, since "
                        "steps would spend the budget on noise alone. Free some memory, or train "
                        "fewer weights"
                    ) from error
                if not self._has_warned:
                    log.warning("record %d is left out, as are others that fail: %s", row, error)
                self._has_warned = True


def sum_clipped(gradients: NDArray[Any], clip: float) -> Sum:
    """Sum (n, d) gradients, each clipped to this norm; those that are not finite are left out."""
    wide = gradients.astype(np.float64)
    norms = np.sqrt(np.einsum("nd,nd->n", wide, wide))
    wide[~np.isfinite(norms)] = 0
    total: Sum = clip_factors(norms, clip) @ wide
    return total


def clip_factors(norms: Sum, clip: float) -> Sum:
    """min(1, clip / norm) for (n,) norms; 0 for one that is not finite."""
    return np.where(np.isfinite(norms), clip / np.maximum(norms, clip), 0.0)
