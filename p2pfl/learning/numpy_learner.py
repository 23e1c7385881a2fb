"""Models in plain numpy, and the learner that trains them by minibatch SGD.

A model is a frozen description with pure functions: its weights are named views into a flat vector
that the learner owns, and the gradient is written into such views. Never imports torch: a node that
uses this file stays small.

Initial weights: He, Zhang, Ren, Sun, ICCV 2015, arXiv:1502.01852.
"""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.cycle.cues import Cues, cues_for, heeding
from p2pfl.core.parameters import Entry, Layout, Vector, chunks
from p2pfl.core.parameters.settings import Setting, Settings
from p2pfl.errors import TaskError
from p2pfl.learning.data.batches import Batches
from p2pfl.learning.data.data import Data, as_arrays, is_empty
from p2pfl.learning.metrics import Scores
from p2pfl.learning.outputs import (
    VALUES_MAX,
    Shape,
    check_outputs,
    generated,
    generated_weights,
    outputs_setting,
    saved_settings,
    settings_entry,
    with_generic_sizes,
)
from p2pfl.learning.validation import Arrays, checked_update, labelled
from p2pfl.ports import (
    PROGRESS,
    Evaluation,
    Learner,
    Predictor,
    State,
    Teacher,
    Update,
    pack_json,
    unpack_json,
)

if TYPE_CHECKING:
    from p2pfl.learning.loaded_task import LoadedTask
    from p2pfl.learning.private.private import Mechanism, Sum
    from p2pfl.learning.task_type import Task

Floats = NDArray[np.float32]
type Classes = NDArray[np.int64]
type Views = Mapping[str, Floats]
"""The model's arrays by name: views into a flat vector."""

EVALUATION_ROWS = 4096
"""Test samples looked at together; bounds the memory of an evaluation."""


@runtime_checkable
class NumpyModel(Protocol):
    """The interface of a numpy classifier that `NumpyLearner` can train."""

    @property
    def layout(self) -> Layout:
        """Names and shapes of the weights."""
        ...

    def initial(self, rng: np.random.Generator) -> Vector:
        """Weights to start from: (d,) float32."""
        ...

    def outputs(self, weights: Views, x: Floats) -> Floats:
        """Scores: x (n, ...) -> (n, classes); the largest is the answer."""
        ...

    def gradient(self, weights: Views, x: Floats, y: Classes, out: Views) -> float:
        """Write the gradient of the mean loss over x, y into all of `out`, and return that loss."""
        ...


@dataclass(frozen=True, slots=True, init=False)
class MLP:
    """Linear layers with relu between them, cross entropy: relu(x W1 + b1) W2 + b2, and so on.

    All arrays of its methods may have further dimensions in front, for many models at once.

    Attributes:
        widths: features per sample, units of each hidden layer if there are any, classes.
    """

    widths: tuple[int, ...]

    def __init__(self, *widths: int) -> None:
        object.__setattr__(self, "widths", widths)

    @property
    def layout(self) -> Layout:
        """`weight1` (features, units), `bias1` (units,), and the same of further layers."""
        entries = []
        for at, (inputs, outputs) in enumerate(pairwise(self.widths), 1):
            entries += [
                Entry(self._name("weight", at), (inputs, outputs)),
                Entry(self._name("bias", at), (outputs,)),
            ]
        return Layout(tuple(entries))

    def initial(self, rng: np.random.Generator) -> Vector:
        """He weights, drawn from N(0, 2 / inputs), and no biases: (d,) float32."""
        vector = np.zeros(self.layout.size, np.float32)
        for view in self.layout.views(vector).values():
            if view.ndim == 2:
                rng.standard_normal(dtype=np.float32, out=view)
                view *= np.float32(math.sqrt(2 / len(view)))
        return vector

    def outputs(self, weights: Views, x: Floats) -> Floats:
        """Scores: x (n, features) -> (n, classes)."""
        return self.activations(weights, x)[-1]

    def gradient(self, weights: Views, x: Floats, y: Classes, out: Views) -> Any:
        """Write the gradient of the mean cross entropy into `out`, and return that loss."""
        *values, error = self.activations(weights, x)
        loss = cross_entropy(error, y)
        self.backpropagate(weights, values, error, out)
        return loss

    def backpropagate(
        self, weights: Views, values: list[Floats], error: Floats, out: Views
    ) -> None:
        """Write the gradient of any loss into `out`; the derivative of relu at 0 is taken as 0.

        Args:
            values: `activations` without the scores.
            error: the gradient of the loss by the scores.
        """
        for at in range(len(values), 0, -1):
            below = values[at - 1]
            np.matmul(below.swapaxes(-1, -2), error, out=out[self._name("weight", at)])
            np.add.reduce(error, axis=-2, out=out[self._name("bias", at)])
            if at > 1:
                error = error @ weights[self._name("weight", at)].swapaxes(-1, -2)
                error *= below > 0

    def clipped_sum(self, weights: Views, x: Floats, y: Classes, clip: float) -> Sum:
        """The (d,) sum of the samples' gradients, each clipped to this norm.

        A layer's gradient is the outer product of its input and its error, so its norm is the
        product of theirs (Goodfellow, arXiv:1510.01799). Each sample is multiplied by itself:
        hostile weights could amplify rounding that depends on its neighbours in a batch.
        """
        from p2pfl.learning.private.private import clip_factors

        *values, error = self.activations(weights, x[:, None])
        cross_entropy(error, y[:, None])
        layers: list[tuple[Sum, Sum]] = []
        for at in range(len(values), 0, -1):
            layers.insert(0, (values[at - 1][:, 0].astype(float), error[:, 0].astype(float)))
            if at > 1:
                error = (error @ weights[self._name("weight", at)].T) * (values[at - 1] > 0)
        squares = sum((1 + (below**2).sum(1)) * (above**2).sum(1) for below, above in layers)
        factors, parts = clip_factors(np.sqrt(np.asarray(squares)), clip), []
        for below, above in layers:
            below[factors == 0] = above[factors == 0] = 0
            above *= factors[:, None]
            parts += [(below.T @ above).ravel(), above.sum(0)]
        return np.concatenate(parts)

    def _name(self, kind: str, layer: int) -> str:
        """The name of a parameter; a model with a single layer has plain `weight` and `bias`."""
        return kind if len(self.widths) == 2 else f"{kind}{layer}"

    def activations(self, weights: Views, x: Floats) -> list[Floats]:
        """The samples, the values of each hidden layer, and the scores."""
        values = [x]
        for at in range(1, len(self.widths)):
            if at > 1:
                np.maximum(values[-1], 0, out=values[-1])
            values.append(values[-1] @ weights[self._name("weight", at)])
            values[-1] += weights[self._name("bias", at)][..., None, :]
        return values


