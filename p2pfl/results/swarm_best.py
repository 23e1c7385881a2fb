"""Scores the swarm's `best` model beside the mean, and serves it while `choice.py` says so.

`best` is the one model that a member has offered (`seals/offers.py`), and no event but a restore
discards it. While it is served, it is also the node's kept best model (`best_model.py`). Otherwise
that is the node's own best snapshot, and a mere candidate.

Test rows can be out of date. That is measured too: since the node's start its training rows have
changed, and `best` fits them clearly worse than both the earlier ones and the test rows. A newcomer
whose test rows may lack classes measures the same, without earlier rows.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.core.parameters import Vector
from p2pfl.core.results.listing import model_id
from p2pfl.core.wire import Value
from p2pfl.errors import LearnerError, TaskError
from p2pfl.node.members.record import is_quorum
from p2pfl.node.result_store import ResultStore
from p2pfl.ports import Checkpoint, Evaluation, Executor
from p2pfl.results.best_model import BestModel
from p2pfl.results.choice import Comparison, Lead, Verdict, fits_clearly_worse, judge

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

STATUS_KEY = "best"
_VETO = -1e30
"""A gain that no other member's outweighs; a status carries no infinity. It is stated of a model
that counts as a fall here, since serving that would replace this node's best and end its alarm."""
_OUTDATED = (
    "this node serves 'mean' although 'best' scores better, since a member has training data for "
    "which no test data stand; renew that member's test data"
)


