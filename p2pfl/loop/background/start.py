"""Which weights a joining loop starts from: those in its model, or the node's checkpoint.

The program says which; `sequel.py` has the rule for one that does not. A checkpoint that is put
aside is kept (`p2pfl models`), and so are loaded weights that a peer's may replace. The first start
after a restore takes the checkpoint, since the program's file has what that has discarded.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from typing import Any

import numpy as np

from p2pfl.core.generations import age_of, generation_of, leading_steps, steps_of
from p2pfl.core.parameters import Layout, Vector, squared
from p2pfl.core.parameters.initial import UNRELATED, Beginning, beginning_of
from p2pfl.core.results.experiment import LEFT_MAX, Experiment
from p2pfl.core.results.listing import model_id
from p2pfl.core.results.provenance import BEST, HISTORY, REPLACED, SHARED, Provenance
from p2pfl.core.results.seal import OWN_WEIGHTS, TRAINED_BEFORE
from p2pfl.core.update.schedule import are_alike
from p2pfl.errors import ConfigError, SaveError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.sequel import (
    ENDED,
    Earlier,
    later_experiment,
    other_run,
    restored_model,
    untold,
)
from p2pfl.loop.watching.accountant import ACCOUNTANT
from p2pfl.node import Node
from p2pfl.node.start import in_place_of
from p2pfl.node.training.kept_models import KeptModels
from p2pfl.ports import Checkpoint, pack_json, unpack_json
from p2pfl.storage.model_file import LOOP_STARTS
from p2pfl.support.text import printable
from p2pfl.support.units import list_text

log = logging.getLogger(__name__)

OF_EPOCHS = "epochs/"
"""Begins the names of the notes of `Swarm.epochs`, which hold whichever weights are chosen."""
_SAMPLE = 256
_WARM_UP = 0.25
"""Weights that have come less than this share of the checkpoint's way are still the first ones."""
_RELATED_COSINE = 0.5
_HEAD_START = 100
"""A peer with fewer steps has merely begun the same run a moment earlier."""
_BEGAN = "began"
"""The note with `Learner.began_from`, for a run by epochs that goes on after a restart."""

IF_JOINT_RUN: Any = object()
"""As `resume`: True in an unfinished run with others, whose steps older weights would undo."""
IF_FOUND: Any = object()
"""As `resume`: True if there is a checkpoint, as the environment says for an unchanged script."""


