"""Tasks: a model and its data as plain functions, built in or from the user's Python file.

    model()        a torch.nn.Module, a scikit-learn estimator, or a numpy model (MLP, or alike)
    train_data()   (x, y); for torch also a Dataset, a DataLoader or an iterable of batches
    test_data()    the same

`Task` lists what a file may define besides. What `model()` returns decides which learner runs it.

torch and data packages are imported only by tasks that use them. A Python file runs only if the
caller allows it, because its path may come from a file that somebody else wrote.
"""

from __future__ import annotations

import difflib
import importlib.util
import math
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from inspect import isfunction
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any, cast

import numpy as np

from p2pfl.core.fields import brief_repr
from p2pfl.core.parameters import Layout
from p2pfl.errors import CodeError, TaskError
from p2pfl.learning import datasets
from p2pfl.learning.batches import swarm_seed
from p2pfl.learning.data import (
    Data,
    Schema,
    as_arrays,
    as_data,
    count,
    fingerprints,
    shard_of,
    subset,
)
from p2pfl.learning.numpy_learner import MLP, NumpyLearner, NumpyModel
from p2pfl.learning.partition import Shard
from p2pfl.learning.private import Mechanism
from p2pfl.learning.user_code import UserLearner, Wrapper, user_errors
from p2pfl.learning.validation import Arrays, Metrics, describe
from p2pfl.ports import Learner

REQUIRED = ("model", "train_data", "test_data")
_FUNCTIONS = ("loss", "step", "scheduler", "shared", "metrics", "learner")
_FOR_TORCH = ("loss", "step", "optimizer", "scheduler", "clip_norm", "shared")
_NOT_IN_FILES = {"name", "path", "device", "precision", "is_private"}
_BUFFERS = ("statistics", "local", "average")


@dataclass(frozen=True, kw_only=True, slots=True)
class Task:
    """A model, its data and its training settings.

    Attributes:
        name: of a built-in task, or of the user's file.
        model, train_data, test_data: the functions above.
        loss: (outputs, targets) -> a scalar tensor.
        step: (model, batch) -> a scalar tensor; replaces the forward pass and `loss`.
        optimizer: (parameters) or (model) -> a torch optimizer; or "sgd" or "adamw".
        scheduler: (optimizer) -> a schedule, which advances with every local step.
        clip_norm: largest l2 norm of the gradient, > 0.
        shared: (name) -> whether that parameter or buffer travels.
        buffers: which travel: "statistics" of norm layers, all ("average") or none ("local").
        metrics: (outputs, targets) as numpy arrays -> a dict of numbers.
        learner: makes what trains a model of another framework, from the model, (x, y) of both
            data sets, the seed of all nodes and that of this one.
        batch_size, eval_batch_size: samples per local step and per batch of an evaluation, >= 1.
        learning_rate: > 0; see `rate`. An `optimizer` function brings its own.
        weight_decay: >= 0; likewise.
        classes: their names in the order of their numbers, or a function that returns them.
        preprocessing: a text or other plain values that describe it, or such a function.
        reload_every_s: pause after which `train_data` is called again, > 0.
        device, precision: where and how a torch model trains; chosen per node, not in the file.
        is_private: it is trained with differential privacy; likewise.
        path: the user's file, None for a built-in task.

    Raises:
        TaskError: a constant is out of bounds.
    """

    name: str
    model: Callable[[], Any]
    train_data: Callable[[], Any]
    test_data: Callable[[], Any]
    loss: Callable[[Any, Any], Any] | None = None
    step: Callable[[Any, Any], Any] | None = None
    optimizer: Callable[[Any], Any] | str | None = None
    scheduler: Callable[[Any], Any] | None = None
    clip_norm: float | None = None
    shared: Callable[[str], bool] | None = None
    buffers: str = "statistics"
    metrics: Metrics | None = None
    learner: Callable[[Any, Arrays, Arrays, int, int], Learner] | None = None
    batch_size: int = 16
    eval_batch_size: int | None = None
    learning_rate: float | None = None
    weight_decay: float = 0.0
    classes: Any = None
    preprocessing: Any = None
    reload_every_s: float | None = None
    device: str = "cpu"
    precision: str = "float32"
    is_private: bool = False
    path: Path | None = None

    def __post_init__(self) -> None:
        def require(names: Iterable[str], holds: Callable[[Any], bool], bound: str) -> None:
            for name in names:
                value = getattr(self, name)
                is_unset = value is None and self.__dataclass_fields__[name].default is None
                if not (is_unset or holds(value)):
                    raise TaskError(f"{self.name}: {name} is {brief_repr(value)}, {bound}")

        sizes = "batch_size", "eval_batch_size"
        positive = "learning_rate", "clip_norm", "reload_every_s"
        optimizers = 'expected a function, "sgd" or "adamw"'
        require((*REQUIRED, *_FUNCTIONS), callable, "expected a function")
        require(["optimizer"], lambda v: callable(v) or v in ("sgd", "adamw"), optimizers)
        require(sizes, lambda v: isinstance(v, int) and v >= 1, "must be >= 1")
        require(positive, lambda v: _is_number(v) and v > 0, "must be > 0")
        require(["weight_decay"], lambda v: _is_number(v) and v >= 0, "must be >= 0")
        require(["buffers"], _BUFFERS.__contains__, "must be statistics, local or average")
        require(
            ["classes"], lambda v: not isinstance(v, set), "expected a list: a set has no order"
        )

    @property
    def rate(self) -> float:
        """The `learning_rate`; by default 0.1 for SGD, 0.5 if private, and 0.001 for "adamw"."""
        of_sgd = 0.5 if self.is_private else 0.1
        return self.learning_rate or (1e-3 if self.optimizer == "adamw" else of_sgd)