class SwarmBest:
    """One node's part in the comparison.

    Args:
        serial: runs the learner between its steps.

    Attributes:
        model: the swarm's `best`, once its weights are here.
        present: the latest evaluation of the mean.
        verdict: as of the last `decide`.
        can_compare: returns whether all present members that train take part.
        tells: whether this node states what its test rows show.
    """

    def __init__(
        self, node: Components, kept: BestModel, results: ResultStore, serial: Executor
    ) -> None:
        self.model: Checkpoint | None = None
        self.present: Evaluation | None = None
        self.verdict = Verdict.UNCLEAR
        self.can_compare: Callable[[], bool] = lambda: True
        self._node, self._kept, self._results, self._serial = node, kept, results, serial
        self._found: Evaluation | None = None
        self._lead: Lead | None = None
        self._test_set = 0.0
        self._is_outdated = self._is_unchecked = self._has_other_test = False
        self._has_changed, learner = not kept.is_current, node.learner
        # only rows in memory are copied; those of a `Dataset` would change with it
        is_needed = kept.is_current and learner.reload_every_s and learner.data_digest
        self._earlier_rows = learner.sample_training() if is_needed else None

    @property
    def tells(self) -> bool:
        """See the class."""
        node, is_undefined = self._node, self.present and math.isnan(self.present.merit)
        has_test = node.learner.evaluation_steps is not None and not is_undefined
        return node.config.shares_stats and has_test

    def hold(self, model: Checkpoint | None, *, is_served: bool = False) -> None:
        """Take another model as the swarm's `best`."""
        self.model, self._found, self._lead = model, None, None
        self._is_unchecked, self._is_outdated = True, False
        if self._has_other_test:  # they may have followed a drift, which the earlier rows precede
            self._earlier_rows = None
        self.verdict = Verdict.AHEAD if is_served else Verdict.UNCLEAR
        self._kept.served = model if is_served else None

    def on_new_data(self) -> None:
        """Note that this node's training rows have changed."""
        self._is_unchecked = self._has_changed = True
        self._kept.is_current = False

    def on_new_test_data(self) -> None:
        """Note that this node's test rows have changed."""
        self._has_other_test = True
        self._is_unchecked |= self._is_outdated

    async def score(
        self, present: Evaluation, evaluate: Callable[[Vector], Awaitable[Evaluation | None]]
    ) -> None:
        """Compare `best` with the mean, which has just got this evaluation."""
        self.present, model, found = present, self.model, self._found
        if model is None:
            return
        has_new_test = self._test_set != self._results.test_set
        # A `Dataset` can change without notice, so a lead never rests on an earlier evaluation.
        if found is None or has_new_test or found.merit > present.merit:
            self._test_set, found = self._results.test_set, await evaluate(model.weights)
        if found is not None and self._is_unchecked and self.tells:
            self._is_outdated = await self._outdates_test_rows(model, found)
            self._is_unchecked, self._kept.is_current = False, not self._is_outdated
        if model is self.model:
            self._found, self._lead = found, Lead.of(found, present) if found else None
            if found and self._kept.is_fall(found):
                self._lead = Lead(found.samples, gain=_VETO)
            self.decide()

    async def _outdates_test_rows(self, model: Checkpoint, on_test: Evaluation) -> bool:
        """Rows that cannot be sampled, as those of a stream, need test rows that came with them."""
        learner = self._node.learner
        is_known = on_test.has_all_classes or self._kept.company.counts(self._node.id, model.age)
        if is_known and not self._has_changed:
            return False
        if (present_rows := learner.sample_training()) is None:
            is_table = learner.examiner is not None  # its test rows are drawn from the same rows
            return not (is_table or self._kept.is_current or learner.reloaded.has_new_test)
        try:
            now = await self._serial(present_rows, model.weights)
            if not fits_clearly_worse(now, on_test):
                return False
            earlier = self._earlier_rows if is_known else None
            return not earlier or fits_clearly_worse(
                now, await self._serial(earlier, model.weights)
            )
        except (LearnerError, TaskError) as error:
            log.warning("'best' cannot be scored on the training data: %s", error)
            return True

    def own(self) -> Comparison | None:
        """Return this node's comparison; None until it has scored `best`."""
        if self.model is None:
            return None
        node = self._node
        stated = Comparison(model_id(self.model.provenance), self.verdict is Verdict.AHEAD)
        if not node.learner.has_data or node.learner.awaits_data:
            return stated
        if not self.tells:  # so it goes by what its peers know anyway
            is_since = self._has_changed and node.state.new_data_age > self.model.age
            has_learnt = node.id in self.model.provenance.trained_by and not is_since
            return stated._replace(is_outdated=not has_learnt)
        return self._lead and stated._replace(is_outdated=self._is_outdated, lead=self._lead)

    def stated_by(self, member: str) -> Comparison | None:
        """Return a member's latest comparison, of whichever model."""
        assert self._node.status is not None
        return Comparison.parse(self._node.status.gossip.values_of(member).get(STATUS_KEY))

    def _of_members(self, name: str) -> list[Comparison | None]:
        """The others wait for those that are away, unless they are few or have found it better."""
        record, found = self._node.member_record, [self.own()]
        are_few_away = is_quorum(1 + len(record.present), 1 + len(record.present | record.away))
        for member in sorted(record.present | record.away):
            stated = self.stated_by(member)
            stated = stated if stated and stated.model == name else None
            if member in record.present:
                found.append(stated)
            elif stated and (stated.is_outdated or stated.lead.gain >= 0):
                found.append(Comparison(name, is_outdated=stated.is_outdated))
            elif not are_few_away:
                found.append(None)
        return found

    def stated_fields(self) -> dict[str, Value]:
        """Return this node's comparison as a field of its status."""
        return {STATUS_KEY: [*own[:3], *own.lead]} if (own := self.own()) else {}

    def decide(self) -> None:
        """Serve `best` or the mean, by the comparisons as they are now."""
        if (model := self.model) is None:
            return
        kept, members = self._kept, self._of_members(model_id(model.provenance))
        verdict = judge(members, was_served=self.verdict is Verdict.AHEAD)
        self.verdict = verdict if self.can_compare() else Verdict.UNCLEAR
        if self.verdict is not Verdict.AHEAD:
            kept.served = None
        elif kept.served is None or kept.provenance is None:
            score = self._results.score_of(self._found) if self._found else None
            provenance = replace(model.provenance, at=self._results.now(), score=score)
            kept.serve(replace(model, provenance=provenance), self._found)
        self._node.recorder.warn(STATUS_KEY, _OUTDATED if self.verdict is Verdict.OUTDATED else "")