class LoopStart:
    """Chooses the first weights of a loop's node, and warns if the swarm then discards them.

    Args:
        earlier: the last join of this process with the same state directory.
        left: the keys of the experiments that it has ended in other state directories.
        resume, age, next_run, run: as for `join`.
        has_stepped: the weights come from the first call of `Swarm.mix`, so they are never loaded.
        is_in_rounds: after a sealed end, a new process begins anew unless it is told to resume.

    Attributes:
        is_unfinished: the start is from a checkpoint whose run has not ended.
    """

    def __init__(
        self,
        learner: LoopLearner,
        earlier: Earlier | None = None,
        left: tuple[int, ...] = (),
        *,
        resume: bool | None = None,
        age: int = 0,
        next_run: bool | None = None,
        run: str = "",
        has_stepped: bool = False,
        is_in_rounds: bool = False,
    ) -> None:
        self.run = run
        self.is_unfinished = False
        self._learner = learner
        self._left = left
        self._earlier = earlier
        self._resume = resume
        self._age = age
        self._next_run = next_run
        self._has_stepped = has_stepped
        self._is_in_rounds = is_in_rounds
        self._run_began_from = ""
        self._watched_norm: float | None = None
        self._where = ""
        self._is_new_run = False
        self._harmless_age = 0

    def choose(self, saved: Checkpoint | None, models: KeptModels) -> Checkpoint | None:
        """Return what the node starts from, given its checkpoint; None is the model at age 0.

        Raises:
            StateError: the program may mean either, and has not said which.
        """
        self._settle_resume(saved, models)
        start = self._choose(saved, models)
        self._learner.experiment = (self._learner.experiment or Experiment()).named(self.run)
        self.is_unfinished = saved is not None and start is saved and not _has_ended(saved, models)
        return start

    def _settle_resume(self, saved: Checkpoint | None, models: KeptModels) -> None:
        """Make `resume` True, False or None, and refuse what it cannot mean for this checkpoint."""
        last = _experiment_of(saved)
        if self._resume is IF_FOUND:
            if last.place > 1:
                raise later_experiment(last.place)
            self._resume = saved is not None or None
        if saved is not None and saved.provenance.node_state.is_just_restored:
            self._follow_restore(saved)
        is_untold = self._resume is None and self._earlier is None
        if self._is_in_rounds and is_untold and saved is not None and _is_sealed(saved, models):
            self._resume, self._learner.starts_anew = False, True
        if self._resume is IF_JOINT_RUN:
            self._resume = saved is not None and _is_in_joint_run(saved.provenance, models)
        if self._resume and not last.may_be_named(self.run):
            raise other_run()

    def _follow_restore(self, saved: Checkpoint) -> None:
        if self._resume is False and not self._age:  # with an age, a trainer resumes
            layout, own = self._learner.layout, self._learner.initial()
            if beginning_of(layout, own).loaded or are_related(layout, own, saved.weights):
                raise restored_model()
        elif self._resume is not None or self._earlier is not None:
            self._resume = True
            log.warning(
                "this start goes on from the model of `p2pfl restore`, age %d, and not from the "
                "weights in your model",
                steps_of(saved.age),
            )

    def _choose(self, saved: Checkpoint | None, models: KeptModels) -> Checkpoint | None:
        learner, earlier, last = self._learner, self._earlier, _experiment_of(saved)
        own, notes = learner.initial(), saved.learner if saved else {}
        # the first item held digests of the weights, up to release 0.19
        own_start: list[list[float]] = [[], _sample(own).tolist()]
        first = unpack_json(notes[LOOP_STARTS]) if LOOP_STARTS in notes else own_start
        learner.notes = {LOOP_STARTS: pack_json(first)} | {
            name: note for name, note in notes.items() if name.startswith((OF_EPOCHS, ACCOUNTANT))
        }
        if _BEGAN in notes:
            self._run_began_from = unpack_json(notes[_BEGAN])
            self._note_origin(self._run_began_from)
        is_anew = trains_on = False
        if saved is not None and self._resume is not False:
            learner.began_from = TRAINED_BEFORE if saved.age else OWN_WEIGHTS
            # a program that asks to go on does so with whichever members do the same
            learner.experiment = replace(last, left=(), place=0) if self._resume else last
            if self._resume:
                return saved
            is_same_run = earlier is not None and last.may_be_named(self.run)
            if is_same_run and (held := _as_held(own, saved)) is not None:
                return held
            if is_same_run and self._has_trained_on(own, first[1], saved):
                # they may lack a run's last epochs or a restore, or have trained without privacy
                trains_on = not (
                    _is_in_unfinished_run(saved.provenance, models)
                    or generation_of(saved.age)
                    or learner.budget is not None
                )
            else:
                is_anew = earlier is not None and earlier.has_ended and self._next_run is None
            if not (is_anew or trains_on) and (saved.age or saved.own_steps):
                raise untold(has_ended=_has_ended(saved, models), is_first_join=earlier is None)
        if is_anew:
            self._resume, learner.starts_anew, learner.is_next_fold = False, True, True
        began = beginning_of(learner.layout, own)
        if not trains_on:
            learner.experiment = self._own_experiment(began, saved, models, is_anew=is_anew)
        is_first = is_anew or (LOOP_STARTS in notes and first[1] == own_start[1])
        if saved is None or is_first or not are_related(learner.layout, own, saved.weights):
            # another experiment, whose weights are now the first ones
            learner.notes = {**learner.notes, LOOP_STARTS: pack_json(own_start)}
            learner.began_from = OWN_WEIGHTS
            _retire_best(models)
        elif self._age and _is_in_unfinished_run(saved.provenance, models):  # a trainer resumes
            learner.began_from = self._run_began_from
        else:
            learner.began_from = TRAINED_BEFORE
        start = self._own_start(own, saved, models, is_repeated=is_first)
        # after such a start, only the peers of the same fold can bring their model
        self._is_new_run = self._resume is False and not start.age and not is_anew
        if saved is not None and saved.age:
            is_continued = trains_on or bool(self._age)
            where = _keep(models, saved, is_only_copy=True, is_given_up=not is_continued)
            log.log(
                logging.WARNING if is_continued else logging.INFO,
                "training goes on from the weights in your model, not from this node's checkpoint "
                "(age %d%s)",
                steps_of(saved.age),
                where and f", {where}",
            )
        if began.loaded or start.age:
            self._watched_norm = math.sqrt(squared(own))
            self._where = _keep(models, replace(start, learner=learner.state_without_moments()))
        elif self._is_new_run:
            self._watched_norm = math.sqrt(squared(own))
            self._harmless_age = (
                min(steps_of(saved.age) // 2, _HEAD_START) if saved else _HEAD_START
            )
        if saved is None and not start.age:
            learner.first_weights = own
            return None
        return start

    def _has_trained_on(self, own: Vector, first: list[float], saved: Checkpoint) -> bool:
        """Whether these weights are from the checkpoint's training, and not from its beginning."""
        ours, theirs = (np.linalg.norm(_sample(x) - first) for x in (own, saved.weights))
        has_moved = bool(ours > _WARM_UP * theirs) and not self._has_stepped
        return has_moved and are_related(self._learner.layout, own, saved.weights)

    def _own_experiment(
        self, began: Beginning, saved: Checkpoint | None, models: KeptModels, *, is_anew: bool
    ) -> Experiment:
        """Return the experiment of a start from the program's weights."""
        earlier = self._earlier
        last = earlier.experiment if earlier else _experiment_of(saved)
        if self._age == 1 and not is_anew:  # they are to give way, as new ones do
            return Experiment(last.keys, loaded=0, mark=began.loaded_mark or began.mark)
        if self._age and not is_anew:  # in rounds, the others may begin anew from these weights
            return Experiment(() if self._is_in_rounds else last.keys)
        if self._resume:
            return Experiment(**began._asdict())
        place = 1
        if earlier is not None and (earlier.has_ended or self._resume is False):
            last, place = last.successor(), max(last.place, 1) + 1
        elif saved is not None and (last.place > 1 or _has_ended(saved, models)):
            last = last.successor()
        # after a crash, the others may well go on with the run that this node was in
        left = (*last.left, *self._left)[:LEFT_MAX]
        return Experiment(left=left, place=place, **began._asdict())

    def on_run(self, *, is_resumed: bool) -> None:
        """Note what a run by epochs begins from."""
        if is_resumed:
            self._learner.began_from = self._run_began_from
        self._note_origin(self._learner.began_from)

    def _note_origin(self, began_from: str) -> None:
        self._learner.notes = {**self._learner.notes, _BEGAN: pack_json(began_from)}

    def _own_start(
        self, own: Vector, saved: Checkpoint | None, models: KeptModels, *, is_repeated: bool
    ) -> Checkpoint:
        """The model's weights as a checkpoint; it inherits the history that it continues.

        Args:
            is_repeated: the node's first run began from them too, so they continue nothing.
        """
        provenance = Provenance(models.now(), self._age, clock_at=models.today())
        last = next((model for model in models.listing().models if model.reason != BEST), None)
        is_related = saved is not None and are_related(self._learner.layout, own, saved.weights)
        if last is not None and (self._age or (is_related and not is_repeated)):
            generation = 0 if generation_of(self._age) else generation_of(last.provenance.age)
            had_parted = last.reason == SHARED or last.provenance.steps_apart > 0
            provenance = replace(
                provenance,
                age=max(last.provenance.age, self._age | age_of(generation, 0)),
                contributors=last.provenance.contributors,
                steps_apart=max(last.provenance.steps_apart, 1) if had_parted else 0,
                origin=last.provenance.origin,
            )
        start = Checkpoint(own, None, None, provenance.age, 0, 0, provenance=provenance)
        if start.age:
            start = replace(start, rates=self._rates_so_far(saved))
        return start if saved is None else in_place_of(saved, start)

    def _rates_so_far(self, saved: Checkpoint | None) -> tuple[float, float] | None:
        """The rate and the peak of a schedule that the program has resumed by itself."""
        contract = self._learner.contract
        if contract is None:
            return None
        rate = contract.learning_rate()
        if saved is not None and saved.rates and are_alike(rate, saved.rates[0]):
            return saved.rates
        return rate, max(rate, contract.planned_peak())

    def check(self, node: Node) -> None:
        """Warn once if the first contact has replaced or spoilt weights that may be trained."""
        state, steps = node.state, steps_of(node.state.age)
        distance = node.recorder.counters.distance
        if self._watched_norm is None or not (state.lineage or distance):
            return
        is_replaced = state.lineage > 0 and not node.recorder.counters.faults["training"]
        is_spoilt = is_replaced or distance > UNRELATED * self._watched_norm
        self._watched_norm = None
        if not is_spoilt or steps < self._harmless_age:
            return
        self._learner.began_from = ""  # the peer's may be of this run, or of an earlier one
        self._note_origin("")
        what = "replaced by those" if is_replaced else "averaged with very different ones"
        names = sorted(printable(node.peers.peer(peer).name) for peer in node.peers.trainers())
        company = f", trained by {list_text(names)}" if names else ""
        text = (
            f"the weights that this program joined with were {what} of a peer (age {steps}"
            f"{company})"
        )
        if self._is_new_run:
            text += ". If this is another run, such as the next fold, give it its own run="
            node.progress.has_lost_start = True
            node.progress.warnings.append(text)
        if not self._harmless_age:
            text += (
                f". If you had loaded them{self._where and f' (they are {self._where})'}, start "
                f"the swarm from them with resume=False, age={leading_steps(steps)}, for "
                "one start"
            )
        log.warning("%s", text)
        node.recorder.notice("replaced", text)


def _experiment_of(saved: Checkpoint | None) -> Experiment:
    return (saved and saved.provenance.node_state.experiment) or Experiment()


def _as_held(own: Vector, saved: Checkpoint) -> Checkpoint | None:
    """Return the checkpoint if the program still has its weights, or the mean that `close` left."""
    if np.allclose(own, saved.weights):
        return saved
    if saved.mean is not None and np.allclose(own, saved.mean):
        return replace(saved, weights=saved.mean.copy())
    return None


def _has_ended(saved: Checkpoint, models: KeptModels) -> bool:
    """Whether a checkpoint is from the end of a gossiping loop, or of a complete run."""
    result, of_model = models.listing().sealed, saved.provenance
    if ENDED in saved.learner or result is None or result.provenance.run < of_model.run:
        return ENDED in saved.learner
    seal = result.provenance.sealed
    is_complete = seal is not None and seal.is_final and not seal.shortfall
    return is_complete and (bool(of_model.progress) or result.provenance.age == saved.age)


def _is_sealed(saved: Checkpoint, models: KeptModels) -> bool:
    """Whether a checkpoint is from the end of a run, even a partial one."""
    result = models.listing().sealed
    return result is not None and (result.provenance.age == saved.age or _has_ended(saved, models))


def _is_in_joint_run(saved: Provenance, models: KeptModels) -> bool:
    return bool(saved.joint_run) and _is_in_unfinished_run(saved, models)


def _sample(weights: Vector) -> Vector:
    return weights[np.linspace(0, weights.size - 1, min(weights.size, _SAMPLE), dtype=int)]


def _is_in_unfinished_run(saved: Provenance, models: KeptModels) -> bool:
    """Whether a checkpoint is from a run by epochs that has no complete end."""
    result = models.listing().sealed
    seal = result.provenance.sealed if result and result.provenance.run >= saved.run else None
    return bool(saved.progress) and not (seal and seal.is_final and not seal.shortfall)


def _retire_best(models: KeptModels) -> None:
    """Take the name from an earlier experiment's best model; it stays in the history."""
    for one in models.listing().models:
        if one.reason == BEST and not one.provenance.is_former_best:
            try:
                former = replace(one.provenance, is_former_best=True)
                models.keep_again(replace(models.load(one.id), provenance=former), BEST)
            except (OSError, ConfigError) as error:
                log.warning("the model `best` may still be one from before this start: %s", error)


def _keep(
    models: KeptModels, model: Checkpoint, *, is_only_copy: bool = False, is_given_up: bool = False
) -> str:
    """Keep a model and say where; empty if that has failed.

    Args:
        is_given_up: no later model goes on from it, so it must outlast the history.

    Raises:
        SaveError: the disk refuses the only copy, which the next checkpoint would overwrite.
    """
    if not model.provenance.at:  # release 0.1 did not store it
        model = replace(model, provenance=Provenance(0.0, model.age))
    name = model_id(model.provenance)
    sealed = models.listing().sealed
    is_sealed = sealed is not None and sealed.provenance.age == model.age
    try:
        models.keep(
            model, REPLACED if is_given_up and models.is_enabled and not is_sealed else HISTORY
        )
    except OSError as error:
        if is_only_copy:
            raise SaveError(
                f"this node's checkpoint of age {steps_of(model.age):,} cannot be kept before your "
                f"weights replace it: {error.strerror or error}; mend that, and start again"
            ) from None
        log.warning("the model of age %d is not kept: %s", steps_of(model.age), error)
    return f"kept as model {name}" if models.listing().find(name) else ""


def are_related(layout: Layout, ours: Vector, theirs: Vector) -> bool:
    """Whether two models stem from one training: no matrix of them was drawn independently."""
    pairs = zip(layout.views(ours).values(), layout.views(theirs).values(), strict=True)
    matrices = [(a.ravel(), b.ravel()) for a, b in pairs if a.ndim > 1] or [(ours, theirs)]
    return all(
        float(a @ b) > _RELATED_COSINE * math.sqrt(squared(a) * squared(b))
        for a, b in matrices
        if a.any() or b.any()
    )
