"""Tasks: a model and its data as plain functions, built in or from the user's Python file.

    model()        a torch.nn.Module, or a numpy model (MLP, or alike)
    train_data()   (x, y), samples along the first dimension
    test_data()    (x, y)
    loss(outputs, targets)      optional, torch: a scalar tensor
    optimizer(parameters)       optional, torch: a torch.optim.Optimizer
    metrics(outputs, targets)   optional: numpy arrays -> dict of numbers
    learner(model, train, test, swarm_seed, seed)   optional: a `Learner` for another framework

and, if the defaults do not suit, the constants `batch_size`, `learning_rate`, `weight_decay` and
`buffers`. What `model()` returns decides which learner runs it.

torch and data packages are imported only by tasks that use them. A Python file runs only if the
caller allows it, because its path may come from a file that somebody else wrote.
"""

from __future__ import annotations

import difflib
import importlib.util
import math
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.errors import CodeError, TaskError
from p2pfl.learning import datasets
from p2pfl.learning.batches import swarm_seed
from p2pfl.learning.numpy_learner import MLP, NumpyLearner, NumpyModel
from p2pfl.learning.partition import Shard, shards, shifted
from p2pfl.learning.user_code import UserLearner, user_errors
from p2pfl.learning.validation import Arrays, Metrics, checked_data
from p2pfl.ports import Learner

REQUIRED = ("model", "train_data", "test_data")
OPTIONAL = ("loss", "optimizer", "metrics", "learner")


@dataclass(frozen=True, kw_only=True, slots=True)
class Task:
    """A model, its data and its training settings.

    Attributes:
        name: of a built-in task, or of the user's file.
        model, train_data, test_data, loss, optimizer, metrics: the functions above. The learner
            binds the model's parameters to its flat buffer before it calls `optimizer`.
        learner: makes what trains a model that is neither of torch nor of numpy, from (x, y) of
            both data sets, the seed of all nodes and that of this one.
        batch_size: samples per local step, >= 1.
        learning_rate: eta of plain SGD, > 0; an `optimizer` brings its own.
        weight_decay: of plain SGD, >= 0.
        buffers: "local" or "average": whether a torch module's floating buffers (BatchNorm
            statistics) travel with its weights.
        path: the user's file, None for a built-in task.

    Raises:
        TaskError: a constant is out of bounds.
    """

    name: str
    model: Callable[[], Any]
    train_data: Callable[[], Any]
    test_data: Callable[[], Any]
    loss: Callable[[Any, Any], Any] | None = None
    optimizer: Callable[[Any], Any] | None = None
    metrics: Metrics | None = None
    learner: Callable[[Any, Arrays, Arrays, int, int], Learner] | None = None
    batch_size: int = 16
    learning_rate: float = 0.1
    weight_decay: float = 0.0
    buffers: str = "local"
    path: Path | None = None

    def __post_init__(self) -> None:
        for name in (*REQUIRED, *OPTIONAL):
            value = getattr(self, name)
            if not callable(value) and (value is not None or name in REQUIRED):
                raise TaskError(f"{self.name}: {name} is {value!r}, expected a function")
        if not isinstance(self.batch_size, int) or self.batch_size < 1:
            raise TaskError(f"{self.name}: batch_size is {self.batch_size!r}, must be >= 1")
        if not (_is_number(self.learning_rate) and self.learning_rate > 0):
            raise TaskError(f"{self.name}: learning_rate is {self.learning_rate!r}, must be > 0")
        if not (_is_number(self.weight_decay) and self.weight_decay >= 0):
            raise TaskError(f"{self.name}: weight_decay is {self.weight_decay!r}, must be >= 0")
        if self.buffers not in ("local", "average"):
            raise TaskError(f"{self.name}: buffers is {self.buffers!r}, must be local or average")


def with_hyperparameters(
    task: Task, *, learning_rate: float | None = None, batch_size: int | None = None
) -> Task:
    """The same task with another learning rate or batch size; None leaves the task's own.

    Raises:
        TaskError: a value is out of bounds, or the task's optimizer would not look at it.
    """
    if learning_rate is not None and task.optimizer is not None:
        raise TaskError(
            f"{task.name}: optimizer() brings its own learning rate, {learning_rate:g} is for "
            "plain SGD"
        )
    given = {"learning_rate": learning_rate, "batch_size": batch_size}
    changes: dict[str, Any] = {key: value for key, value in given.items() if value is not None}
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
    learning_rate: float = 0.1,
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
    return path if text not in BUILT_IN and os.path.isfile(path) else None  # noqa: PTH113 (no error)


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
    name = f"p2pfl_task_{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise TaskError(f"{path.name}: is not a Python file; its name must end in .py")
    module = importlib.util.module_from_spec(spec)
    if (folder := str(path.parent)) not in sys.path:
        sys.path.append(folder)  # the user's file may import its neighbours, as a script can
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
    known = {field.name for field in fields(Task)} - {"name", "path"}
    return Task(name=path.name, path=path, **{key: found[key] for key in known if key in found})