def with_hyperparameters(task: Task, **given: Any) -> Task:
    """The same task with other settings, such as `learning_rate`; None leaves the task's own.

    Raises:
        TaskError: a value is out of bounds, or the task's optimizer would not look at it.
    """
    changes = {key: value for key, value in given.items() if value is not None}
    if "learning_rate" in changes and callable(task.optimizer):
        raise TaskError(
            f"{task.name}: optimizer() brings its own learning rate, "
            f"{changes['learning_rate']:g} is for plain SGD"
        )
    return replace(task, **changes) if changes else task


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)


# --- built in -----------------------------------------------------------------------------------


def _perceptron(*widths: int) -> Callable[[], Any]:
    """A torch model with ReLU between linear layers of these widths."""

    def model() -> Any:
        from torch import nn

        layers: list[nn.Module] = []
        for inputs, outputs in pairwise(widths):
            layers += [nn.Linear(inputs, outputs), nn.ReLU()]
        return nn.Sequential(*layers[:-1])

    return model


def _built_in(
    name: str,
    data: Callable[[], datasets.DataSet],
    model: Callable[[], Any],
    learning_rate: float | None = None,
) -> Task:
    return Task(
        name=name,
        model=model,
        train_data=lambda: data().train,
        test_data=lambda: data().test,
        learning_rate=learning_rate,
    )


BUILT_IN: dict[str, Task] = {
    task.name: task
    for task in (
        _built_in("digits", datasets.digits, _perceptron(64, 32, 10)),
        _built_in("digits-numpy", datasets.digits, lambda: MLP(64, 32, 10)),
        _built_in("mnist5k", datasets.mnist5k, _perceptron(784, 128, 10)),
        _built_in("digits-linear", datasets.digits, lambda: MLP(64, 10)),
        _built_in("mnist5k-linear", datasets.mnist5k, lambda: MLP(784, 10)),
        _built_in("breast-cancer", datasets.breast_cancer, lambda: MLP(30, 2), 0.02),
    )
}


# --- from a file --------------------------------------------------------------------------------


def find_task(text: str, *, allow_code: bool = False) -> Task:
    """The built-in task of that name, or the task in the Python file at that path.

    Args:
        text: a name or a path.
        allow_code: whether a file may run, with all rights of this process.

    Raises:
        CodeError: it is a file, and `allow_code` is False; nothing of it ran.
        TaskError: there is neither, or the file cannot be used; the text says what to do.
    """
    if text in BUILT_IN:
        return BUILT_IN[text]
    path = task_file(text)
    if path is not None:
        check_code(text, allow_code=allow_code)
        return _load(path)
    path = Path(text)
    if path.suffix == ".py":
        raise TaskError(f"{text}: no such file; 'p2pfl init {text}' writes a template")
    near = difflib.get_close_matches(text, BUILT_IN, n=1)
    hint = f"did you mean '{near[0]}'?" if near else f"built in are {', '.join(BUILT_IN)}"
    raise TaskError(f"no task '{text}': {hint}; or give the path of a Python file")


def task_file(text: str) -> Path | None:
    """The file that `find_task` would run, absolute; None for a built-in task and for no file."""
    path = Path(text).absolute()
    with suppress(RuntimeError):  # a user who has no home directory
        path = Path(text).expanduser().absolute()
    return path if text not in BUILT_IN and os.path.isfile(path) else None


