"""Builds the learner of a task; what `model()` returns decides which one.

torch is imported only by tasks that use it.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from p2pfl.core.parameters import Layout
from p2pfl.errors import TaskError
from p2pfl.learning.data.batches import swarm_seed
from p2pfl.learning.data.data import (
    NO_SAMPLES,
    Data,
    Schema,
    as_arrays,
    count,
    digest_of,
    is_empty,
    split_of,
    subset,
)
from p2pfl.learning.loaded_task import LoadedTask
from p2pfl.learning.numpy_learner import NumpyLearner, NumpyModel
from p2pfl.learning.seeding import numpy_seeded
from p2pfl.learning.task.loading import (
    call_data,
    calling,
    checked,
    own_part,
    read_data,
    setting_value,
)
from p2pfl.learning.task.predicting import with_preparation
from p2pfl.learning.task.training_sample import sample_training
from p2pfl.learning.task_type import Task
from p2pfl.learning.user_code import UserLearner, user_errors
from p2pfl.learning.validation import describe
from p2pfl.ports import Learner, Reloadable

if TYPE_CHECKING:
    from p2pfl.core.plan import Plan
    from p2pfl.learning.partition import Shard
    from p2pfl.learning.private.private import Mechanism

_FOR_TORCH = ("loss", "step", "optimizer", "scheduler", "clip_norm", "shared")


def build_learner(
    task: Task,
    mechanism: Mechanism | None = None,
    *,
    swarm: str,
    seed: int,
    shard: Shard | None = None,
    threads: int | None = 1,
) -> Learner:
    """Build a task's learner, after checking model and data on a few samples.

    Args:
        task: what to learn.
        swarm: name of the swarm; its hash seeds the initial weights, so all nodes start equal.
        seed: of this node's batch order, >= 0.
        shard: the part of the training data that is this node's; all of it if None.
        threads: of torch, for the whole process; None leaves torch's own choice.
        mechanism: makes its steps differentially private.

    Raises:
        TaskError: the user's code raised, or what it gives cannot be used; one sentence.
    """
    is_private_shard = mechanism is not None and shard is not None
    if is_private_shard and task.reload_every_s:
        raise TaskError(
            f"{task.name}: with privacy, reload_every_s cannot be combined with a shard"
        )
    may_be_asked = task.is_embedded and task.path is not None and not is_private_shard
    reloads = bool(task.reload_every_s) or may_be_asked
    may_be_empty = reloads and not (task.epochs or task.swarm_scaling)  # these measure the data
    task = replace(task, is_private=mechanism is not None, may_be_empty=may_be_empty)
    parts = prepare(task, swarm, threads)
    parts = replace(parts, compares_outputs=True)
    train = own_part(task, parts.train, shard)
    if mechanism is not None and shard is None:  # a shard's records depend on all the others
        mechanism.ids = parts.ids
    learner = parts.learner(train, seed, parts.model, mechanism)
    learner.task_digest = task.digest
    learner.data_digest = digest_of(train)
    if task.path is not None and mechanism is None:
        learner.split = split_of(parts.train, parts.test)  # the swarm trains on all shards
    is_split = parts.repeats_draws and not is_empty(train)
    if task.path is not None and (is_split or parts.generators.has_drawn):
        from p2pfl.learning.task.held_out import DrawnData

        learner = cast(Learner, DrawnData(learner, task))
    if learner.predictor is not None:
        learner.predictor = partial(with_preparation, parts.task, parts.schema, learner.predictor)
    if task.is_embedded:
        learner.present_data = lambda: (parts, train, shard)
    if not (reloads and hasattr(learner, "use")):
        sample = partial(sample_training, learner, train, lambda: parts.test)
        learner.sample_training = sample  # type: ignore[method-assign]
        return learner
    from p2pfl.learning.task.reloading import PrivateReloading, Reloading

    if mechanism is None:
        return cast(Learner, Reloading(learner, parts, shard, train))
    return cast(Learner, PrivateReloading(learner, parts, train, mechanism))


@dataclass(frozen=True, slots=True)
class Prepared(LoadedTask):
    """A task's loaded and validated model and data, from which learners are built."""

    def learner(
        self, train: Data, seed: int, model: Any = None, mechanism: Mechanism | None = None
    ) -> Learner:
        """Build a learner for these training data, and try it on a few samples.

        Args:
            train: a node's samples.
            seed: of its batch order, >= 0.
            model: what it takes over and changes; a new one if None.
            mechanism: makes its steps differentially private.

        Raises:
            TaskError: the user's code raised, or what it gives cannot be used; one sentence.
        """
        task = self.task
        learner: Learner
        with copy(self.generators).in_use(), calling(task, "model()"):
            model = _model(task, self.swarm_seed) if model is None else model
            if mechanism is not None:
                self._check_private(model)
            if task.learner is not None:
                return self._custom_learner(task.learner, train, seed, model)
            if is_module(model):
                from p2pfl.learning.pytorch.fallback import torch_learner

                anew = partial(_model, task, self.swarm_seed)
                learner = torch_learner(self, train, seed, model, mechanism, anew)
            elif is_estimator(model):
                from p2pfl.learning.sklearn_learner import SklearnLearner

                learner = SklearnLearner(self, train, seed, model)
                learner.plan = self._plan(train)
            else:
                learner = NumpyLearner(self, train, seed, mechanism)
                learner.plan = self._plan(train, mechanism)
        if task.path is None:
            return learner
        return cast(Learner, UserLearner(learner, task.path, self.swarm_seed, seed))

    def new_model(self) -> Any:
        """Call `model()` again, with the same random numbers."""
        with copy(self.generators).in_use(), calling(self.task, "model()"):
            return _model(self.task, self.swarm_seed)

    def _plan(self, train: Data, mechanism: Mechanism | None = None) -> Plan | None:
        if not self.task.epochs:
            return None
        from p2pfl.core.plan import Plan, private_plan

        if mechanism is not None:
            return private_plan(self.task.epochs, mechanism.budget.config.steps)
        batches = math.ceil(count(train) / self.task.batch_size)
        return Plan(self.task.epochs, batches)

    def _check_private(self, model: Any) -> None:
        task = self.task
        if task.learner is not None or is_estimator(model):
            why = f"{describe(model)} gives no gradients of single records; use torch or numpy"
        elif task.buffers == "average":
            why = 'buffers = "average" would send values without noise'
        elif task.precision == "float16":
            why = "float16 cannot scale single records' losses; use bfloat16"
        elif revealing := self.revealing():
            why = revealing
        else:
            return
        raise TaskError(f"{task.name} cannot be trained with privacy: {why}")

    def _custom_learner(
        self, make: Callable[..., Learner], train: Data, seed: int, model: Any
    ) -> Learner:
        task = self.task
        data = (as_arrays(part, "learner()") for part in (train, self.test))
        with user_errors("learner()", task.path):
            inner = make(model, *data, self.swarm_seed, seed)
        for name in ("layout", "initial", "step", "evaluate"):
            if not hasattr(inner, name):
                raise TaskError(f"{task.name}: learner() gives {describe(inner)} without '{name}'")
        if (task.reload_every_s or is_empty(train)) and not isinstance(inner, Reloadable):
            raise TaskError(
                f"{task.name}: learner() gives {describe(inner)} without 'use'; with "
                "reload_every_s, the new data are passed to its method use(train)"
            )
        learner = cast(Learner, UserLearner(inner, task.path, self.swarm_seed, seed))
        learner.layout = Layout(inner.layout.entries, {**self.facts, **inner.layout.facts})
        learner.samples = count(train)
        learner.plan = self._plan(train)
        return learner