def SoftmaxRegression(inputs: int, classes: int) -> MLP:  # noqa: N802 (a model, as MLP)
    """A linear classifier, an MLP without hidden layer. Convex, so it suits a first try."""
    return MLP(inputs, classes)


def cross_entropy(scores: Floats, y: Classes) -> Any:
    """Mean of log sum_c exp(s_c) - s_y; `scores` (n, classes) becomes (softmax - onehot) / n.

    The loss is never taken from the softmax itself, which underflows to log 0 for finite scores.
    """
    n, rows = y.shape[-1], np.arange(y.size)
    flat, labels = scores.reshape(-1, scores.shape[-1]), y.ravel()
    flat -= np.maximum.reduce(flat, axis=1, keepdims=True)
    right = flat[rows, labels]
    np.exp(flat, out=flat)
    total = np.add.reduce(flat, axis=1)
    losses = np.log(total) - right
    total *= n
    flat /= total[:, None]
    flat[rows, labels] -= np.float32(1 / n)
    return np.add.reduce(losses.reshape(y.shape), axis=-1) / n


def loss_of_rows(scores: Floats, y: Classes, rows: slice) -> float:
    """Return the mean cross entropy of some rows, and change nothing."""
    return float(cross_entropy(scores[rows].copy(), y[rows]))


def distil(error: Floats, y: Classes, scores: Floats, classes: NDArray[np.bool_]) -> None:
    """Turn the gradient of `cross_entropy` into that for a `Teacher` with these scores."""
    odds = np.exp(scores - scores.max(axis=1, keepdims=True))
    odds *= classes / odds.sum(axis=1, keepdims=True)
    odds[np.arange(len(y)), y] = 0
    of_row = odds.sum(axis=1)
    of_label = np.bincount(y, of_row)[y] / np.bincount(y)[y]
    excess = np.maximum(of_row / Teacher.ROW_SHARE, of_label / Teacher.LABEL_SHARE)
    odds /= len(y) * np.maximum(excess, 1)[:, None]
    error -= odds
    error[np.arange(len(y)), y] += odds.sum(axis=1)


def _taught_gradient(
    model: MLP, teacher: Teacher, earlier: Views, weights: Views, x: Floats, y: Classes, out: Views
) -> Any:
    *values, error = model.activations(weights, x)
    loss = cross_entropy(error, y)
    distil(error, y, model.outputs(earlier, x), teacher.classes)
    model.backpropagate(weights, values, error, out)
    return loss