def check_code(text: str, *, allow_code: bool) -> None:
    """Refuse a task that is a file, unless that is allowed.

    Raises:
        CodeError: it is a file, and `allow_code` is False.
    """
    path = task_file(text)
    if path is not None and not allow_code:
        raise CodeError(
            f"{path} is a program that a file names as its task; it was not run, because it could "
            "do anything that you can: look at it first"
        )


def _load(path: Path) -> Task:
    """Import the user's file and build a `Task` from the names that it defines."""
    if (folder := str(path.parent)) not in sys.path:
        sys.path.append(folder)  # the user's file may import its neighbours, as a script can
    # under its own name if that is free, so that spawned DataLoader workers can import it
    is_free = path.stem.isidentifier() and path.stem not in sys.modules
    origin = getattr(is_free and importlib.util.find_spec(path.stem), "origin", None)
    name = path.stem if origin == str(path) else f"p2pfl_task_{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise TaskError(f"{path.name}: is not a Python file; its name must end in .py")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses look their module up there
    try:
        with user_errors("running the file", path):
            spec.loader.exec_module(module)
    except TaskError:
        del sys.modules[name]
        raise
    found = vars(module)
    for required in REQUIRED:
        if required not in found:
            near = difflib.get_close_matches(required, found, n=1)
            hint = f", did you mean '{near[0]}'?" if near else f"; define {required}()"
            raise TaskError(f"{path.name}: has no function '{required}'{hint}")
    known = {field.name for field in fields(Task)} - _NOT_IN_FILES
    given = {key: found[key] for key in known if key in found}
    for name in ("step", "classes", "preprocessing", "metrics"):
        if isinstance(given.get(name), int | ModuleType):  # a counter or an import of that name
            del given[name]
    given.setdefault("classes", lambda: _encoded_classes(found))
    return Task(name=path.name, path=path, **given)


def _encoded_classes(names: Mapping[str, Any]) -> Any:
    """The classes of a file's only `LabelEncoder`, which numbers them differently per device."""
    encoders = [value for value in names.values() if type(value).__name__ == "LabelEncoder"]
    return getattr(encoders[0], "classes_", None) if len(encoders) == 1 else None


# --- the learner --------------------------------------------------------------------------------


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
    if mechanism is not None and shard is not None and task.reload_every_s:
        raise TaskError(
            f"{task.name}: with privacy, reload_every_s cannot be combined with a shard"
        )
    parts = prepare(replace(task, is_private=mechanism is not None), swarm, threads)
    train = shard_of(parts.train, shard)
    learner = parts.learner(train, seed, parts.model, mechanism)
    if task.reload_every_s is None:
        return learner
    return cast(Learner, _Reloading(learner, parts, shard, train))


@dataclass(frozen=True, slots=True)
class Prepared:
    """A task's loaded and validated model and data, from which learners are built.

    Attributes:
        task: what to learn.
        swarm_seed: of the initial weights, equal at all nodes of a swarm.
        model: what `model()` gave.
        train, test: all samples.
        schema: the names of their classes and columns.
        facts: what must be equal on all nodes besides the weights' shapes; see `Layout`.
    """

    task: Task
    swarm_seed: int
    model: Any
    train: Data
    test: Data
    schema: Schema
    facts: Mapping[str, str]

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
        with user_errors("model()", task.path):
            model = _model(task, self.swarm_seed) if model is None else model
            if mechanism is not None:
                self._check_private(model)
            if task.learner is not None:
                return self._custom_learner(task.learner, train, seed, model)
            if is_module(model):
                from p2pfl.learning.pytorch.learner import TorchLearner

                learner = TorchLearner(self, train, seed, model, mechanism)
            elif _is_estimator(model):
                from p2pfl.learning.sklearn_learner import SklearnLearner

                learner = SklearnLearner(self, train, seed, model)
            else:
                learner = NumpyLearner(self, train, seed, mechanism)
        return learner if task.path is None else cast(Learner, UserLearner(learner, task.path))

    def _check_private(self, model: Any) -> None:
        task = self.task
        if task.learner is not None or _is_estimator(model):
            why = f"{describe(model)} gives no gradients of single records; use torch or numpy"
        elif task.buffers == "average":
            why = 'buffers = "average" would send values without noise'
        elif task.precision == "float16":
            why = "float16 cannot scale single records' losses; use bfloat16"
        elif self.schema.classes and (task.classes is None or isfunction(task.classes)):
            why = "class names that come from the records reveal them; list them: classes = [...]"
        else:
            return
        raise TaskError(f"{task.name} cannot be trained with privacy: {why}")

    def _custom_learner(
        self, make: Callable[..., Learner], train: Data, seed: int, model: Any
    ) -> Learner:
        task, data = self.task, (as_arrays(part, "learner()") for part in (train, self.test))
        with user_errors("learner()", task.path):
            inner = make(model, *data, self.swarm_seed, seed)
        for name in ["layout", "initial", "step", "evaluate"] + ["use"] * bool(task.reload_every_s):
            if not hasattr(inner, name):
                raise TaskError(f"{task.name}: learner() gives {describe(inner)} without '{name}'")
        learner = cast(Learner, UserLearner(inner, task.path))
        learner.layout = Layout(inner.layout.entries, {**self.facts, **inner.layout.facts})
        learner.samples = count(train)
        return learner


