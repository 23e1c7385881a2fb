"""The saved model of a task, ready to predict; its data functions are never called."""

from __future__ import annotations

import time
from collections.abc import Set
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Any

import numpy as np

from p2pfl.core.generations import steps_of
from p2pfl.core.parameters import Layout, is_finite
from p2pfl.core.parameters.parameters import SQRT, as_metadata, names_in
from p2pfl.core.parameters.sparse import densified
from p2pfl.errors import ConfigError, StateError, TaskError
from p2pfl.learning.data.data import NO_SAMPLES, Schema
from p2pfl.learning.data.scaling import Scaling
from p2pfl.learning.task import Task, find_task
from p2pfl.learning.task.factory import is_estimator, prepare_without_data
from p2pfl.learning.task.predicting import with_preparation
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.ports import (
    MODEL,
    TIED,
    Learner,
    Predictor,
    own_prefixes,
    renamed,
    unpack_json,
    with_prefix,
)
from p2pfl.prediction.following import POLL_S, Following, Served, ServedChoice, id_of
from p2pfl.product_loader import SPEC_FACT
from p2pfl.saved_models import read_model
from p2pfl.storage import privacy_mark, state_files
from p2pfl.storage.checkpoint_file import LACKS_LOCAL
from p2pfl.storage.model_file import SavedModel
from p2pfl.support.text import printable


class TaskModel:
    """A task's model, which follows the file or the state directory that it was loaded from.

    Every use looks for a newer model, at most every two seconds. Any thread may use it.
    """

    def __init__(self, source: Following[Predictor]) -> None:
        self._source = source
        self._looks_at = time.monotonic() + POLL_S
        self._looking = Lock()

    def __repr__(self) -> str:
        return f"<TaskModel {self._source.model.id}>"

    def predict(self, *inputs: Any, **named: Any) -> Any:
        """Return the outputs for a batch, in the forms that `node.model()` takes and gives."""
        return self._present().predictor.predict(*inputs, **named)

    @property
    def module(self) -> Any:
        """The present torch module, in eval mode on the CPU, or the estimator."""
        return self._present().predictor.module

    @property
    def id(self) -> str:
        """Changes with the model; `p2pfl serve` names it by the same."""
        return self._present().id

    @property
    def age(self) -> int:
        """The training steps in it."""
        return age_of(self._present().saved)

    @property
    def classes(self) -> list[str]:
        """Their names in the order of their numbers; empty if the task has named none."""
        return list(names_in(self._present().saved.about, "classes"))

    def _present(self) -> Served[Predictor]:
        if time.monotonic() >= self._looks_at and self._looking.acquire(blocking=False):
            try:
                self._source.refresh()
            finally:
                self._looks_at = time.monotonic() + POLL_S
                self._looking.release()
        return self._source.model


def age_of(saved: SavedModel) -> int:
    """The training steps in a saved model; 0 if its file does not say."""
    if saved.chosen is not None:
        return steps_of(saved.chosen.saved.age)
    age = saved.about.get("age", "")
    return steps_of(int(age)) if age.isascii() and age.isdigit() else 0


def follow_task(
    path: Path, choice: str | None, task: object, first: SavedModel, *, allow_code: bool
) -> Following[Predictor]:
    """Follow the model at a path, which a task builds.

    Args:
        path, choice: as for `ServedChoice`.
        first: what `read_model` has just given for these.
        task: a built-in name, the path of a file, or a task object; None for the node's own.
        allow_code: whether a file may run.

    Raises:
        ConfigError: the task is not known or cannot be used, or it builds another model.
    """
    if SPEC_FACT in first.about:
        raise ConfigError(f"{path} was trained on a table, and needs no task; leave that out")
    stored = state_files.read_task(path)
    if (task := stored.get("task") if task is None else task) is None:
        raise ConfigError(f"{path} does not say which task builds its model; give --task FILE")
    seed = stored.get("data_seed", 0)
    if isinstance(task, str):
        found = find_task(task, allow_code=allow_code, seed=seed)
    else:
        found = task_in_memory(task, seed)
    is_private = bool(privacy_mark.guarantee_of(first.about.get(privacy_mark.KEY, "")))
    found = replace(found, is_embedded=True, is_private=is_private, epochs=None, scheduler=None)
    choose = ServedChoice(path, choice)
    if (name := choose()) != choice:
        first = read_model(path, name, saves_first=False)
    return Following(path, choose, _Builder(found, path).served, first)


