"""What a learner does between two cycles: it evaluates, and reads its data again.

Each takes at most `GUEST_SHARE` of the time, and a failure is a fault that does not stop training.
"""

from __future__ import annotations

import asyncio
import logging
import math
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from p2pfl.config import NodeConfig
from p2pfl.core import events
from p2pfl.core.durations import CostPause
from p2pfl.core.parameters import Vector, read_only
from p2pfl.core.results.provenance import LATEST, MEAN
from p2pfl.core.update.rest import Rest
from p2pfl.errors import ConfigError, LearnerError, TaskError
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.training.progress import Progress
from p2pfl.ports import Clock, Evaluation, Executor, Learner, Scratch, State
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.work import copy_of, frozen_copy
from p2pfl.support.pages import page_out

if TYPE_CHECKING:
    from p2pfl.gossip.ports import Scoring

log = logging.getLogger(__name__)

_LATE_S = 30.0
_BRIEF_S = 0.5
"""A first evaluation that is expected to be shorter follows the first cycle."""
OWN_EVERY = 5
"""Nothing is decided by the own model's score, so only one evaluation in so many includes it."""
GUEST_SHARE = 0.1
_SPARING = 5
"""Scores change ever more slowly. So a costly evaluation waits for up to a fifth of the run so far,
and takes a fifth of that share in the end, unless the run ends by its score."""
_POLL_S, _LONGEST_S = 0.1, 3600.0


class Periodic:
    """Spaces out a job by at least `every_s`, and so that it takes `GUEST_SHARE` of the time."""

    def __init__(self, every_s: float, due: float) -> None:
        self.due, self._every_s = due, every_s
        self.affordable_at = -math.inf
        self._pause = CostPause(1 / GUEST_SHARE - 1, _LONGEST_S)

    def record(self, began: float, now: float, age_s: float = 0.0) -> None:
        """Record a run; the training that it judges has lasted for `age_s`."""
        self.affordable_at = now + self._pause.record(now - began)
        later_s = min(_SPARING * (self.affordable_at - now), age_s / _SPARING, _LONGEST_S)
        self.due = max(now + max(self._every_s, later_s), self.affordable_at)