def sgd_steps(
    model: NumpyModel,
    task: Task,
    train: Arrays,
    rows: NDArray[np.int64],
    weights: Floats,
    momentum: Floats | None,
    teacher: Teacher | None = None,
    goes_on: Callable[[], bool] | None = None,
) -> Floats:
    """Local steps of SGD in place: z -= learning_rate * (grad(z) + weight_decay * z + momentum).

    Args:
        model: the classifier.
        task: has the learning rate and the weight decay.
        train: (x, y), all samples.
        rows: (K, b) samples of each step; of n models at once (K, n, b).
        weights: (d,), changed; of n models (n, d).
        momentum: of the same shape, or None.
        teacher: of a single `MLP`.
        goes_on: is called between two steps, and may change the weights; False ends the steps.

    Returns:
        The losses before the steps taken, (K,) or (K, n). Where none is finite any more, it ends.
    """
    gradient = np.empty_like(weights)
    views, gradient_views = (model.layout.views(flat) for flat in (weights, gradient))
    rate, decay = np.float32(task.rate), np.float32(task.weight_decay)
    losses = np.full(rows.shape[:-1], np.nan, np.float32)
    gradient_of = model.gradient
    if teacher is not None and isinstance(model, MLP):
        gradient_of = partial(_taught_gradient, model, teacher, model.layout.views(teacher.weights))
    with np.errstate(all="ignore"):
        for k, at in enumerate(rows):
            if k and goes_on is not None and not goes_on():
                return losses[:k]
            losses[k] = gradient_of(views, train[0][at], train[1][at], gradient_views)
            if not np.isfinite(losses[k]).any():
                break
            if decay:
                gradient += decay * weights
            if momentum is not None:
                gradient += momentum
            gradient *= rate
            weights -= gradient
    return losses