def prepare(
    task: Task, swarm: str, threads: int | None = 1, test_rows: int | None = None
) -> Prepared:
    """Load and validate a task's model and data.

    Args:
        task, swarm, threads: as those of `build_learner`.
        test_rows: of more test samples, so many are drawn, always the same; all if None.

    Raises:
        TaskError: the user's code raised, or what it gives cannot be used; one sentence.
    """
    generators = copy(task.generators)
    given, ids = call_data(task, "train_data", generators, is_start=True)
    train, schema = checked(task, "train_data", given)
    del given
    if is_empty(train):  # the names of classes and columns must be those of the peers
        of_test = read_data(task, "test_data")[1]
        schema = Schema(schema.classes or of_test.classes, schema.columns or of_test.columns)
    after_train = copy(generators)
    if task.swarm_scaling and task.scaling_in_use is None:
        if task.is_private:
            raise TaskError(f"{task.name}: swarm_scaling would reveal records; scale by constants")
        from p2pfl.learning.data.scaling import Scaling

        scaling = Scaling.of(train, task.name)
        task = replace(task, scaling_in_use=scaling)
        train = scaling.apply(train, task.name)
    if ids is not None:
        from p2pfl.learning.private import private_data

        train, ids = private_data.with_labels(train, ids)
    if task.path is None:
        test, repeats_draws = read_data(task, "test_data", schema)[0], False
    else:
        from p2pfl.learning.task.held_out import read_test

        test, repeats_draws = read_test(task, train, schema, generators)
    if test_rows is not None and count(test) > test_rows:
        test = subset(test, np.random.default_rng(0).choice(count(test), test_rows, replace=False))
    start = swarm_seed(swarm)
    with copy(generators).in_use(), calling(task, "model()"):
        model = _model(task, start)
    if task.learner is None and not is_module(model):
        _check_without_torch(task, model)
    if is_module(model) and threads is not None:
        from p2pfl.learning.torch_threads import set_torch_threads

        set_torch_threads(threads)
    with user_errors("preprocessing()", task.path):
        preprocessing = setting_value(task.preprocessing)
        facts = schema.facts(preprocessing)
    if task.scaling_in_use is not None:
        facts |= task.scaling_in_use.facts()
    revealing = partial(_revealing_names, task, schema, preprocessing)
    # without rows nothing tells whether both functions draw one split, which must then be the same
    repeats_draws |= is_empty(train)
    of_test_data = task.generators if repeats_draws else after_train
    return Prepared(
        task,
        start,
        model,
        train,
        test,
        schema,
        facts,
        ids,
        revealing,
        generators=generators,
        repeats_draws=repeats_draws,
        test_generators=of_test_data,
    )


