"""Keeps the model that scores best on test data, and warns when the node's score falls.

Where tasks gossip without an end, the members' pooled scores choose it (`early_stopping.py`).
Elsewhere, and while too few members state a score, the node's own do.

Two models are compared only on the same rows. So the best one is scored again after a start and
whenever the test data change, and the alarm's figures move with that score. The new score goes into
the checkpoints (`Baseline`), so the model's file is written only once.

A node's own test data favour a model that has learnt from little else. So the best is chosen anew
once the model has learnt from further members (`trainers.py`), unless they have spoilt it.
While some are away, a higher score counts only on test data of all classes.

A loop evaluates by itself, and a node may keep no models. Nothing can be scored again then, and
test data count as the same while their number changes only a little at a time.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from p2pfl.core.events import FALL
from p2pfl.core.generations import generation_of
from p2pfl.core.parameters import Vector
from p2pfl.core.results.listing import model_id
from p2pfl.core.results.node_state import Baseline
from p2pfl.core.results.provenance import BEST, MEAN, Provenance
from p2pfl.core.results.score import Score
from p2pfl.errors import ConfigError, StateError
from p2pfl.models.early_stopping import EarlyStopping
from p2pfl.models.score_watch import ScoreWatch, figure_of, least_fall, noise_of
from p2pfl.models.trainers import Company
from p2pfl.node.member_status import overloaded_members
from p2pfl.node.members.record import is_quorum
from p2pfl.node.result_store import ModelWriter, ResultStore, in_scratch
from p2pfl.ports import Checkpoint, Evaluation, Executor, ModelStore, State

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_FEW_ROWS_SHARE = 0.1
_DECIDING_ROWS = 4
"""No smaller lead in right answers is two standard errors, by McNemar's test."""


class _Scored(NamedTuple):
    model: Checkpoint
    score: Score
    found: Evaluation


