"""Holds a member to `at_most` or to its privacy budget, and spreads its batches over the run.

A batch is charged on disk before the script gets it. So a crash can waste batches, but never hide
them. Those that were charged and then lost count in the progress too, or the run could never end.
"""

from __future__ import annotations

import logging
import math
from typing import Literal

from pydantic import BaseModel, Field, NonNegativeInt, ValidationError

from p2pfl.core.privacy.budget import WRITES
from p2pfl.epochs.rules.plan.progress import DONE, SwarmProgress
from p2pfl.errors import ConfigError, StateError
from p2pfl.node.components import Components
from p2pfl.ports import QuotaStore
from p2pfl.results.seals.rules.wording import SPENT

log = logging.getLogger(__name__)

_LEAD = 0.01
"""A member may be so much of the run ahead, since the others' updates take time to arrive."""


def is_due(taken: int, most: int, progress: int) -> bool:
    """Whether a member that has taken so many of its batches may take one more at this progress."""
    return taken < most and taken <= progress * most // DONE + 1 + _LEAD * most


class Charged(BaseModel):
    """What the state directory keeps of a quota.

    Attributes:
        most, taken: the batches that the member may take in this run, and those charged so far.
        budget: the private steps that were left when the run began.
        lost: the ranges of charged batches that are not in the model.
        has_plain_steps: some were taken without Opacus.
        earlier: the batches of earlier runs, and of attempts at this one that were abandoned.
        is_alone: the run is known to have had no other member, who could go on with it.
        abandoned: the attempt that this start has left by `resume=False`; it is not stored.
    """

    format: Literal[1] = 1
    layout: str
    run: NonNegativeInt
    most: NonNegativeInt
    taken: NonNegativeInt = 0
    budget: NonNegativeInt = 0
    lost: tuple[tuple[NonNegativeInt, NonNegativeInt], ...] = ()
    has_plain_steps: bool = False
    earlier: NonNegativeInt = 0
    is_alone: bool = False
    abandoned: Charged | None = Field(None, exclude=True)


def _load(node: Components) -> Charged | None:
    """Return that of the latest run that had one.

    Raises:
        StateError: it cannot be read.
    """
    store: object = node.checkpointer.store
    try:
        data = store.load_quota() if isinstance(store, QuotaStore) else None
        return None if data is None else Charged.model_validate_json(data)
    except PermissionError:
        raise StateError(
            "quota.json in the state directory cannot be read: no permission; run as the user who "
            "owns it, or change its owner"
        ) from None
    except OSError, ValidationError:
        raise StateError(
            "quota.json in the state directory cannot be read, so it is unknown how many steps "
            "this member has left; if you delete it, steps that a crash has lost are taken again"
        ) from None


def _store(node: Components, charged: Charged) -> None:
    store: object = node.checkpointer.store
    try:
        if isinstance(store, QuotaStore):
            store.save_quota(charged.model_dump_json().encode())
    except OSError as error:
        raise StateError(
            f"this member's count of steps cannot be saved: {error.strerror}; mend that, and "
            "start it again"
        ) from None


def quota_for(node: Components, run: int) -> Charged | None:
    """Return the quota with which a member begins or resumes a run; None if it has no limit.

    Raises:
        ConfigError: its privacy budget is spent.
        StateError: as `_load`.
    """
    plan, budget, quota = node.learner.plan, node.learner.budget, _load(node)
    assert plan is not None
    earlier = quota.earlier + quota.taken if quota else 0
    new = Charged(
        layout=node.layout.digest, run=run, most=plan.most, earlier=earlier, is_alone=True
    )
    if quota is None or quota.layout != new.layout or quota.run < run or not quota.most:
        quota = new
    elif node.learner.starts_anew and (budget is None or budget.steps_left >= plan.most):
        is_lifted = not plan.most or (node.config.is_private and plan.most > quota.most)
        if is_lifted and not quota.is_alone:
            # A member states its limit once, before it can hear whether the others have gone on.
            new.most = quota.most
            log.warning(
                "other members may go on with run %d, so its limit of %d batches holds despite "
                "resume=False; to begin without it, give all members a new state_dir",
                run,
                quota.most,
            )
        new.is_alone, new.abandoned = quota.is_alone, quota
        quota = new
        if not new.most:  # or a later restart would find the abandoned limit
            _store(node, new)
    elif not plan.most:
        log.warning("run %d began with at_most, so its limit of %d batches holds", run, quota.most)
    elif node.config.is_private and plan.most > quota.most:
        # the earlier steps had only the noise of the shorter plan
        log.warning("run %d began with a limit of %d private steps, which holds", run, quota.most)
    else:
        quota.most = plan.most
    if budget is not None:
        quota.budget = max(quota.budget, budget.steps_left)
        if not quota.budget:
            raise ConfigError(SPENT)
        quota.most = min(quota.most, quota.budget)
    return quota if quota.most else None


