"""Which weights a joining loop starts from: those in its model, or the node's checkpoint.

A program that loads weights means to train them; `sequel.py` says what one with a new model means.
Whichever is put aside is kept (`p2pfl models`), and the user is told unless it was untrained.
An unfinished run by epochs goes on from the checkpoint, since only that has the steps it counts.
So does the first start after a restore, since the program's file has what that has discarded.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from hashlib import blake2b
from typing import Any

import numpy as np
from blake3 import blake3

from p2pfl.core.generations import age_of, generation_of, leading_steps, steps_of
from p2pfl.core.parameters import Layout, Vector, squared
from p2pfl.core.parameters.initial import UNRELATED, Beginning, are_unrelated, beginning_of
from p2pfl.core.results.experiment import LEFT_MAX, Experiment, Facts, Rows
from p2pfl.core.results.listing import model_id
from p2pfl.core.results.provenance import BEST, HISTORY, REPLACED, SHARED, Provenance
from p2pfl.core.results.seal import OWN_WEIGHTS, TRAINED_BEFORE
from p2pfl.core.update.schedule import are_alike
from p2pfl.errors import ConfigError, SaveError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.sequel import (
    ENDED,
    Earlier,
    begins_anew,
    check_alike,
    later_experiment,
    restored_model,
    spoilt_model,
    unrelated_weights,
)
from p2pfl.loop.watching.accountant import ACCOUNTANT
from p2pfl.node import Node
from p2pfl.node.start import in_place_of
from p2pfl.node.training.kept_models import KeptModels
from p2pfl.ports import Checkpoint, pack_json, unpack_json
from p2pfl.storage.model_file import LOOP_STARTS
from p2pfl.support.spool import tell
from p2pfl.support.text import printable
from p2pfl.support.units import list_text

log = logging.getLogger(__name__)

OF_EPOCHS = "epochs/"
"""Begins the names of the notes of `Swarm.epochs`, which hold whichever weights are chosen."""
_SAMPLE = 256
_WARM_UP = 0.25
"""Weights that have come less than this share of the checkpoint's way are still the first ones."""
_STARTS_KEPT = 8
_RELATED_COSINE = 0.5
_HEAD_START = 100
"""A peer with fewer steps has merely begun the same run a moment earlier."""
_BEGAN = "began"
"""The note with `Learner.began_from`, for a run by epochs that goes on after a restart."""
_FIRST = "first weights"
"""In the recipe of a lockstep: a digest of loaded weights, and empty for new ones."""
_GENERATION = "generation"
"""The note with that of the model from which the program last started, unless it was 0."""

IF_JOINT_RUN: Any = object()
"""As `resume`: True in an unfinished run with others, whose steps older weights would undo."""