class _Reloading(Wrapper):
    """A learner whose `train_data()` is called again while it trains."""

    def __init__(self, inner: Learner, parts: Prepared, shard: Shard | None, train: Data) -> None:
        super().__init__(inner)
        self.reload_every_s, self.samples = parts.task.reload_every_s, count(train)
        self._task, self._schema, self._shard = parts.task, parts.schema, shard
        self._known = Counter(fingerprints(train).tolist())

    def reload(self) -> str:
        train = shard_of(read_data(self._task, "train_data", self._schema)[0], self._shard)
        known = Counter(fingerprints(train).tolist())
        new, dropped = (known - self._known).total(), (self._known - known).total()
        with user_errors("train_data()", self._task.path):
            self._inner.use(train)
        self._known, self.samples = known, count(train)
        if not (new or dropped):
            return ""
        return f"{self.samples:,} training samples: {new:,} new, {dropped:,} forgotten"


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
    train, schema = read_data(task, "train_data")
    test, _ = read_data(task, "test_data", schema)
    if test_rows is not None and count(test) > test_rows:
        test = subset(test, np.random.default_rng(0).choice(count(test), test_rows, replace=False))
    start = swarm_seed(swarm)
    with user_errors("model()", task.path):
        model = _model(task, start)
    if task.learner is None and not is_module(model):
        _check_without_torch(task, model)
    if is_module(model) and threads is not None:
        sys.modules["torch"].set_num_threads(threads)
    with user_errors("preprocessing()", task.path):
        facts = schema.facts(_value(task.preprocessing))
    return Prepared(task, start, model, train, test, schema, facts)


def _check_without_torch(task: Task, model: Any) -> None:
    if isinstance(model, type) or not (isinstance(model, NumpyModel) or _is_estimator(model)):
        raise TaskError(
            f"{task.name}: model() gives {describe(model)}, expected a torch.nn.Module, a "
            "scikit-learn estimator or a numpy model such as p2pfl.learning.numpy_learner.MLP"
        )
    unused = [name for name in _FOR_TORCH if getattr(task, name) is not None]
    unused += [f"--device {task.device}"] * (task.device not in ("auto", "cpu"))
    unused += [f"--precision {task.precision}"] * (task.precision != "float32")
    if unused:
        raise TaskError(f"{task.name}: {unused[0]} is for torch, not for {describe(model)}")
    if _is_estimator(model) and (task.learning_rate or task.weight_decay):
        raise TaskError(
            f"{task.name}: {describe(model)} does not use learning_rate and weight_decay; give "
            "them to it in model()"
        )


def read_data(task: Task, name: str, schema: Schema | None = None) -> tuple[Data, Schema]:
    """Call `train_data` or `test_data`, and validate the result against an earlier `schema`.

    Raises:
        TaskError: the function raised, or what it gives cannot be used.
    """
    function, where = getattr(task, name), f"{task.name}: {name}()"
    with user_errors(f"{name}()", task.path):
        given = function()
        found = Schema.of(given, _value(task.classes))
        if schema is not None:
            schema.check(found, given, where)
        return as_data(given, function, schema or found, where), schema or found


def _value(setting: Any) -> Any:
    return setting() if isfunction(setting) else setting


def _model(task: Task, start: int) -> Any:
    """Call `model()`, with torch's generator seeded by the swarm's seed."""
    if "torch" not in sys.modules:
        model = task.model()
        if "torch" not in sys.modules:
            return model
    # torch may have come in with the call itself: drawn again, now from the seed
    from p2pfl.learning.pytorch.device import seeded

    with seeded(start):
        return task.model()


def is_module(model: object) -> bool:
    """Whether this is a torch module; does not import torch."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(model, torch.nn.Module)


def _is_estimator(model: object) -> bool:
    return type(model).__module__.startswith("sklearn.")