class BestModel:
    """Compares each evaluation of the present model with the best one so far.

    Args:
        latest: describes the present model.
        saved: describes the checkpoint that the node starts from.

    Attributes:
        provenance: of the best model, with its newest score; None until one is kept.
        evaluation: of that model, if this process has measured it on the present test data.
        held: that model itself, while it is served.
        stopping: says whether it is served; None in a loop, and in a run with an end.
    """

    def __init__(
        self,
        node: Components,
        *,
        store: ModelStore,
        executor: Executor,
        results: ResultStore,
        writer: ModelWriter,
        latest: Callable[[], Provenance],
        provenance: Provenance | None,
        saved: Provenance,
    ) -> None:
        if provenance is not None and _is_of_earlier_beginning(provenance, saved):
            provenance = None
        self.provenance = provenance
        self.evaluation: Evaluation | None = None
        self._node = node
        self._store = store
        self._executor = executor
        self._results = results
        self._writer = writer
        self._latest = latest
        self._watch = ScoreWatch()
        self._generation = generation_of(node.state.age)
        self._chosen_with = self._previous = provenance.score if provenance else None
        self._present: Score | None = None
        self._narrow: float | None = None
        self._has_fallen = self._has_new_rows = False
        self._is_unscored = self._changes_unannounced = False
        self._has_test_data = node.learner.is_loop or node.learner.evaluation_steps is not None
        self._company_of_best = frozenset(provenance.contributors if provenance else ())
        self._is_outdated = False
        if provenance is not None and provenance.score is not None:
            self._resume(provenance, provenance.score, saved)
        self._company = Company(self._company_of_best)
        last = self._previous or saved.score
        results.test_set = last.test_set if last else 0.0
        learner = node.learner
        is_endless = not (learner.is_loop or learner.plan is not None or node.config.stop.members)
        self.stopping = EarlyStopping(node, saved, provenance) if is_endless else None
        self.held: Checkpoint | None = None
        self._candidate: _Scored | None = None

    def _resume(self, best: Provenance, score: Score, saved: Provenance) -> None:
        """After a crash, the best model's file can be newer or older than the checkpoint."""
        baseline = saved.node_state.baseline
        if baseline is not None and baseline.company is not None:
            self._company_of_best = frozenset(baseline.company)
        if baseline is not None and baseline.at == best.at:
            score, self._chosen_with = baseline.score, baseline.chosen_with
            self.provenance = replace(best, score=score)
            self._present = baseline.present
            self._previous = baseline.present or score
        last = self._present if baseline and baseline.peaks and self._present else score
        if last.is_private and not self._node.config.hides_test_results:
            return  # members would read its warnings
        if baseline is not None and baseline.score.is_comparable(score):
            self._narrow, self._has_fallen = baseline.narrow_accuracy, baseline.has_fallen
            self._watch.resume(score, baseline)
        elif best.age <= saved.age:
            self._watch.resume(score, None)
        for text in self.warnings.values():
            log.warning("before the restart, %s", text)

    @property
    def warnings(self) -> dict[str, str]:
        """The warnings about the score, by kind; none while there is nothing to measure it on."""
        return self._watch.warnings if self._has_test_data else {}

    def beats_present(self, *, private: bool = False) -> float | None:
        """Return the best model's `at` if it is known to be better than the present one.

        Args:
            private: scores on private test data count too, so the answer must stay on the device.
        """
        best, stopping = self.provenance, self.stopping
        if not (best and best.score and stopping and stopping.is_past_best and self._has_test_data):
            return None
        is_private = best.score.is_private or self._node.config.hides_test_results
        return best.at if private or not is_private else None

    def baseline(self) -> Baseline | None:
        """Return what a checkpoint keeps, so that a restart continues the comparison."""
        best = self.provenance
        if best is None or best.score is None or self._is_outdated:
            return None
        return Baseline(
            best.at,
            best.score,
            self._chosen_with or best.score,
            self._narrow,
            self._watch.peaks,
            self._has_fallen,
            self._watch.warnings.get(FALL, ""),
            self._present,
            tuple(sorted(self._company_of_best)),
            is_current=self.stopping is not None and not self.stopping.is_outdated,
        )

    def begin_anew(self) -> None:
        """Note that the swarm starts again from the initial weights, which is no fall."""
        self._watch, self._is_outdated = ScoreWatch(), True
        self._candidate = None

    def forget_present(self) -> None:
        """Note that the last evaluation is not of the node's present model."""
        self._present = self._candidate = None

    def on_new_test_data(self) -> None:
        """Note that earlier scores are of other rows."""
        self.evaluation, self._has_new_rows = None, True
        self._results.test_set = self._store.now()

    async def score_again(
        self, present: Evaluation, evaluate: Callable[[Vector, State], Awaitable[Evaluation | None]]
    ) -> None:
        """Score the best model on the rows of this evaluation, unless that is known to be done.

        A `Dataset` or a stream can change without notice, so a fall is checked before it is told.
        """
        self._results.test_set = self._results.test_set or self._store.now()
        self._has_test_data = self._results.score_of(present) is not None
        best, known = self.provenance, self.evaluation
        is_due = known is None or known.samples != present.samples or self._changes_unannounced
        if best is None or not self._has_test_data or not (is_due or self._watch.is_about_to_warn):
            return
        model = await self._model(best)
        found = await evaluate(model.weights, model.learner) if model else None
        self._is_unscored = model is not None and found is None
        if found is not None and (score := self._results.score_of(found)):
            self._take_new_score(best, score, found, is_expected=is_due)
        elif not self._is_unscored:
            self.provenance = self.evaluation = None

    def _take_new_score(
        self, best: Provenance, score: Score, found: Evaluation, *, is_expected: bool
    ) -> None:
        before = best.score or score
        is_same = before.test_set and _is_repeated(before, score)
        test_set = self._results.test_set = before.test_set if is_same else self._store.now()
        self._watch.move(before, score, self._narrow, found.narrow_accuracy)
        if self.stopping is not None and not is_same:
            self.stopping.on_new_test_data(before, score)
        if not (is_same or is_expected):
            self._changes_unannounced = True
            self._watch.forget_window()
        score = replace(score, test_set=test_set, is_private=score.is_private or before.is_private)
        self.provenance, self.evaluation = replace(best, score=score), found
        self._previous, self._narrow, self._has_new_rows = score, found.narrow_accuracy, False

    async def _model(self, best: Provenance) -> Checkpoint | None:
        if pending := self._writer.pending.get(BEST):
            return pending
        try:
            return await self._executor(self._store.load, model_id(best))
        except (OSError, StateError) as error:
            log.warning("the best model is lost, and is chosen anew: %s", error)
        except ConfigError:
            pass  # there was no room for it
        return None

    async def hold_if_served(self) -> None:
        """Have the best model at hand while it is served, since its file may be thinned out."""
        best = self.provenance
        if best is None or self.beats_present(private=True) is None:
            self.held = None
        elif self.held is None or self.held.provenance.at != best.at:
            model = await self._model(best)
            is_pending = model is self._writer.pending.get(BEST)
            self.held = (
                model if model is None or is_pending else in_scratch(model, self._node.scratch)
            )
            if model is None:
                self.provenance = self.evaluation = None

    def is_beaten_by(self, found: Evaluation) -> bool:
        """Whether a model with this evaluation is to be kept as the best; any thread may ask."""
        score = self._results.score_of(found)
        best = self.provenance.score if self.provenance else None
        if score is None or self._is_unscored or not self._store.is_enabled:
            return False
        if best is None or not self._continues(score):
            return True
        if self._has_more_company(score, found, best):
            return True
        if self._may_lean(score):
            return False
        lead = self._lead_needed(best)
        return figure_of(score) > figure_of(best) + lead if lead > 0 else score.beats(best)

    def _may_lean(self, score: Score) -> bool:
        """Whether members are away, and these rows would reward a model for forgetting them."""
        record, missed = self._node.member_record, self._company.unsettled
        staying = 1 + len(record.present)
        if not is_quorum(staying, staying + len(record.away)):
            # one who sleeps in turn, or stays away for a day, is no longer among the contributors
            missed |= record.away
        return bool(self._company_of_best & missed) and not score.has_all_classes

    def _has_more_company(self, score: Score, found: Evaluation, best: Score) -> bool:
        """Whether the present model has learnt from members that the best lacks, and is sound."""
        if self._company.settled <= self._company_of_best:
            return False
        is_best_alone = not self._company_of_best
        if score.has_all_classes and not is_best_alone:  # the score shows what they have added
            return False
        # Other classes cost accuracy on these rows, and no figure tells that from a spoilt model.
        lacks_classes = found.chance is not None and not score.has_all_classes
        if lacks_classes and is_best_alone:
            return True
        fall = figure_of(best) - figure_of(score)
        if found.narrow_accuracy is not None and self._narrow is not None:
            fall = min(fall, self._narrow - found.narrow_accuracy)
        return fall <= least_fall(best) and not self._has_fallen

    def _lead_needed(self, best: Score) -> float:
        """On changing rows a spoilt model gets many tries, and wins one by chance.

        So it has to lead by the noise that fewer rows have added, and by all noise after a fall.
        """
        chosen = self._chosen_with
        if chosen is None or chosen.is_comparable(best) or _is_repeated(chosen, best):
            return 0.0

        def noise(rows: int) -> float:
            least = _DECIDING_ROWS / rows if rows and best.accuracy is not None else 0.0
            return max(noise_of(replace(best, samples=rows)), least)

        return noise(best.samples) - (0.0 if self._has_fallen else noise(chosen.samples))

    def _continues(self, score: Score) -> bool:
        """Whether a score can be set against those that the node remembers."""
        previous = self._previous
        if previous is None or (previous.accuracy is None) != (score.accuracy is None):
            return False
        if score.samples == previous.samples:
            return not self._has_new_rows
        return abs(score.samples - previous.samples) <= _FEW_ROWS_SHARE * previous.samples

    def on_evaluation(
        self,
        score: Score,
        found: Evaluation,
        age: int,
        weights: Callable[[], Vector],
        *,
        is_gossip: bool,
    ) -> None:
        """Take an evaluation of the present model; `weights` returns what was measured."""
        if self._is_outdated:
            # the first evaluation since may still be of the old model
            self.provenance = self.evaluation = self._previous = self._present = None
            self._company, self._company_of_best = Company(), frozenset()
            self._is_outdated = self._has_fallen = self._is_unscored = False
            return
        if self._is_unscored:
            return
        # a loop has asked before, and has copied the weights only if the answer was yes
        has_weights = self.is_beaten_by(found) or not self._node.learner.is_loop
        if is_gossip:  # in other modes all members have trained every model
            self._company.observe(self._latest())
        is_best = has_weights and self.is_beaten_by(found)
        is_continued = self._continues(score)
        if self.stopping is not None and is_gossip and self._store.is_enabled:
            present = self._scored(score, found, age, weights())
            chosen = self._choose_pooled(self.stopping, present, is_best, is_continued)
        else:
            chosen = self._scored(score, found, age, weights()) if is_best else None
        self._warn(score, found, age)
        self._previous = self._present = replace(score, is_exact=False, age=age)
        self._has_new_rows = False
        is_restored, self._generation = generation_of(age) > self._generation, generation_of(age)
        self._has_fallen = FALL in self.warnings or (self._has_fallen and not is_restored)
        if chosen is not None:
            self.provenance, self._writer.pending[BEST] = chosen.model.provenance, chosen.model
            self.held = None
            self.evaluation, self._narrow = chosen.found, chosen.found.narrow_accuracy
            self._chosen_with, self._has_fallen = chosen.score, False
            self._take_company()

    def _scored(self, score: Score, found: Evaluation, age: int, weights: Vector) -> _Scored:
        provenance = replace(self._latest().of_model(MEAN), age=age, score=score)
        return _Scored(self._results.model(weights, provenance), score, found)

    def _choose_pooled(
        self, stopping: EarlyStopping, present: _Scored, is_own_best: bool, is_continued: bool
    ) -> _Scored | None:
        """Return the new best model by the members' scores, if any, and judge the present one."""
        score, peers = present.score, stopping.of_peers()
        best = self.provenance.score if self.provenance else None
        stopping.on_evaluation(score, self.provenance, peers)
        # The peers' scores arrive late, so they are nearer to the model of the evaluation before.
        earlier, self._candidate = self._candidate, present if peers else None
        judged = earlier if earlier and peers and earlier.score.is_comparable(score) else present
        can_judge = stopping.can_judge(present.found, peers)
        needs_company = stopping.is_outdated or not can_judge
        if best is None or not is_continued:
            chosen, is_current = present, best is None
        elif needs_company and self._has_more_company(score, present.found, best):
            chosen, is_current = present, not stopping.has_untested_data
        elif not peers and self._has_too_few_rows(score, best):
            chosen, is_current = None, False
        elif can_judge and stopping.has_settled(peers):
            chosen, is_current = present, True
        elif can_judge:
            is_gain = not self._may_lean(score) and stopping.takes_lead(judged.score, best, peers)
            chosen, is_current = judged if is_gain else None, False
        else:
            chosen, is_current = present if is_own_best else None, False
        if chosen is not None:
            stopping.on_best(chosen.score, peers, is_current=is_current)
        if can_judge and best is not None and chosen is not present:
            stopping.judge(score, chosen.score if chosen else best, peers)
        else:
            stopping.stand_down()
        return chosen

    def _has_too_few_rows(self, score: Score, best: Score) -> bool:
        """Whether the test data have shrunk so far that this score may beat the best by chance."""
        has_shrunk = self._chosen_with is not None and best.samples < self._chosen_with.samples
        return has_shrunk and figure_of(score) < figure_of(best) + self._lead_needed(best)

    def _take_company(self) -> None:
        """Members that sleep in turn stay in it, or each return would count as a newcomer."""
        settled = self._company.settled
        if not (settled or self._company.unsettled):  # the node has become a swarm of its own
            self._company_of_best = frozenset()
        self._company_of_best |= settled

    def _warn(self, score: Score, found: Evaluation, age: int) -> None:
        if not self._continues(score):
            self._watch = ScoreWatch()
        known = set(self.warnings)
        changes, now = self._node.member_record.changes, self._node.clock()
        r2 = found.metrics.get("r2")
        narrow, momentum = found.narrow_accuracy, self._node.state.rule.momentum.factor
        overloaded = overloaded_members(self._node)
        self._watch.is_past_best = self.stopping is not None and self.stopping.is_past_best
        self._watch.record(score, found.chance, age, changes, now, narrow, r2, momentum, overloaded)
        for kind, text in self.warnings.items():
            if kind not in known:
                log.warning("%s", text)
                if not score.is_private:
                    self._node.recorder.notice(kind, text)


def _is_of_earlier_beginning(best: Provenance, saved: Provenance) -> bool:
    """Whether the swarm has begun anew since, and the node stopped before it had another best."""
    has_begun_anew = saved.origin is not None and saved.origin.anew_version > 0
    is_given_up = has_begun_anew and saved.node_state.baseline is None
    return is_given_up and generation_of(best.age) < generation_of(saved.age)


def _is_repeated(before: Score, now: Score) -> bool:
    """Whether two scores of one model are so alike that they must be of the same rows."""
    if (before.samples, before.accuracy) != (now.samples, now.accuracy):
        return False
    if before.loss is None or now.loss is None:
        return before.loss == now.loss
    return math.isclose(before.loss, now.loss, rel_tol=1e-6)