# --- the learner --------------------------------------------------------------------------------


def build_learner(
    task: Task, *, swarm: str, seed: int, shard: Shard | None = None, threads: int | None = 1
) -> Learner:
    """Build a task's learner, after checking model and data on a few samples.

    Args:
        task: what to learn.
        swarm: name of the swarm; its hash seeds the initial weights, so all nodes start equal.
        seed: of this node's batch order, >= 0.
        shard: the part of the training data that is this node's; all of it if None.
        threads: of torch, for the whole process; None leaves torch's own choice.

    Raises:
        TaskError: the user's code raised, or what it gives cannot be used; one sentence.
    """
    parts = prepare(task, swarm, threads)
    x, y = parts.train
    if shard is not None:
        mine = shards(y, shard.count, shard.partition, shard.seed)[shard.index]
        x, y = x[mine], y[mine]
        if shard.partition.rule == "shift":
            x = shifted(x, shard)
    return parts.learner((x, y), seed, parts.model)


@dataclass(frozen=True, slots=True)
class Prepared:
    """A task's loaded and validated model and data, from which learners are built.

    Attributes:
        task: what to learn.
        swarm_seed: of the initial weights, equal at all nodes of a swarm.
        model: what `model()` gave: a numpy model, a torch module, or what `learner()` trains.
        train, test: (x, y), all samples.
    """

    task: Task
    swarm_seed: int
    model: Any
    train: Arrays
    test: Arrays

    @property
    def is_numpy(self) -> bool:
        """Whether the model is a numpy model; otherwise it is a torch module."""
        return not _is_module(self.model)

    def learner(self, train: Arrays, seed: int, model: Any = None) -> Learner:
        """Build a learner for these training data, and try it on a few samples.

        Args:
            train: (x, y), a node's samples.
            seed: of its batch order, >= 0.
            model: what it takes over and changes; a new one if None.

        Raises:
            TaskError: the user's code raised, or what it gives cannot be used; one sentence.
        """
        task = self.task
        learner: Learner
        if task.learner is not None:
            with user_errors("learner()", task.path):
                model = _model(task, self.swarm_seed) if model is None else model
                learner = task.learner(model, train, self.test, self.swarm_seed, seed)
            for name in ("layout", "initial", "step", "evaluate"):
                if not hasattr(learner, name):
                    told = _describe(learner)
                    raise TaskError(f"{task.name}: learner() gives {told} without '{name}'")
        elif self.is_numpy:
            with user_errors("model()", task.path):
                learner = NumpyLearner(self, train, seed)
        else:
            from p2pfl.learning.torch_learner import TorchLearner

            with user_errors("model() or optimizer()", task.path):
                learner = TorchLearner(self, train, seed, model)
            x = train[0]
            with user_errors(f"model and loss on x of shape {x.shape} {x.dtype}", task.path):
                learner.dry_run()
        return learner if task.path is None else UserLearner(learner, task.path)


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
    train, test = (_data(task, name) for name in ("train_data", "test_data"))
    if test_rows is not None and len(test[1]) > test_rows:
        few = np.random.default_rng(0).choice(len(test[1]), test_rows, replace=False)
        test = test[0][few], test[1][few]
    start = swarm_seed(swarm)
    with user_errors("model()", task.path):
        model = _model(task, start)
    if task.learner is None and not _is_module(model):
        if not isinstance(model, NumpyModel) or isinstance(model, type):
            raise TaskError(
                f"{task.name}: model() gives {_describe(model)}, expected a torch.nn.Module or "
                "a numpy model such as p2pfl.learning.numpy_learner.MLP"
            )
        for name in ("loss", "optimizer"):
            if getattr(task, name) is not None:
                raise TaskError(f"{task.name}: {name}() is for torch, a numpy model brings its own")
    if _is_module(model) and threads is not None:
        sys.modules["torch"].set_num_threads(threads)
    return Prepared(task, start, model, train, test)


def _data(task: Task, name: str) -> Arrays:
    with user_errors(f"{name}()", task.path):
        given = getattr(task, name)()
    where = f"{task.name}: {name}()"
    if not isinstance(given, tuple | list) or len(given) != 2:
        raise TaskError(f"{where} gives {_describe(given)}, expected (x, y)")
    return checked_data(given[0], given[1], where)


def _model(task: Task, start: int) -> Any:
    """Call `model()`, with torch's generator seeded by the swarm's seed."""
    if "torch" not in sys.modules:
        model = task.model()
        if "torch" not in sys.modules:
            return model
    # torch may have come in with the call itself: drawn again, now from the seed
    from p2pfl.learning.torch_learner import seeded_model

    return seeded_model(task.model, start)


def _is_module(model: object) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(model, torch.nn.Module)


def _describe(value: object) -> str:
    if isinstance(value, type):
        return f"the class {value.__name__} itself"
    return type(value).__name__ + (f" of {len(value)}" if isinstance(value, tuple | list) else "")
