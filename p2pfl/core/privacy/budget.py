"""The privacy budget of a data set: which records may take part in how many more steps.

A record's account never depends on its content, its position or another record:

    without ids   all records, present and future, share one account, which is never renewed
    with ids      a record has the account of its *cohort*, the ids that arrived together; it also
                  bears all that was spent without ids, since it may have been there then

A step is charged to the cohorts that can afford it, and saved before it is taken; so a crash can
waste budget, but never hide what was spent. The size of a cohort scales its steps and decides when
it is large enough to begin, so it is measured with noise too, and charged like a step.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy import privacy
from p2pfl.errors import LearnerError

type Hashes = NDArray[np.uint64]
type Rows = NDArray[np.intp]
type NoisyCount = Callable[[int, float], float]
"""(count, sigma) -> the count plus Gaussian noise."""

NO_HASHES: Hashes = np.empty(0, np.uint64)

WRITES = 300
"""A longer plan reserves several steps at once."""
_DIVISOR_SIGMAS = 3.0
"""A sum is divided by at least so many sigma, or small nodes would add mostly noise."""


@dataclass(frozen=True, slots=True)
class Cohort:
    """Records with one account.

    Attributes:
        ids: (m,) hashes of their ids; None for records without ids.
        size: their number plus noise.
        spent: all that was charged to them.
        arrivals: the noisy counts that `size` adds up while they are too few to begin; else 0.
    """

    ids: Hashes | None
    size: float
    spent: privacy.Steps
    arrivals: int = 0


@dataclass(frozen=True, slots=True)
class SharedNoise:
    """The secure sums of one question, whose noise the sites of a roster add together.

    Attributes:
        tag: tells the question from all others.
        steps: with the noise of the total; the cohorts have spent them.
        honest: the shares of so many sites make up that noise.
        colluding: the number of the other sites.
    """

    tag: bytes
    steps: privacy.Steps
    honest: int
    colluding: int


@dataclass(frozen=True, slots=True)
class Ledger:
    """The cohorts of a data set, and which of their steps had shared noise."""

    cohorts: tuple[Cohort, ...] = ()
    shared: tuple[SharedNoise, ...] = ()

    def ids(self) -> Hashes:
        """The hashes of all ids that have an account."""
        return np.concatenate([NO_HASHES, *(c.ids for c in self.cohorts if c.ids is not None)])

    def epsilon(self, delta: float) -> float:
        """The most that was spent of any record."""
        return max((privacy.epsilon(cohort.spent, delta) for cohort in self.cohorts), default=0.0)

    def epsilon_alone(self, delta: float) -> float:
        """The same if all other sites give their shares of the noise away."""
        accounts = [Counter(cohort.spent) for cohort in self.cohorts]
        for one in self.shared:
            own = Counter(weakened(one.steps, one.honest))
            accounts = [account - Counter(one.steps) + own for account in accounts]
        return max((privacy.epsilon(account, delta) for account in accounts), default=0.0)


class Budget:
    """Hands out private steps.

    Args:
        config: has an epsilon.
        ledger: what was spent before.
        save: stores a ledger durably, or raises `OSError`.

    Attributes:
        sigma: the noise multiplier of the plan.
        steps_left: for the records that have most.
        spent: epsilon so far, of the records that have spent most.
        has_ids: whether the present records have ids.
        inherited: the epsilon and delta of the weights that the node continues from, which another
            ledger may have paid for; None if they are unknown.
    """

    def __init__(
        self,
        config: PrivacyConfig,
        ledger: Ledger | None = None,
        save: Callable[[Ledger], None] = lambda ledger: None,
    ) -> None:
        assert config.epsilon is not None
        self.config = config
        self.ledger = ledger or Ledger()
        self._save = save
        self._target = config.epsilon, config.delta
        self._size_sigma = privacy.sigma_for(*self._target, max(config.steps, WRITES))
        self._counting: privacy.Steps = {(1.0, self._size_sigma): 1}
        self.sigma = privacy.sigma_for(
            *self._target, config.steps, config.sample_rate, self._counting
        )
        self._kind = config.sample_rate, self.sigma
        self.spent = self.ledger.epsilon(config.delta)
        self.steps_left = 0
        self.has_ids = False
        self.inherited: tuple[float, float] | None = (0.0, 0.0)
        self._rows: list[Rows] = []
        self._left: list[int] = []
        self._reserved = 0

    @property
    def share_left(self) -> float:
        """`steps_left` as a share of the plan."""
        return min(self.steps_left / self.config.steps, 1.0)

    @property
    def fewest_records(self) -> int:
        """Noise drowns fewer than these."""
        return math.ceil(_DIVISOR_SIGMAS / 2 * self.sigma / self.config.sample_rate)

    @property
    def waiting(self) -> int:
        """The exact number of present records that wait for more; for the terminal only."""
        pairs = zip(self.ledger.cohorts, self._rows, strict=False)
        return sum(len(rows) for cohort, rows in pairs if cohort.arrivals and self.has_ids)

    @property
    def size(self) -> float:
        """The noisy or stated number of the records that take part in the next step."""
        cohorts = [self.ledger.cohorts[at] for at in self._active()]
        if self.has_ids:
            return sum(cohort.size for cohort in cohorts)
        return self.config.records or sum(c.size for c in cohorts if c.ids is None)

    def is_outgrown_by(self, records: int) -> bool:
        """Whether `size` is off by more than a factor of two, and by more than its noise."""
        smaller, larger = sorted([self.size, records])
        return larger > 2 * max(smaller, 0) + 4 * self._size_sigma

    def admit(self, records: int, noisy: NoisyCount, ids: Hashes | None = None) -> None:
        """Take the present records, and open accounts for those that have none.

        Args:
            records: their number n.
            noisy: counts them.
            ids: (n,) a hash of each one's id; those that share an id take no part.

        Raises:
            OSError: the ledger could not be saved; nothing has changed.
        """
        if ids is None:
            cohorts = self._with_common_account(records, noisy)
        else:
            cohorts = self._with_arrivals(np.setdiff1d(ids, self.ledger.ids()), noisy)
        if cohorts is not self.ledger.cohorts:
            self._commit(replace(self.ledger, cohorts=cohorts))
            self._reserved = 0
        if self.has_ids != (ids is not None):
            self._reserved = 0
        self.has_ids = ids is not None
        self._rows = [np.arange(records)] if ids is None else _rows_by_cohort(ids, cohorts)
        if not self._reserved:
            self._count_steps_left()

    def take(self) -> tuple[Rows, float]:
        """Charge one step; return the rows that may take part, and what to divide their sum by.

        Raises:
            LearnerError: no step is left, or it could not be saved.
        """
        active = self._active()
        if not active:
            raise LearnerError("the privacy budget is spent")
        if not self._reserved:
            block = min(math.ceil(self.config.steps / WRITES), *(self._left[at] for at in active))
            self._charge(active, *self._kind, block)
            self._reserved = block
        divisor = max(self.config.sample_rate * self.size, _DIVISOR_SIGMAS * self.sigma)
        self._reserved -= 1
        self._left = [max(left - 1, 0) for left in self._left]
        self.steps_left = max(self._left)
        return self._rows_of(active), divisor

    def take_release(self, sigma: float) -> Rows:
        """Charge one Gaussian release with this noise multiplier; return the rows that it may use.

        Raises:
            LearnerError: no record can afford it, or it could not be saved.
        """
        able = [at for at, left in enumerate(self._affordable(1.0, sigma)) if left]
        if not able:
            raise LearnerError("what is left of the privacy budget does not pay for this release")
        self._charge(able, 1.0, sigma, 1)
        self._count_steps_left()
        return self._rows_of(able)

    def can_share(self, noise: SharedNoise) -> bool:
        """Whether all records can afford a question, or have paid for it."""
        ledger = self._with_shared(noise)
        return ledger is self.ledger or ledger.epsilon(self.config.delta) <= self._target[0]

    def take_shared(self, noise: SharedNoise) -> None:
        """Charge a question to all records, unless it has been.

        Raises:
            LearnerError: they cannot afford it.
            OSError: the ledger could not be saved; nothing has changed.
        """
        if not self.can_share(noise):
            raise LearnerError("what is left of the privacy budget does not pay for this question")
        self._commit(self._with_shared(noise))
        self._count_steps_left()

    def stated(self) -> tuple[float, float]:
        """Return the epsilon and delta that a report or an export states for the model so far."""
        epsilon, delta = self.inherited or (0.0, 0.0)
        return privacy.round_up(max(self.spent, epsilon)), max(self.config.delta, delta)

    def guarantee(self) -> tuple[float, float]:
        """Epsilon and `privacy.members_found` once all is spent, earlier runs included."""
        accounts = [self._counting, *(cohort.spent for cohort in self.ledger.cohorts)]
        ends = [
            privacy.plus(spent, *self._kind, privacy.steps_left(*self._target, spent, *self._kind))
            for spent in accounts
        ]
        found = max(privacy.members_found(steps, self.config.delta) for steps in ends)
        return max(self._target[0], self.spent), found

    def _with_shared(self, noise: SharedNoise) -> Ledger:
        if noise in self.ledger.shared:
            return self.ledger
        cohorts = self.ledger.cohorts
        if all(cohort.ids is not None for cohort in cohorts):
            cohorts += (Cohort(None, sum(cohort.size for cohort in cohorts), {}),)
        charged = (replace(c, spent=Counter(c.spent) + Counter(noise.steps)) for c in cohorts)
        return Ledger(tuple(charged), (*self.ledger.shared, noise))

    def _with_common_account(self, records: int, noisy: NoisyCount) -> tuple[Cohort, ...]:
        """The cohorts, among them one for records without ids."""
        cohorts = self.ledger.cohorts
        if any(cohort.ids is None for cohort in cohorts):
            return cohorts
        if cohorts:  # the ids are gone; a count would have to be charged to all of them
            return (*cohorts, Cohort(None, sum(cohort.size for cohort in cohorts), {}))
        return (Cohort(None, noisy(records, self._size_sigma), self._counting),)

    def _with_arrivals(self, new: Hashes, noisy: NoisyCount) -> tuple[Cohort, ...]:
        """The cohorts, with these unknown ids in one that begins once it seems large enough."""
        cohorts = self.ledger.cohorts
        if not len(new):
            return cohorts
        inherited = _most(cohort.spent for cohort in cohorts if cohort.ids is None)
        if not privacy.steps_left(*self._target, inherited, 1.0, self._size_sigma):
            return cohorts
        spent = privacy.plus(inherited, 1.0, self._size_sigma, 1)
        size = noisy(len(new), self._size_sigma)
        if all(cohort.ids is None for cohort in cohorts):
            return (*cohorts, Cohort(new, size, spent))
        arrivals = 1
        for waiting in (cohort for cohort in cohorts if cohort.arrivals):
            assert waiting.ids is not None
            new = np.union1d(new, waiting.ids)
            size += waiting.size
            spent = _most([spent, waiting.spent])
            arrivals += waiting.arrivals
        is_enough = size >= self.fewest_records + self._size_sigma * math.sqrt(arrivals)
        begun = (cohort for cohort in cohorts if not cohort.arrivals)
        return (*begun, Cohort(new, size, spent, 0 if is_enough else arrivals))

    def _affordable(self, q: float, sigma: float) -> list[int]:
        """How many steps of this kind each cohort may still take."""
        cohorts = self.ledger.cohorts
        left = [privacy.steps_left(*self._target, cohort.spent, q, sigma) for cohort in cohorts]
        if not self.has_ids:  # any record may belong to any cohort
            return [min(left) for _ in left]
        return [
            0 if cohort.ids is None or cohort.arrivals else steps
            for cohort, steps in zip(cohorts, left, strict=True)
        ]

    def _count_steps_left(self) -> None:
        self._left = self._affordable(*self._kind)
        self._reserved = 0
        self.steps_left = max(self._left, default=0)

    def _active(self) -> list[int]:
        return [at for at, left in enumerate(self._left) if left]

    def _rows_of(self, cohorts: list[int]) -> Rows:
        return np.concatenate([self._rows[at] for at in cohorts]) if self.has_ids else self._rows[0]

    def _charge(self, charged: list[int], q: float, sigma: float, count: int) -> None:
        cohorts = list(self.ledger.cohorts)
        for at in charged:
            spent = privacy.plus(cohorts[at].spent, q, sigma, count)
            cohorts[at] = replace(cohorts[at], spent=spent)
        try:
            self._commit(replace(self.ledger, cohorts=tuple(cohorts)))
        except OSError as error:
            raise LearnerError(f"the privacy budget cannot be saved: {error.strerror}") from None

    def _commit(self, ledger: Ledger) -> None:
        self._save(ledger)
        self.ledger = ledger
        self.spent = ledger.epsilon(self.config.delta)


def weakened(steps: privacy.Steps, honest: int) -> privacy.Steps:
    """These steps with the noise of one site alone, where so many share it."""
    return {(q, sigma / math.sqrt(honest)): count for (q, sigma), count in steps.items()}


def is_unique(ids: Hashes) -> NDArray[np.bool_]:
    """(n,) whether no other record has the same id."""
    _, which, counts = np.unique(ids, return_inverse=True, return_counts=True)
    return np.equal(counts[which], 1)


def _rows_by_cohort(ids: Hashes, cohorts: Iterable[Cohort]) -> list[Rows]:
    unique = is_unique(ids)
    members = (NO_HASHES if cohort.ids is None else cohort.ids for cohort in cohorts)
    return [np.flatnonzero(unique & np.isin(ids, each)) for each in members]


def _most(accounts: Iterable[privacy.Steps]) -> privacy.Steps:
    """An account with as many steps of each kind as any of these has."""
    most = Counter[tuple[float, float]]()
    for account in accounts:
        most |= Counter(account)
    return most
