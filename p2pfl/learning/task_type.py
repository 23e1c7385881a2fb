"""The `Task` type: a model, its data and its training settings."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.core.wire.fields import brief_repr
from p2pfl.errors import TaskError
from p2pfl.learning.seeding import Generators, Untouched
from p2pfl.learning.validation import Arrays, Metrics
from p2pfl.ports import Learner

if TYPE_CHECKING:
    from p2pfl.learning.data.scaling import Scaling

REQUIRED = ("model", "train_data", "test_data")
_FUNCTIONS = ("loss", "step", "scheduler", "shared", "metrics", "learner")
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
        scheduler: (optimizer) -> a schedule, which advances with every local step. With `epochs` it
            follows the swarm's progress, and a second argument gets this node's planned steps.
        epochs: the run ends when the swarm has gone through its data so often, >= 1.
        clip_norm: largest l2 norm of the gradient, > 0.
        shared: (name) -> whether that parameter or buffer travels.
        buffers: which travel: "statistics" of norm layers, all ("average") or none ("local").
        metrics: (outputs, targets) as numpy arrays -> a dict of numbers.
        monitor: the name of the figure that decides in place of the loss, and "max" or "min".
        learner: makes what trains a model of another framework, from the model, (x, y) of both
            data sets, the seed of all nodes and that of this one.
        batch_size, eval_batch_size: samples per local step and per batch of an evaluation, >= 1.
        learning_rate: > 0; see `rate`. An `optimizer` function brings its own.
        weight_decay: >= 0; likewise.
        classes: their names in the order of their numbers, or a function that returns them.
        preprocessing: a text or other plain values that describe it, or such a function.
        columns: with privacy, the names of a table's columns that are used, and are public.
        record_ids: with privacy, () or (what `train_data` gave) -> an id for each record, which
            stays with it; a record with a new id gets a budget of its own.
        owners: () -> the owner of each training sample, for the partition `owners`.
        test_owners: () -> the same for the test data, so that a shard is compared on its own.
        swarm_scaling: x is standardised by each column's mean and deviation over all sites.
        scaling_in_use: those figures; set by the node, not in the file.
        reload_every_s: pause after which `train_data` is called again, > 0.
        device, precision: where and how a torch model trains; chosen per node, not in the file.
        is_private: it is trained with differential privacy; likewise.
        is_precision_given: float32 then applies to a frozen base of half precision too; likewise.
        is_embedded: a program runs the node, and may ask it for a reload or a model; likewise.
        may_be_empty: its node can wait for the first samples; likewise.
        path: the user's file, None for a built-in task.
        digest: `source_digest` of that file as it was loaded, or of a built-in task's name.
        generators: the global ones as that file has left them; its functions draw from copies.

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
    scheduler: Callable[..., Any] | None = None
    epochs: int | None = None
    clip_norm: float | None = None
    shared: Callable[[str], bool] | None = None
    buffers: str = "statistics"
    metrics: Metrics | None = None
    monitor: tuple[str, str] | None = None
    learner: Callable[[Any, Arrays, Arrays, int, int], Learner] | None = None
    batch_size: int = 16
    eval_batch_size: int | None = None
    learning_rate: float | None = None
    weight_decay: float = 0.0
    classes: Any = None
    preprocessing: Any = None
    columns: Any = None
    record_ids: Any = None
    owners: Any = None
    test_owners: Any = None
    swarm_scaling: bool = False
    scaling_in_use: Scaling | None = None
    reload_every_s: float | None = None
    device: str = "cpu"
    precision: str = "float32"
    is_private: bool = False
    is_precision_given: bool = False
    is_embedded: bool = False
    may_be_empty: bool = False
    path: Path | None = None
    digest: str = ""
    generators: Generators = field(default_factory=Untouched, compare=False)

    def __post_init__(self) -> None:
        def require(names: Iterable[str], holds: Callable[[Any], bool], bound: str) -> None:
            for name in names:
                value = getattr(self, name)
                is_unset = value is None and self.__dataclass_fields__[name].default is None
                if not (is_unset or holds(value)):
                    raise TaskError(f"{self.name}: {name} is {brief_repr(value)}, {bound}")

        sizes = "batch_size", "eval_batch_size", "epochs"
        positive = "learning_rate", "clip_norm", "reload_every_s"
        optimizers = 'expected a function, "sgd" or "adamw"'
        require((*REQUIRED, *_FUNCTIONS), callable, "expected a function")
        require(["optimizer"], lambda v: callable(v) or v in ("sgd", "adamw"), optimizers)
        require(sizes, lambda v: isinstance(v, int) and v >= 1, "must be >= 1")
        require(positive, lambda v: _is_number(v) and v > 0, "must be > 0")
        require(["weight_decay"], lambda v: _is_number(v) and v >= 0, "must be >= 0")
        require(["monitor"], _is_monitor, 'expected a name and "max" or "min": "recall", "max"')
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
            f"{task.name}: optimizer() brings its own learning rate, so "
            f"{changes['learning_rate']:g} would be ignored; set the rate in that function, and "
            "leave out --learning-rate or the key learning_rate"
        )
    return replace(task, **changes) if changes else task


def source_digest(source: bytes) -> str:
    """The first 12 digits that `sha256sum` prints for a file, once its line ends are Unix's."""
    return hashlib.sha256(source.replace(b"\r\n", b"\n")).hexdigest()[:12]


def _is_monitor(value: Any) -> bool:
    is_pair = isinstance(value, tuple | list) and len(value) == 2
    return is_pair and isinstance(value[0], str) and value[1] in ("max", "min")


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)