class Quota:
    """The thread that trains calls `charge` and `count`; any thread may read.

    Attributes:
        most: the batches that this member may take in the run.
        given: those that this process has charged.
    """

    def __init__(self, node: Components, progress: SwarmProgress, charged: Charged) -> None:
        self.most, self.given = charged.most, 0
        self._node = node
        self._progress = progress
        self._stored = charged
        self._taken = charged.taken
        self._counted = self.taken
        self._warning = ""

    @property
    def taken(self) -> int:
        """The batches so far. The others know most of them, even if the state directory is lost."""
        budget = self._node.learner.budget
        spent = 0 if budget is None else self._stored.budget - budget.steps_left
        rejoined = self._rejoined
        charged = rejoined.taken + self.given if rejoined else self._taken
        return max(charged, spent, self._progress.own.batches)

    @property
    def _rejoined(self) -> Charged | None:
        """The abandoned attempt, if the other members have gone on with it, so that it counts."""
        abandoned = self._stored.abandoned
        return abandoned if self._progress.own.batches > self.given else None

    @property
    def taken_ever(self) -> int:
        """The batches of this run and of all earlier ones that had a limit."""
        return (self._rejoined or self._stored).earlier + self.taken

    @property
    def left(self) -> int:
        """The batches that may yet be taken."""
        return max(self.most - self.taken, 0)

    @property
    def value(self) -> int:
        """How far this member is through its quota, on the scale of the progress."""
        return min(-(-self._progress.own.batches * DONE // self.most), DONE)

    @property
    def lost(self) -> int:
        """The batches that count in the progress, but are not in the model."""
        batches = self._progress.own.batches
        return sum(max(min(end, batches) - start, 0) for start, end in self._stored.lost)

    @property
    def has_plain_steps(self) -> bool:
        """Whether this member has taken steps in the run that Opacus is not known to cover."""
        record = self._rejoined or self._stored
        is_recorded = record.has_plain_steps or self._stored.has_plain_steps
        return is_recorded or (self.taken > 0 and not record.taken)

    def record_plain_steps(self) -> None:
        """Make `has_plain_steps` true, also after a restart; raises as `charge`."""
        self._save(self._stored.model_copy(update={"has_plain_steps": True}))

    def allows(self, progress: int) -> bool:
        """Whether a further batch is due at this progress."""
        return is_due(self.taken, self.most, progress)

    def charge(self, run: int) -> None:
        """Take one of the batches that are `left`.

        Raises:
            StateError: that could not be saved.
        """
        if self._stored.is_alone and self._progress.others:
            self._save(self._stored.model_copy(update={"is_alone": False}))
        taken, stored = self.taken, self._stored
        has_ledger = self._node.learner.budget is not None  # which saves each step itself
        if not self.given or run != stored.run or not (has_ledger or taken < stored.taken):
            reserved = 0 if has_ledger else min(taken + math.ceil(self.most / WRITES), self.most)
            is_plain = self.has_plain_steps or not self._node.learner.has_own_noise
            update = {"run": run, "taken": reserved, "has_plain_steps": is_plain}
            self._save(stored.model_copy(update=update))
        self._taken, self.given = taken + 1, self.given + 1

    def _save(self, charged: Charged) -> None:
        _store(self._node, charged)
        self._stored = charged

    def count(self) -> None:
        """Add all that was charged to the progress, and warn of what is not in the model."""
        if rejoined := self._rejoined:
            self._taken = self._counted = self.taken
            kept = {"earlier": rejoined.earlier, "lost": rejoined.lost, "abandoned": None}
            present = {"taken": self._taken, "has_plain_steps": self.has_plain_steps}
            self._save(self._stored.model_copy(update=kept | present))
        taken, batches = self.taken, self._progress.own.batches
        if taken > batches:
            self._progress.count(taken - batches)
        if self._counted > batches:
            self._record_lost(batches, self._counted)
        self._counted = taken

    def _record_lost(self, since: int, until: int) -> None:
        # a second crash may lose the same batches again
        earlier = [(start, min(end, since)) for start, end in self._stored.lost if start < since]
        self._save(self._stored.model_copy(update={"lost": (*earlier, (since, until))}))
        text = (
            f"{self.lost:,} of this member's {self.most:,} steps were lost, as in a crash; they "
            "count all the same, and only a next run can make up for them"
        )
        warnings = self._node.progress.warnings
        warnings[:] = [*(one for one in warnings if one != self._warning), text]
        self._warning = text
        log.warning("%s", text)