@dataclass(kw_only=True)
class BetweenCycles:
    """Schedules both jobs, from its creation on.

    Attributes:
        keeper: is shown every evaluation.
    """

    config: NodeConfig
    learner: Learner
    state: GossipState
    progress: Progress
    rest: Rest
    keeper: Scoring | None
    executor: Executor
    recorder: Recorder
    clock: Clock
    scratch: Scratch
    _has_announced: bool = False
    _lacks_accuracy: bool = False
    _awaited_batch: bool = False
    _evaluations: int = 0
    _faults: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._began, self._reloaded = self.clock(), self.learner.reloaded
        reload_s = self.learner.reload_every_s or math.inf
        self._scoring = Periodic(self.config.train.evaluate_every_s, math.inf)
        self._reloads = Periodic(reload_s, self._began + reload_s)

    async def evaluate_if_due(self, step_s: float, *, is_last: bool) -> None:
        """The first evaluation is due once a learner with steps of this length can afford it."""
        if self.learner.evaluation_steps is None:
            return
        expected_s, now = self.learner.evaluation_steps * step_s, self.clock()
        is_first = self._scoring.due == math.inf
        is_affordable = expected_s <= max(_BRIEF_S, GUEST_SHARE * (now - self._began))
        if is_last or now >= self._scoring.due or (is_first and is_affordable):
            await self._evaluate(is_last=is_last)
            age_s = 0.0 if self.config.stop.target_accuracy else now - self._began
            self._scoring.record(now, self.clock(), age_s)
        elif is_first and now - self._began > _LATE_S:
            self._announce_evaluation(expected_s, now - self._began)

    def _announce_evaluation(self, expected_s: float, waited_s: float) -> None:
        """Say once why there is no accuracy yet."""
        if not self._has_announced:
            self._has_announced = True
            log.warning(
                "the first evaluation comes in about %.0f s: it may take %.0f s, and gets a tenth "
                "of the time; a smaller test set is evaluated sooner",
                expected_s / GUEST_SHARE - waited_s,
                expected_s,
            )

    async def _evaluate(self, *, is_last: bool) -> None:
        """Score the model that users get, and now and then the node's own."""
        state, keeper, age = self.state, self.keeper, self.state.age
        present = keeper.present() if keeper else state.swarm_model()
        name = LATEST if state.weights.is_view(present) else MEAN
        weights = await frozen_copy(present, self.scratch)  # it may be kept as the best
        if (found := await self._measure(weights)) is None:
            return
        if self.config.stop.target_accuracy and found.accuracy is None and not self._lacks_accuracy:
            self._lacks_accuracy = True
            log.warning(
                "target_accuracy cannot be reached while the evaluation gives no accuracy; let "
                'metrics() return "accuracy", or stop by cycles or minutes'
            )
        of_kept = None
        if keeper is not None:
            await keeper.score_best(found, self._measure)
            keeper.on_evaluation(name, found, age, weights.view)
            of_kept = await keeper.score_kept(self._measure)
        self.progress.record_evaluation(*(of_kept or (found, age, name)))
        if name == MEAN:
            is_due = is_last or self._evaluations % OWN_EVERY == 0
            self._evaluations += 1
            del weights
            found = await self._measure(await copy_of(state.weights.read())) if is_due else None
        if found is not None:
            self.progress.record_own(found)
            if keeper is not None:
                keeper.on_evaluation(LATEST, found, age)

    async def _measure(self, weights: Vector, own: State | None = None) -> Evaluation | None:
        """Evaluate weights; `own` is the learner's state that was kept with earlier ones."""
        evaluate = self.learner.evaluate
        if own is not None and self.learner.has_private:
            evaluate = partial(self.learner.evaluate_kept, state=own)
        try:
            found = await self.executor(evaluate, read_only(weights))
        except (LearnerError, TaskError) as error:
            self._fault_once("evaluation", str(error))
            return None
        page_out(weights)
        self._fault_once("evaluation", found.fault)
        return found

    async def sleep(self, seconds: float) -> None:
        """Wait for so long, or until new data have arrived."""
        if self.learner.reload_every_s is None and not self._awaited_batch:
            await asyncio.sleep(seconds)
            return
        polls = max(math.ceil(seconds / _POLL_S), 1)
        for _ in range(polls):
            await asyncio.sleep(seconds / polls)
            if await self.reload_if_due():
                return

    async def reload_if_due(self) -> bool:
        """Have the learner read its data again; return whether it has others to train on now."""
        learner, progress, reloads = self.learner, self.progress, self._reloads
        if learner.reloaded is not self._reloaded:  # a step has refused new data
            self._reloaded = learner.reloaded
            self._note_refusal(learner.reloaded.fault)
        has_waited, self._awaited_batch = self._awaited_batch, learner.awaits_batch
        if has_waited and not self._awaited_batch:
            self._on_other_data(are_new=learner.reload_every_s is not None)
            return True
        is_wanted = progress.is_reload_wanted
        if (began := self.clock()) < (reloads.affordable_at if is_wanted else reloads.due):
            return False
        progress.is_reload_wanted = False
        samples = learner.samples
        steps_left = learner.budget.steps_left if learner.budget else 0
        try:
            change = await self.executor(learner.reload)
        except ConfigError as error:
            self._note_refusal(str(error))
            return False
        finally:
            reloads.record(began, self.clock())
        self._reloaded = learner.reloaded
        self._note_refusal(learner.reloaded.fault)
        if learner.reloaded.has_new_test and self.keeper is not None:
            self.keeper.on_new_test_data()
        # A stream or a `Dataset` cannot be compared with the last, so the program is believed.
        is_declared = is_wanted and not (learner.data_digest or learner.awaits_data)
        if not (change or is_declared):
            return False
        progress.data_change = change or progress.data_change
        if learner.budget is None:
            if learner.plan is not None and learner.samples != samples:
                progress.warn_once(
                    "the number of rows has changed, but a run by epochs keeps the length of an "
                    "epoch and this member's weight from its start; without epochs, the weight "
                    "follows the data"
                )
            self._on_other_data(are_new=is_declared or learner.reloaded.has_new_rows)
            # Members can read this, and the change may name a file or count a single row.
            self.recorder.notice("data", "the data were read again")
            return True
        has_new_budget = learner.budget.steps_left > steps_left  # peers may notice nothing else
        self._on_other_data(are_new=has_new_budget)
        return has_new_budget

    def _on_other_data(self, *, are_new: bool) -> None:
        self.rest.wake(self.clock())
        if are_new and self.keeper is not None:
            self.keeper.on_new_data()
            if self._scoring.due < math.inf:  # the next score decides which model is served
                self._scoring.due = self._scoring.affordable_at

    def _note_refusal(self, why: str) -> None:
        self._fault_once("data", why and f"{why}; the previous data stay")
        is_secret = why and self.learner.budget is not None  # a program may publish its status
        self.progress.refused_reload = "this node's log says why" if is_secret else why

    def _fault_once(self, kind: events.FaultKind, detail: str) -> None:
        """Record a fault unless it repeats the previous outcome; an empty detail is a success."""
        if detail and detail != self._faults.get(kind):
            if self.learner.budget is None:
                self.recorder.fault(kind, f"{detail}; training goes on")
            else:  # the text may quote records, and faults are on the page
                log.warning("%s: %s; training goes on", kind, detail)
        self._faults[kind] = detail
