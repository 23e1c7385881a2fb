"""The privacy budget of a data set: which records may take part in how many more steps.

Records that arrive together form a *cohort* with one account, and are recognised by fingerprints.
A step is charged to the cohorts that can afford it, and saved before it is taken; so a crash can
waste budget, but never hide what was spent.

The size of a cohort scales its steps, so it is measured with noise too, and charged like a step.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import PrivacyConfig
from p2pfl.core import privacy
from p2pfl.errors import LearnerError

Prints: TypeAlias = NDArray[np.uint64]
NO_PRINTS: Prints = np.empty(0, np.uint64)

_WRITES = 300
"""A longer plan reserves several steps at once."""
_DIVISOR_SIGMAS = 3.0
"""A sum is divided by at least so many sigma, or small nodes would add mostly noise."""


@dataclass(frozen=True, slots=True)
class Cohort:
    """Records with one account.

    Attributes:
        prints: (m,) their fingerprints.
        size: their number plus noise.
        spent: all that was charged to them.
    """

    prints: Prints
    size: float
    spent: privacy.Steps


@dataclass(frozen=True, slots=True)
class Ledger:
    """The cohorts of a data set, and the fingerprints of the records that it had last."""

    cohorts: tuple[Cohort, ...] = ()
    latest: Prints = field(default_factory=lambda: NO_PRINTS)

    def prints(self) -> Prints:
        """The fingerprints of all records that have an account."""
        return np.concatenate([NO_PRINTS, *(cohort.prints for cohort in self.cohorts)])

    def epsilon(self, delta: float) -> float:
        """The most that was spent of any record."""
        return max((privacy.epsilon(cohort.spent, delta) for cohort in self.cohorts), default=0.0)


class Budget:
    """Hands out private steps.

    Args:
        config: has an epsilon.
        ledger: what was spent before.
        save: stores a ledger durably, or raises `OSError`.
        foreign: (n,) fingerprints -> (n,) whether each is accounted elsewhere and must stay unused.

    Attributes:
        sigma: the noise multiplier of the plan.
        steps_left: for the cohort that has most.
        spent: epsilon so far, of the cohort that has spent most.
    """

    def __init__(
        self,
        config: PrivacyConfig,
        ledger: Ledger | None = None,
        save: Callable[[Ledger], None] = lambda ledger: None,
        foreign: Callable[[Prints], NDArray[np.bool_]] = lambda prints: np.zeros(len(prints), bool),
    ) -> None:
        assert config.epsilon is not None
        self.config, self.ledger = config, ledger or Ledger()
        self._save, self._foreign = save, foreign
        self._target = config.epsilon, config.delta
        self._size_sigma = privacy.sigma_for(*self._target, max(config.steps, _WRITES))
        self._counting: privacy.Steps = {(1.0, self._size_sigma): 1}
        self.sigma = privacy.sigma_for(
            *self._target, config.steps, config.sample_rate, self._counting
        )
        self._kind = config.sample_rate, self.sigma
        self.spent, self.steps_left = self.ledger.epsilon(config.delta), 0
        self._rows: list[NDArray[np.intp]] = []
        self._left: list[int] = []
        self._reserved = 0

    @property
    def share_left(self) -> float:
        """`steps_left` as a share of the plan."""
        return min(self.steps_left / self.config.steps, 1.0)

    @property
    def fewest_records(self) -> int:
        """Noise drowns fewer than these; new records wait until there are so many."""
        return math.ceil(_DIVISOR_SIGMAS / 2 * self.sigma / self.config.sample_rate)

    def admit(self, prints: Prints, noisy: Callable[[int, float], float]) -> None:
        """Take the present records; unknown ones become a new cohort.

        If most of the previous records have vanished meanwhile, the unknown ones may be the same
        under another preprocessing. They then share one account with all earlier ones.

        Args:
            prints: (n,) a fingerprint per record.
            noisy: (count, sigma) -> the count plus Gaussian noise.

        Raises:
            OSError: the ledger could not be saved; nothing has changed.
        """
        if self._left and np.array_equal(prints, self.ledger.latest):
            return
        cohorts, is_ours = self.ledger.cohorts, ~self._foreign(prints)
        known = self.ledger.prints()
        new = prints[is_ours & ~np.isin(prints, known)]
        is_replaced = 2 * np.isin(self.ledger.latest, prints).sum() < len(self.ledger.latest)
        if len(new) and is_replaced:
            cohorts = (self._merged(np.union1d(known, new), partial(noisy, len(prints))),)
        elif len(new) >= self.fewest_records or not cohorts:
            cohorts += (Cohort(np.unique(new), noisy(len(new), self._size_sigma), self._counting),)
        self._commit(Ledger(cohorts, prints))
        self._left, self.steps_left = [], 0
        is_ours &= ~self._foreign(prints)  # again: another label may have claimed them meanwhile
        self._rows = [np.flatnonzero(is_ours & np.isin(prints, c.prints)) for c in cohorts]
        self._left = [
            privacy.steps_left(*self._target, cohort.spent, *self._kind) if len(rows) else 0
            for cohort, rows in zip(cohorts, self._rows, strict=True)
        ]
        self._reserved, self.steps_left = 0, max(self._left)

    def take(self) -> tuple[NDArray[np.intp], float]:
        """Charge one step; return the rows that may take part, and what to divide their sum by.

        Raises:
            LearnerError: no step is left, or it could not be saved.
        """
        active = [at for at, left in enumerate(self._left) if left]
        if not active:
            raise LearnerError("the privacy budget is spent")
        if not self._reserved:
            self._reserve(active)
        self._reserved -= 1
        self._left = [max(left - 1, 0) for left in self._left]
        self.steps_left = max(self._left)
        expected = self.config.sample_rate * sum(self.ledger.cohorts[at].size for at in active)
        rows = np.concatenate([self._rows[at] for at in active])
        return rows, max(expected, _DIVISOR_SIGMAS * self.sigma)

    def guarantee(self) -> tuple[float, float]:
        """Epsilon and `privacy.members_found` once all is spent, earlier runs included."""
        accounts = [self._counting, *(cohort.spent for cohort in self.ledger.cohorts)]
        ends = [
            privacy.plus(spent, *self._kind, privacy.steps_left(*self._target, spent, *self._kind))
            for spent in accounts
        ]
        found = max(privacy.members_found(steps, self.config.delta) for steps in ends)
        return max(self._target[0], self.spent), found

    def _merged(self, prints: Prints, noisy: Callable[[float], float]) -> Cohort:
        """One cohort that has spent as much as any, counted anew if it can afford that."""
        spent = Counter[tuple[float, float]]()
        for cohort in self.ledger.cohorts:
            spent |= Counter(cohort.spent)
        if not privacy.steps_left(*self._target, spent, 1.0, self._size_sigma):
            return Cohort(prints, sum(cohort.size for cohort in self.ledger.cohorts), spent)
        return Cohort(prints, noisy(self._size_sigma), spent + Counter(self._counting))

    def _reserve(self, active: list[int]) -> None:
        block = min(math.ceil(self.config.steps / _WRITES), *(self._left[at] for at in active))
        cohorts = list(self.ledger.cohorts)
        for at in active:
            cohorts[at] = replace(
                cohorts[at], spent=privacy.plus(cohorts[at].spent, *self._kind, block)
            )
        try:
            self._commit(replace(self.ledger, cohorts=tuple(cohorts)))
        except OSError as error:
            raise LearnerError(f"the privacy budget cannot be saved: {error.strerror}") from None
        self._reserved = block

    def _commit(self, ledger: Ledger) -> None:
        self._save(ledger)
        self.ledger, self.spent = ledger, ledger.epsilon(self.config.delta)