class LoopStart:
    """Chooses the first weights of a loop's node, and warns if the swarm then discards them.

    Args:
        earlier: the last join of this process with the same state directory.
        left: the keys of the experiments that it has ended in other state directories.
        resume, age, next_run: as for `join`.
        recipe, program: see `recipe_of` and `this_program`.
        has_stepped: the weights come from the first call of `Swarm.mix`, so they are never loaded.

    Attributes:
        is_unfinished: the start is from a checkpoint whose run has not ended.
        assumed_rows: those of a run that it resumes unasked, which the loader must still have.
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
        recipe: Facts = (),
        program: Facts = (),
        has_stepped: bool = False,
    ) -> None:
        self._recipe, self._program = recipe, program
        self.is_unfinished = False
        self.assumed_rows: Rows | None = None
        self._learner = learner
        self._left = left
        self._earlier = earlier
        self._resume = resume
        self._age = age
        self._next_run = next_run
        self._has_stepped = has_stepped
        self._checkpoint_age = 0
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
        self._follow_restore(saved)
        if self._resume is IF_JOINT_RUN:
            self._resume = saved is not None and _is_in_joint_run(saved.provenance, models)
        start = self._choose(saved, models)
        self._learner.experiment = self._described(self._learner.experiment or Experiment())
        self.is_unfinished = saved is not None and start is saved and not _has_ended(saved, models)
        if start is not None and (generation := generation_of(start.age)):
            self._learner.notes = {**self._learner.notes, _GENERATION: pack_json(generation)}
        return start

    def _described(self, experiment: Experiment) -> Experiment:
        return replace(experiment, recipe=self._recipe, program=self._program)

    def _assume_alike(self, saved: Checkpoint, recipe: Facts = ()) -> None:
        """Check what is known by now, before a start goes on from the checkpoint unasked."""
        if saved.age and self._next_run is None:
            last = _experiment_of(saved)
            check_alike(self._earlier, last, recipe, self._program)
            self.assumed_rows = last.rows

    def _follow_restore(self, saved: Checkpoint | None) -> None:
        if saved is None or not saved.provenance.node_state.is_just_restored:
            return
        if self._resume is False and not self._age:  # with an age, a trainer resumes
            layout, own = self._learner.layout, self._learner.initial()
            if beginning_of(layout, own).loaded or are_related(layout, own, saved.weights):
                raise restored_model()
            return
        if self._resume is None and self._earlier is None:
            self._assume_alike(saved)
        self._resume = True
        log.warning(
            "this start goes on from the model of `p2pfl restore`, age %d, and not from the "
            "weights in your model",
            steps_of(saved.age),
        )

    def _choose(self, saved: Checkpoint | None, models: KeptModels) -> Checkpoint | None:
        layout = self._learner.layout
        own = self._learner.initial()
        digest = blake3(own.data.cast("B")).hexdigest(8)
        known = []
        first = _sample(own).tolist()
        if saved is not None and LOOP_STARTS in saved.learner:
            known, first = unpack_json(saved.learner[LOOP_STARTS])
        if known and digest not in known:  # an older checkpoint has them by the slower BLAKE2b
            older = blake2b(own.data, digest_size=8).hexdigest()
            known = [digest if one == older else one for one in known]
        digests = [*(other for other in known if other != digest), digest]
        self._learner.notes = {LOOP_STARTS: pack_json([digests[-_STARTS_KEPT:], first])}
        if saved is not None:
            self._learner.notes |= {
                name: note
                for name, note in saved.learner.items()
                if name.startswith((OF_EPOCHS, ACCOUNTANT))
            }
        is_first = digest in known and _sample(own).tolist() == first
        began = beginning_of(layout, own)
        is_untrained = not began.loaded
        is_spoilt = self._earlier is not None and self._earlier.has_other_rows
        if is_spoilt and saved is not None and not self._resume and _as_held(own, saved):
            raise spoilt_model()
        if saved is not None and _BEGAN in saved.learner:
            self._run_began_from = unpack_json(saved.learner[_BEGAN])
            self._note_origin(self._run_began_from)
        is_anew = False
        if saved is not None and self._resume is not False:
            self._checkpoint_age = saved.age
            self._learner.began_from = TRAINED_BEFORE if saved.age else OWN_WEIGHTS
            self._learner.experiment = self._continued(saved)
            if self._resume:
                return saved
            place = _experiment_of(saved).place
            if place > 1 and not (saved.age or self._earlier or _has_ended(saved, models)):
                raise later_experiment(place)  # its first weights may be those of every fold
            if (held := _as_held(own, saved)) is not None:
                self._checkpoint_age = 0
                return held
            is_new = digest in known or self._has_stepped
            is_loaded = not is_new and self._has_trained_on(own, first, saved)
            is_anew = not is_loaded and self._begins_anew(saved, models)
            if not (is_anew or is_loaded):
                self._assume_alike(saved, self._recipe)
            if not is_anew and (is_new or is_untrained):
                return saved
            if not is_anew and (why := self._why_not_own(own, began, saved, models, is_loaded)):
                if is_loaded and self._earlier is None:  # the file may be another fold's
                    self._assume_alike(saved)
                log.warning("%s", why)
                return saved
        if is_anew:
            self._resume = False
            self._learner.starts_anew = self._learner.is_next_fold = True
        self._learner.experiment = self._own_experiment(began, saved, models, is_anew=is_anew)
        is_first |= is_anew
        self._checkpoint_age = 0
        if saved is None or is_first or not are_related(layout, own, saved.weights):
            # another experiment, whose weights are now the first ones
            starts = [digests[-_STARTS_KEPT:], _sample(own).tolist()]
            self._learner.notes = {**self._learner.notes, LOOP_STARTS: pack_json(starts)}
            self._learner.began_from = OWN_WEIGHTS
            _retire_best(models)
        elif self._age and _is_in_unfinished_run(saved.provenance, models):  # a trainer resumes
            self._learner.began_from = self._run_began_from
        else:
            self._learner.began_from = TRAINED_BEFORE
        start = self._own_start(own, saved, models, is_repeated=is_first)
        # after such a start, only the peers of the same fold can bring their model
        self._is_new_run = self._resume is False and not start.age and not is_anew
        if saved is not None and saved.age:
            is_continued = self._resume is not False or bool(self._age)
            where = _keep(models, saved, is_only_copy=True, is_given_up=not is_continued)
            log.log(
                logging.INFO if self._resume is False and not self._age else logging.WARNING,
                "training goes on from the weights in your model, not from this node's checkpoint "
                "(age %d%s)%s",
                steps_of(saved.age),
                where and f", {where}",
                "; resume=True takes that" if self._resume is None else "",
            )
        if not is_untrained or start.age:
            self._watched_norm = math.sqrt(squared(own))
            self._where = _keep(
                models, replace(start, learner=self._learner.state_without_moments())
            )
        elif self._is_new_run:
            self._watched_norm = math.sqrt(squared(own))
            self._harmless_age = (
                min(steps_of(saved.age) // 2, _HEAD_START) if saved else _HEAD_START
            )
        if saved is None and not start.age:
            self._learner.first_weights = own
            return None
        return start

    def _has_trained_on(self, own: Vector, first: list[float], saved: Checkpoint) -> bool:
        """Whether these weights are from the checkpoint's training, and not from its beginning."""
        ours, theirs = (np.linalg.norm(_sample(x) - first) for x in (own, saved.weights))
        return bool(ours > _WARM_UP * theirs) and are_related(
            self._learner.layout, own, saved.weights
        )

    def _begins_anew(self, saved: Checkpoint, models: KeptModels) -> bool:
        if self._next_run is not None:
            return False
        if not saved.age:
            return self._earlier is not None and self._earlier.has_ended
        last, has_ended = _experiment_of(saved), _has_ended(saved, models)
        return begins_anew(self._earlier, last, has_ended=has_ended)

    def _continued(self, saved: Checkpoint) -> Experiment:
        """Return the experiment of a start from the checkpoint.

        A program that asks to go on does so with whichever members do the same.
        """
        experiment = _experiment_of(saved)
        if not saved.age:  # no rows have trained it
            experiment = replace(experiment, sources=())
        if self._resume and self.assumed_rows is None:
            experiment = replace(experiment, rows=None)
        return replace(experiment, left=(), place=0) if self._resume else experiment

    def _own_experiment(
        self, began: Beginning, saved: Checkpoint | None, models: KeptModels, *, is_anew: bool
    ) -> Experiment:
        """Return the experiment of a start from the program's weights."""
        earlier = self._earlier
        last = earlier.experiment if earlier else _experiment_of(saved)
        if self._age == 1 and not is_anew:  # they are to give way, as new ones do
            return Experiment(last.keys, loaded=0, mark=began.loaded_mark or began.mark)
        if self._age and not is_anew:
            return Experiment(last.keys, sources=last.sources)
        if saved is not None and saved.age and self._resume is not False:
            return last  # the program has loaded weights of that training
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

    def _why_not_own(
        self, own: Vector, began: Beginning, saved: Checkpoint, models: KeptModels, is_loaded: bool
    ) -> str:
        """Return a warning if weights that look trained are not to replace the checkpoint.

        Raises:
            StateError: they are of another training.
        """
        layout, steps = self._learner.layout, steps_of(saved.age)
        checkpoint = f"this node's checkpoint, age {steps}"
        is_private = self._learner.budget is not None
        if not is_loaded:
            # a new head on a backbone looks as trained at each start
            last = _experiment_of(saved)
            is_other = are_unrelated(began.loaded_mark, last.loaded_mark)
            is_more_trained = last.loaded is not None and began.loaded > last.loaded
            if (is_other or is_more_trained) and not (steps or is_private):
                return ""
            related = _related_matrices(layout, own, saved.weights)
            if (is_other and not any(related)) or (is_more_trained and not all(related)):
                raise unrelated_weights(steps)
        if not is_loaded or is_private:  # nothing is known of how loaded weights were trained
            return (
                f"the model continues from {checkpoint}; if you have loaded weights to train from, "
                "give resume=False"
            )
        if _is_in_unfinished_run(saved.provenance, models) and not self._next_run:
            return (
                f"run {saved.provenance.run} has not ended, so it goes on from {checkpoint}, and "
                "not from the weights in your model, which may lack its last epochs; "
                "resume=False trains those through the whole schedule"
            )
        note = saved.learner.get(_GENERATION)
        if generation_of(saved.age) > (0 if note is None else unpack_json(note)):
            return (
                "a restored model has come since the last start, so this one goes on from "
                f"{checkpoint}; resume=False takes the weights in your model, which may be older"
            )
        return ""

    def choose_for_lockstep(self, saved: Checkpoint | None, models: KeptModels) -> Checkpoint:
        """As `choose`; but a lockstep counts its steps from 0, so it resumes only after a crash.

        Raises:
            StateError: the others may wait in a later fold, which this program's first would join;
                or the node has crashed in a run that may be another.
        """
        self._follow_restore(saved)
        last = self._earlier.experiment.place if self._earlier else _experiment_of(saved).place
        sealed = models.listing().sealed
        is_kept = saved is not None and sealed is not None and sealed.provenance.age == saved.age
        if self._earlier is None and self._resume is None and last > 1 and not is_kept:
            raise later_experiment(last)
        start = self._lockstep_start(saved, models, is_kept=is_kept)
        own = self._described(Experiment(place=last + 1 if self._earlier else 1))
        if self._resume or self._age:  # it goes on with whichever fold the others are in
            own = replace(own, place=0)
        return replace(start, provenance=start.provenance.with_node_state(experiment=own))

    def _lockstep_start(
        self, saved: Checkpoint | None, models: KeptModels, *, is_kept: bool
    ) -> Checkpoint:
        own = self._learner.initial()
        is_loaded = bool(beginning_of(self._learner.layout, own).loaded)
        first = _FIRST, blake2b(own.data, digest_size=8).hexdigest() if is_loaded else ""
        self._recipe += (first,)
        is_unasked = self._resume is None and not (self._age or self._earlier or is_kept)
        has_crashed = is_unasked and saved is not None and saved.age > 1 and not saved.is_last
        # other weights are from the program's own checkpoint, and 0.18 did not store the first
        goes_on = has_crashed and first in _experiment_of(saved).recipe
        if saved is not None and goes_on:
            check_alike(None, _experiment_of(saved), self._recipe, self._program)
            log.warning(
                "this node has crashed in a lockstep. If all members have, they take all their "
                "steps again, from its checkpoint of age %d or a later one; resume=False at all "
                "of them begins anew",
                steps_of(saved.age),
            )
        if saved is not None and (self._resume or goes_on):
            if saved.age and not is_kept:  # a peer's model may replace it
                _keep(models, saved, is_only_copy=True)
            self._learner.began_from = TRAINED_BEFORE if saved.age else OWN_WEIGHTS
            return saved
        # all take the oldest model, so loaded weights must not tie with new ones
        age = self._age or int(is_loaded)
        provenance = Provenance(models.now(), age, clock_at=models.today())
        start = Checkpoint(own, None, None, age, 0, 0, provenance=provenance)
        if not self._age:  # else a trainer resumes, and does not tell where its steps began
            is_continued = saved is not None and np.allclose(_sample(own), _sample(saved.weights))
            self._learner.began_from = TRAINED_BEFORE if is_continued else OWN_WEIGHTS
            if not is_continued:
                _retire_best(models)
        if saved is None:
            return start
        if saved.age and not is_kept:
            kept = _keep(models, saved, is_only_copy=True, is_given_up=not self._age)
            if kept and has_crashed:
                log.warning(
                    "this node has crashed, and its checkpoint of age %d is %s. If all members "
                    "have, they begin anew now; to go on from it, give all resume=True",
                    steps_of(saved.age),
                    kept,
                )
        return in_place_of(saved, start)

    def on_run(self, number: int, *, is_resumed: bool) -> None:
        """Note what a run by epochs begins from, and warn if the program may not mean that."""
        learner = self._learner
        if is_resumed:
            learner.began_from = self._run_began_from
        elif self._checkpoint_age and self._resume is None:
            text = (
                f"run {number} begins, and trains on from the model so far, so its scores are not "
                "those of these settings alone; join(resume=False) starts from your program's "
                "weights, and resume=True goes on without this warning"
            )
            if log.hasHandlers():
                log.warning("%s", text)
            else:  # Python would print it like any other line
                tell(f"warning: {text}")
        self._note_origin(learner.began_from)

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
        goes_on = is_related and provenance.age and self._resume is not False
        if saved is not None and saved.provenance.progress and goes_on:
            of_run = saved.provenance
            provenance = replace(
                provenance,
                run=of_run.run,
                trained_by=of_run.trained_by,
                progress=of_run.progress,
                score_history=of_run.score_history,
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
            text += ". If this is another run, such as the next fold, give it its own swarm name"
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
    return all(_related_matrices(layout, ours, theirs))


def _related_matrices(layout: Layout, ours: Vector, theirs: Vector) -> list[bool]:
    pairs = zip(layout.views(ours).values(), layout.views(theirs).values(), strict=True)
    matrices = [(a.ravel(), b.ravel()) for a, b in pairs if a.ndim > 1] or [(ours, theirs)]
    return [
        float(a @ b) > _RELATED_COSINE * math.sqrt(squared(a) * squared(b))
        for a, b in matrices
        if a.any() or b.any()
    ]