class _Builder:
    """Builds the task's model once for each layout, and gives it the values of saved models."""

    def __init__(self, task: Task, path: Path) -> None:
        self._task, self._path = task, path
        self._digest: str | None = None

    def served(self, saved: SavedModel) -> Served[Predictor]:
        if (digest := saved.about.get("layout", "")) != self._digest:
            self._build(saved)
            self._digest = digest
        try:
            arrays = densified(saved.arrays)
            wrapped = renamed(arrays, self._wrapped)
            # the vector is only checked, so a variance may stand for its root
            weights = self._layout.flatten(wrapped | {n + SQRT: a for n, a in wrapped.items()})
        except (ValueError, KeyError) as error:
            raise StateError(f"{self._path} is damaged: {error}") from None
        if not is_finite(weights):
            raise StateError(f"{self._path} is damaged: it has weights that are not finite")
        content = b"".join(np.ascontiguousarray(arrays[name]).data for name in sorted(arrays))
        predictor = self._make(wrapped)
        self._check_whole(saved, predictor, self._local - wrapped.keys())
        return Served(predictor, saved, id_of(saved, content))

    def _check_whole(self, saved: SavedModel, predictor: Predictor, lacking: Set[str]) -> None:
        """The task rebuilds a constant buffer, but would leave a local layer untrained."""
        if not lacking or predictor.module is None:
            return
        from p2pfl.learning.pytorch.tensors import named_layers

        tensors = {
            prefix + name: None
            for prefix, layer in named_layers(predictor.module)
            for name in (*layer._parameters, *layer._buffers)
            if prefix + name in lacking and (name in layer._parameters or "running_" in name)
        }
        if name := next(iter(renamed(tensors, self._own)), None):
            why = "which the task has gained since; give the task that has trained it"
            if LACKS_LOCAL in saved.about:
                why = "which is local and has stayed on its device; export the model there"
            raise ConfigError(f"{self._path} lacks '{name}', {why}")

    def _build(self, saved: SavedModel) -> None:
        about = saved.about
        if "layout" not in about or "swarm" not in about:
            raise ConfigError(f"{self._path} is no file of `p2pfl export`; export the model again")
        task = replace(self._task, scaling_in_use=Scaling.of_model(about))
        schema = Schema(names_in(about, "classes"), names_in(about, "columns"))
        parts = prepare_without_data(task, about["swarm"], schema)
        if task.learner is not None:
            raise TaskError(
                f"{task.name} has its own learner(); load the weights of `p2pfl export` instead"
            )
        if is_estimator(parts.model):
            from p2pfl.learning.sklearn_learner import blank_sample

            try:
                parts = replace(parts, train=blank_sample(parts.model, saved.arrays))
            except KeyError:
                raise self._mismatch("it has other weights") from None
        learner = parts.learner(NO_SAMPLES, 0, parts.model)
        own = own_prefixes(learner.state())
        wrapped = {prefix: within for within, prefix in reversed(own.items())}
        self._check(learner, replace(saved, arrays=renamed(saved.arrays, wrapped)))
        assert learner.predictor is not None
        self._layout, self._own, self._wrapped = learner.layout, own, wrapped
        self._local = with_prefix(learner.state(), MODEL).keys()
        self._make = partial(with_preparation, task, parts.schema, learner.predictor)

    def _check(self, learner: Learner, saved: SavedModel) -> None:
        about, layout = saved.about, learner.layout
        base = about.get("frozen_base")
        if base and (frozen := learner.frozen()) and frozen.keys() <= saved.arrays.keys():
            # an export brings its frozen values, so those that the task has drawn do not count
            layout = Layout(layout.entries, {**layout.facts, "frozen base": base})
        if layout.digest == about["layout"]:
            return
        facts = as_metadata(layout.facts)
        for key in (*facts, "preprocessing", "frozen_base"):
            if facts.get(key) != about.get(key):
                raise self._mismatch(f"'{key.replace('_', ' ')}' differs")
        for entry in layout.entries:
            name = entry.name.removesuffix(SQRT)
            if getattr(saved.arrays.get(name), "shape", None) != entry.shape:
                raise self._mismatch(f"that has no '{name}' of shape {entry.shape}")
        # the digests also differ if only the wrappers around the two models do
        state = learner.state()
        known = {entry.name.removesuffix(SQRT) for entry in layout.entries}
        known |= {*densified(with_prefix(state, MODEL) | dict(learner.frozen()))}
        known |= {*(unpack_json(state[TIED]) if TIED in state else ())}
        if densified(saved.arrays).keys() - known:
            raise self._mismatch("that has further weights")

    def _mismatch(self, why: str) -> TaskError:
        return TaskError(
            printable(
                f"{self._task.name} builds another model than {self._path} holds: {why}; give the "
                "task with which it was trained"
            )
        )