def prepare_without_data(task: Task, swarm: str, schema: Schema) -> Prepared:
    """Build only the model of a task, for a process that predicts; raises as `prepare`."""
    with user_errors("classes() or preprocessing()", task.path):
        schema = replace(
            schema, classes=Schema.of(None, setting_value(task.classes)).classes or schema.classes
        )
        facts = schema.facts(setting_value(task.preprocessing))
    if task.scaling_in_use is not None:
        facts |= task.scaling_in_use.facts()
    parts = Prepared(
        task,
        swarm_seed(swarm),
        None,
        NO_SAMPLES,
        NO_SAMPLES,
        schema,
        facts,
        generators=task.generators,
    )
    return replace(parts, model=parts.new_model())


def _revealing_names(task: Task, schema: Schema, preprocessing: Any) -> str:
    from p2pfl.learning.private import private_data

    return private_data.revealing_names(task, schema, preprocessing)


def _check_without_torch(task: Task, model: Any) -> None:
    if isinstance(model, type) or not (isinstance(model, NumpyModel) or is_estimator(model)):
        raise TaskError(
            f"{task.name}: model() gives {describe(model)}, expected a torch.nn.Module, a "
            "scikit-learn estimator or a numpy model such as p2pfl.learning.numpy_learner.MLP"
        )
    unused = [name for name in _FOR_TORCH if getattr(task, name) is not None]
    if task.device not in ("auto", "cpu"):
        unused.append(f"--device {task.device}")
    if task.precision != "float32":
        unused.append(f"--precision {task.precision}")
    if unused:
        raise TaskError(f"{task.name}: {unused[0]} is for torch, not for {describe(model)}")
    if is_estimator(model) and (task.learning_rate or task.weight_decay):
        raise TaskError(
            f"{task.name}: {describe(model)} does not use learning_rate and weight_decay; give "
            "them to it in model()"
        )


def _model(task: Task, start: int) -> Any:
    """Call `model()`, with the global generators seeded by the swarm's seed."""
    if "torch" not in sys.modules:
        with numpy_seeded(start):
            model = task.model()
        if "torch" not in sys.modules:
            return model
    # torch may have come in with the call itself: drawn again, now from the seed
    from p2pfl.learning.pytorch.initial import common_draws

    with common_draws(start, is_exact=task.is_private):
        return task.model()


def is_module(model: object) -> bool:
    """Whether this is a torch module; does not import torch."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(model, torch.nn.Module)


def is_estimator(model: object) -> bool:
    """Whether this is a model of scikit-learn; does not import that."""
    return type(model).__module__.startswith("sklearn.")