class NumpyLearner(Learner):
    """Minibatch SGD for a `NumpyModel`.

    Args:
        parts: the task, its model and its test data.
        train: (x, y), this node's samples: x (n, ...) numbers, y (n,) classes.
        seed: of their order.
        mechanism: makes the steps differentially private.

    Raises:
        TaskError: the data do not fit the model.
    """

    is_plain_sgd = True
    _teacher: Teacher | None = None

    def __init__(
        self, parts: LoadedTask, train: Data, seed: int, mechanism: Mechanism | None = None
    ) -> None:
        self._mechanism, self.budget = mechanism, mechanism.budget if mechanism else None
        self._task, self._model, self._swarm_seed = parts.task, parts.model, parts.swarm_seed
        self.layout = Layout(self._model.layout.entries, parts.facts)
        self._rng = np.random.default_rng(seed)
        self.base_rate = self._task.rate
        self._output_shapes: dict[Shape, Shape] = {}
        if mechanism is None:  # a private cycle is one step
            self.cues = Cues(self.layout.size, time.thread_time)
        if parts.task.is_embedded:
            self.predictor = partial(_predictor, self._model)
        if is_empty(train):
            self._batches = Batches(1, 1, self._rng)
        else:
            self.use(train)
        if is_empty(parts.test):
            self.evaluation_steps = None
            return
        self.use_test(parts.test)
        if parts.compares_outputs and self.layout.size <= VALUES_MAX:
            found = with_generic_sizes([self._test[0].shape], self._generated_outputs)
            self.settings = Settings((found,) if found else ())

    def use(self, train: Data) -> None:
        """Train on these data from now on.

        Raises:
            TaskError: they do not fit the model; nothing was changed.
        """
        checked = self._check_data(train, "train_data()")
        if self._mechanism is not None:
            self._mechanism.use(checked)
        self._train = checked
        self.samples = len(self._train[1])
        self._batches = Batches(self.samples, self._task.batch_size, self._rng)
        if _trains_as_mlp(self._model):  # any other model has a loss of its own
            self.class_rows = np.bincount(checked[1], minlength=self._model.widths[-1])

    def keep_classes(self, teacher: Teacher | None) -> None:
        """Follow this teacher from the next step on."""
        self._teacher = teacher

    def scale_rate(self, factor: float) -> None:
        """Take further steps at so many times the task's rate."""
        if (rate := factor * self.base_rate) != self._task.rate:
            self._task = replace(self._task, learning_rate=rate)

    def use_test(self, test: Data) -> None:
        """Evaluate on these data from now on; raises as `use`."""
        self._test = self._check_data(test, "test_data()")
        self.evaluation_steps = 0.0

    def initial(self) -> Vector:
        """The weights all nodes of the swarm start from: (d,) float32, new.

        Raises:
            TaskError: the model gives something else.
        """
        vector: Vector = self._model.initial(np.random.default_rng(self._swarm_seed))
        if vector.shape != (self.layout.size,) or vector.dtype != np.float32:
            raise TaskError(
                f"initial() of {type(self._model).__name__} gives shape {vector.shape} "
                f"{vector.dtype}, expected ({self.layout.size},) float32"
            )
        return vector

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Take local steps from `weights` and return the delta, as `Learner.step` says.

        Raises:
            LearnerError: loss or weights became non-finite; the next step starts afresh.
        """
        if self._mechanism is not None:
            return self._private_steps(self._mechanism, weights, steps)
        z, rows = weights.copy(), self._batches.next(steps)
        goes_on = heeding(cues_for(self.cues, weights), z)
        losses = sgd_steps(
            self._model, self._task, self._train, rows, z, momentum, self._teacher, goes_on
        )
        return checked_update(z - weights, losses, self._task.rate)

    def evaluate(self, weights: Vector) -> Evaluation:
        """Measure `weights`, (d,) float32, on the test data; a bad model has a non-finite loss."""
        (x, y), views, scores = self._test, self.layout.views(weights), Scores(self._task)
        with np.errstate(all="ignore"):
            for at in chunks(len(y), self._task.eval_batch_size or EVALUATION_ROWS):
                outputs = self._model.outputs(views, x[at])
                loss_of = partial(loss_of_rows, outputs, y[at])
                scores.add(loss_of(slice(None)), len(outputs), outputs, y[at], loss_of=loss_of)
        return scores.result()

    def state(self) -> State:
        """The position in the data, and the settings."""
        progress = {"order": self._batches.position()}
        return {PROGRESS: pack_json(progress), **settings_entry(self.settings)}

    def restore(self, state: State) -> None:
        """Continue from a saved `state`."""
        check_outputs(self.settings, saved_settings(state))
        if PROGRESS in state:
            self._batches.seek(unpack_json(state[PROGRESS])["order"])

    def _generated_outputs(self, shapes: Sequence[Shape], jitter: float) -> Setting:
        """Run a copy of the model without its own arrays, which may hold a site's statistics."""
        copies: dict[int, Any] = {}
        model = copy.deepcopy(self._model, copies)
        arrays = [one for one in copies.values() if isinstance(one, np.ndarray)]
        for array in arrays:
            array[...] = 0.5  # 0 in integers
        weights = self.layout.views(generated_weights(self.layout, jitter))
        outputs = model.outputs(weights, 2 * generated("x", shapes[0], jitter))
        return outputs_setting(f"{shapes[0]}; {len(arrays)} constants", outputs)

    def _private_steps(self, mechanism: Mechanism, weights: Vector, steps: int) -> Update:
        z, task = weights.copy(), self._task
        with np.errstate(all="ignore"):
            for _ in range(steps):
                gradient = mechanism.gradient(partial(self._clipped_sum, self.layout.views(z)))
                z -= task.rate * (gradient + task.weight_decay * z)
        return checked_update(z - weights, np.zeros(steps), task.rate)

    def _clipped_sum(self, weights: Views, rows: NDArray[np.intp], clip: float) -> Sum:
        (x, y), total = self._train, np.zeros(self.layout.size)
        if type(self._model) is MLP:
            for at in chunks(len(rows), 512):
                total += self._model.clipped_sum(weights, x[rows[at]], y[rows[at]], clip)
            return total
        gradient = np.empty(self.layout.size, np.float32)

        def gradient_of(row: int) -> Floats:
            self._model.gradient(weights, x[[row]], y[[row]], self.layout.views(gradient))
            return gradient[None]

        assert self._mechanism is not None
        with self._mechanism.secret_draws():
            self._mechanism.single_records.add(total, gradient_of, rows, clip)
        return total

    def _check_data(self, data: Data, where: str) -> tuple[Floats, Classes]:
        """Convert the data for this model, and check their shapes on a few rows.

        Each shape of a sample is tried once, since drawing the weights for it takes long.
        """
        x, y = labelled(*as_arrays(data, "a numpy model"), where, type(self._model).__name__)
        x = x.astype(np.float32, copy=False)
        if x.shape[1:] not in self._output_shapes:
            try:
                outputs = self._model.outputs(self.layout.views(self.initial()), x[:2])
            except ValueError as error:
                raise TaskError(
                    f"{where}: x of shape {x.shape} does not fit {self._model}: {error}"
                ) from error
            self._output_shapes[x.shape[1:]] = outputs.shape
        shape = self._output_shapes[x.shape[1:]]
        if len(shape) != 2 or y.max() >= shape[1]:
            raise TaskError(
                f"{where}: y has class {y.max()}, {self._model} gives outputs of shape "
                f"{shape}: classes must be 0 .. {shape[-1] - 1}"
            )
        return x, y


def _trains_as_mlp(model: NumpyModel) -> bool:
    """Whether it is an `MLP`, or a subclass that only begins with other weights."""
    methods = "outputs", "gradient", "backpropagate", "activations"
    return all(getattr(type(model), name, None) is getattr(MLP, name) for name in methods)


def _predictor(model: NumpyModel, arrays: State) -> Predictor:
    return Predictor(None, lambda x: model.outputs(arrays, np.asarray(x, np.float32)))
