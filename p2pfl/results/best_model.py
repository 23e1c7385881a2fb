"""Keeps the model that scores best on test data, and warns when the node's score falls.

The user's figure decides: the loss, or a task's `monitor`. This model is never served for its own
score. It is there for a restore, and as a candidate for the swarm's best (`swarm_best.py`), which
takes its place while that is served.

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
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.core.events import FALL
from p2pfl.core.generations import generation_of
from p2pfl.core.parameters import Vector
from p2pfl.core.results.listing import model_id
from p2pfl.core.results.node_state import Baseline
from p2pfl.core.results.provenance import BEST, MEAN, Provenance
from p2pfl.core.results.score import Score, figure_of
from p2pfl.errors import ConfigError, StateError
from p2pfl.node.member_status import overloaded_members
from p2pfl.node.members.record import is_quorum
from p2pfl.node.result_store import ModelWriter, ResultStore, in_scratch
from p2pfl.ports import Checkpoint, Evaluation, Executor, ModelStore, State
from p2pfl.results.choice import is_clearly_better
from p2pfl.results.score_watch import ScoreWatch, least_fall
from p2pfl.results.trainers import Company

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_FEW_ROWS_SHARE = 0.1


class BestModel:
    """Compares each evaluation of the present model with the best one so far.

    Args:
        latest: describes the present model.
        saved: describes the checkpoint that the node starts from.

    Attributes:
        provenance: of the best model, with its newest score; None until one is kept.
        evaluation: of that model, if this process has measured it on the present test data.
        served: that model itself, while it is the swarm's best and is served.
        company: whose data the present model has learnt.
        is_current: see `Baseline`.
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
        self._has_fallen = self._has_new_rows = self._is_given_up = False
        self._is_unscored = self._changes_unannounced = False
        self._has_test_data = node.learner.is_loop or node.learner.evaluation_steps is not None
        self._company_of_best = frozenset(provenance.contributors if provenance else ())
        self._is_outdated = False
        if provenance is not None and provenance.score is not None:
            self._resume(provenance, provenance.score, saved)
        self.company = Company(self._company_of_best)
        last = self._previous or saved.score
        results.test_set = last.test_set if last else 0.0
        self.served: Checkpoint | None = None
        self.is_current = False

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

    def resume_serving(self, saved: Provenance) -> None:
        """Serve the swarm's best model again, if the checkpoint that the node starts from did."""
        best = self.provenance
        if best is not None and best.digest and saved.beaten_by == best.at:
            with suppress(OSError, ConfigError):  # the peers have it too
                self.served = in_scratch(self._store.load(BEST), self._node.scratch)

    def serve(self, model: Checkpoint, found: Evaluation | None) -> None:
        """Keep the swarm's best model, and no other while it is served."""
        self.served = model
        self._keep(model, found)

    def is_fall(self, found: Evaluation) -> bool:
        """Whether a model with this evaluation is clearly worse than the node's own has been."""
        score, r2 = self._results.score_of(found), found.metrics.get("r2")
        return score is not None and self._watch.is_fall(score, found.narrow_accuracy, r2)

    def give_up(self) -> None:
        """Have the next sound model replace the best one, which the swarm has found no better."""
        self._is_given_up = True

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
            is_current=self.is_current,
        )

    def begin_anew(self) -> None:
        """Note that the swarm starts again from the initial weights, which is no fall."""
        self._watch, self._is_outdated = ScoreWatch(), True

    def forget_present(self) -> None:
        """Note that the last evaluation is not of the node's present model."""
        self._present = None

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
        model = await self.load()
        found = await evaluate(model.weights, model.learner) if model else None
        if self.provenance is not best:  # the swarm's best has taken its place meanwhile
            return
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
        if not (is_same or is_expected):
            self._changes_unannounced = True
            self._watch.forget_window()
        score = replace(score, test_set=test_set, is_private=score.is_private or before.is_private)
        self.provenance, self.evaluation = replace(best, score=score), found
        self._previous, self._narrow, self._has_new_rows = score, found.narrow_accuracy, False

    async def load(self) -> Checkpoint | None:
        """Return the best model; None if its file is lost."""
        if (held := self.served or self._writer.pending.get(BEST)) or self.provenance is None:
            return held
        try:
            return await self._executor(self._store.load, model_id(self.provenance))
        except (OSError, StateError) as error:
            log.warning("the best model is lost, and is chosen anew: %s", error)
        except ConfigError:
            pass  # there was no room for it
        return None

    def is_beaten_by(self, found: Evaluation) -> bool:
        """Whether a model with this evaluation is to be kept as the best; any thread may ask."""
        score = self._results.score_of(found)
        best = self.provenance.score if self.provenance else None
        if score is None or self._is_unscored or self.served or not self._store.is_enabled:
            return False
        if best is None or not self._continues(score) or self._is_superseded(score, found, best):
            return True
        return not self._may_lean(score) and score.beats(best) and self._is_no_luck(score, found)

    def _may_lean(self, score: Score) -> bool:
        """Whether members are away, and these rows would reward a model for forgetting them."""
        record, missed = self._node.member_record, self.company.unsettled
        staying = 1 + len(record.present)
        if not is_quorum(staying, staying + len(record.away)):
            # one who sleeps in turn, or stays away for a day, is no longer among the contributors
            missed |= record.away
        return bool(self._company_of_best & missed) and not score.has_all_classes

    def _is_superseded(self, score: Score, found: Evaluation, best: Score) -> bool:
        """Whether the best model lacks something that its score hides, and the present is sound.

        It may be given up, be from before a restore, or lack members that the present has learnt.
        """
        assert self.provenance is not None
        is_best_alone = not self._company_of_best
        lacks_members = not self.company.settled <= self._company_of_best
        lacks_members &= is_best_alone or not score.has_all_classes  # else the score shows them
        is_replaced = generation_of(self.provenance.age) < generation_of(self._node.state.age)
        if not (lacks_members or self._is_given_up or is_replaced):
            return False
        # Other classes cost accuracy on these rows, and no figure tells that from a spoilt model.
        lacks_classes = found.chance is not None and not score.has_all_classes
        if lacks_classes and (self._is_given_up or (lacks_members and is_best_alone)):
            return True
        fall = figure_of(best) - figure_of(score)
        if found.narrow_accuracy is not None and self._narrow is not None:
            fall = min(fall, self._narrow - found.narrow_accuracy)
        return fall <= least_fall(best) and not self._has_fallen

    def _is_no_luck(self, score: Score, found: Evaluation) -> bool:
        """On changing rows a spoilt model gets many tries, and would win one by chance."""
        chosen, best = self._chosen_with, self.provenance.score if self.provenance else None
        if not (chosen and best) or chosen.is_comparable(best) or _is_repeated(chosen, best):
            return True
        if not (self._has_fallen or best.samples < chosen.samples):
            return True
        if found.blocks and self.evaluation is not None:
            return is_clearly_better(found, self.evaluation)
        return figure_of(score) - figure_of(best) > least_fall(best)

    def _continues(self, score: Score) -> bool:
        """Whether a score can be set against those that the node remembers."""
        previous = self._previous
        if previous is None or previous.shown[:2] != score.shown[:2]:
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
            self.company, self._company_of_best = Company(), frozenset()
            self._is_outdated = self._has_fallen = self._is_unscored = False
            return
        if self._is_unscored:
            return
        # a loop has asked before, and has copied the weights only if the answer was yes
        has_weights = self.is_beaten_by(found) or not self._node.learner.is_loop
        if is_gossip:  # in other modes all members have trained every model
            self.company.observe(self._latest())
        if has_weights and self.is_beaten_by(found):
            provenance = replace(self._latest().of_model(MEAN), age=age, score=score)
            self._keep(self._results.model(weights(), provenance), found)
        self._warn(score, found, age)
        self._previous = self._present = replace(score, is_exact=False, age=age)
        self._has_new_rows = False
        is_restored, self._generation = generation_of(age) > self._generation, generation_of(age)
        self._has_fallen = FALL in self.warnings or (self._has_fallen and not is_restored)

    def _keep(self, model: Checkpoint, found: Evaluation | None) -> None:
        self.provenance, self._writer.pending[BEST] = model.provenance, model
        self.evaluation, self._narrow = found, found.narrow_accuracy if found else None
        self._chosen_with = model.provenance.score
        self._has_fallen = self._is_given_up = False
        self._take_company()

    def _take_company(self) -> None:
        """Members that sleep in turn stay in it, or each return would count as a newcomer."""
        settled = self.company.settled
        if not (settled or self.company.unsettled):  # the node has become a swarm of its own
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
        best = self.provenance.score if self.provenance else None
        self._watch.is_past_best = self.served is not None
        self._watch.ceiling = figure_of(best) if best and best.is_comparable(score) else math.inf
        # On few or unequal classes, a good model can stay below the share of the commonest.
        is_uneven = found.chance is not None and found.classes and not found.has_all_classes
        chance = 1 / found.classes if is_uneven else found.chance
        self._watch.record(score, chance, age, changes, now, narrow, r2, momentum, overloaded)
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
