"""Models in plain numpy, and the learner that trains them by minibatch SGD.

A model is a frozen description with pure functions: its weights are named views into a flat vector
that the learner owns, and the gradient is written into such views. Never imports torch: a node that
uses this file stays small.

Initial weights: He, Zhang, Ren, Sun, ICCV 2015, arXiv:1502.01852.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Entry, Layout, Vector, chunks
from p2pfl.errors import TaskError
from p2pfl.learning.batches import Batches
from p2pfl.learning.validation import Arrays, checked_metrics, checked_update
from p2pfl.ports import Evaluation, Update

if TYPE_CHECKING:
    from p2pfl.learning.task import Prepared, Task

Floats: TypeAlias = NDArray[np.float32]
Classes: TypeAlias = NDArray[np.int64]
Views: TypeAlias = Mapping[str, Floats]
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
        return self._activations(weights, x)[-1]

    def gradient(self, weights: Views, x: Floats, y: Classes, out: Views) -> Any:
        """Backpropagation; the derivative of relu at 0 is taken as 0."""
        *values, error = self._activations(weights, x)
        loss = cross_entropy(error, y)
        for at in range(len(values), 0, -1):
            below = values[at - 1]
            np.matmul(below.swapaxes(-1, -2), error, out=out[self._name("weight", at)])
            np.add.reduce(error, axis=-2, out=out[self._name("bias", at)])
            if at > 1:
                error = error @ weights[self._name("weight", at)].swapaxes(-1, -2)
                error *= below > 0
        return loss

    def _name(self, kind: str, layer: int) -> str:
        """The name of a parameter; a model with a single layer has plain `weight` and `bias`."""
        return kind if len(self.widths) == 2 else f"{kind}{layer}"

    def _activations(self, weights: Views, x: Floats) -> list[Floats]:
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


def sgd_steps(
    model: NumpyModel,
    task: Task,
    train: Arrays,
    rows: NDArray[np.int64],
    weights: Floats,
    momentum: Floats | None,
) -> Floats:
    """Local steps of SGD in place: z -= learning_rate * (grad(z) + weight_decay * z + momentum).

    Args:
        model: the classifier.
        task: has the learning rate and the weight decay.
        train: (x, y), all samples.
        rows: (K, b) samples of each step; of n models at once (K, n, b).
        weights: (d,), changed; of n models (n, d).
        momentum: of the same shape, or None.

    Returns:
        The losses before each step, (K,) or (K, n). Where none is finite any more, it ends.
    """
    gradient = np.empty_like(weights)
    views, gradient_views = (model.layout.views(flat) for flat in (weights, gradient))
    rate, decay = np.float32(task.learning_rate), np.float32(task.weight_decay)
    losses = np.full(rows.shape[:-1], np.nan, np.float32)
    with np.errstate(all="ignore"):
        for k, at in enumerate(rows):
            losses[k] = model.gradient(views, train[0][at], train[1][at], gradient_views)
            if not np.isfinite(losses[k]).any():
                break
            if decay:
                gradient += decay * weights
            if momentum is not None:
                gradient += momentum
            gradient *= rate
            weights -= gradient
    return losses


class NumpyLearner:
    """Minibatch SGD for a `NumpyModel`; implements the port `p2pfl.ports.Learner`.

    Args:
        parts: the task, its model and its test data.
        train: (x, y), this node's samples: x (n, ...) numbers, y (n,) classes.
        seed: of their order.

    Raises:
        TaskError: the data do not fit the model.
    """

    def __init__(self, parts: Prepared, train: Arrays, seed: int) -> None:
        self._task, self._model, self._swarm_seed = parts.task, parts.model, parts.swarm_seed
        self.layout: Layout = self._model.layout
        self._train = self._check_data(train, "train_data()")
        self._test = self._check_data(parts.test, "test_data()")
        rng = np.random.default_rng(seed)
        self._batches = Batches(len(train[1]), self._task.batch_size, rng)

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
        z, rows = weights.copy(), self._batches.next(steps)
        losses = sgd_steps(self._model, self._task, self._train, rows, z, momentum)
        return checked_update(z - weights, losses, self._task.learning_rate)

    def evaluate(self, weights: Vector) -> Evaluation:
        """Measure `weights`, (d,) float32, on the test data; a bad model has a non-finite loss."""
        (x, y), metrics = self._test, self._task.metrics
        views = self.layout.views(weights)
        loss, right, kept = 0.0, 0, []
        with np.errstate(all="ignore"):
            for at in chunks(len(y), EVALUATION_ROWS):
                outputs = self._model.outputs(views, x[at])
                right += int((outputs.argmax(axis=1) == y[at]).sum())
                if metrics is not None:
                    kept.append(outputs.copy())
                loss += float(cross_entropy(outputs, y[at])) * len(outputs)
        figures = checked_metrics(metrics, np.concatenate(kept), y) if metrics else {}
        accuracy = figures.pop("accuracy", right / len(y))
        return Evaluation(loss / len(y), accuracy, len(y), figures)

    def _check_data(self, data: Arrays, where: str) -> tuple[Floats, Classes]:
        """Convert the data for this model, and check their shapes on a few rows."""
        x, y = data[0].astype(np.float32, copy=False), data[1]
        if y.ndim != 1 or y.dtype.kind != "i":
            raise TaskError(
                f"{where}: y has dtype {y.dtype} and shape {y.shape}, "
                f"{type(self._model).__name__} needs one integer class per row"
            )
        try:
            outputs = self._model.outputs(self.layout.views(self.initial()), x[:2])
        except ValueError as error:
            raise TaskError(
                f"{where}: x of shape {x.shape} does not fit {self._model}: {error}"
            ) from error
        if outputs.ndim != 2 or y.max() >= outputs.shape[1]:
            raise TaskError(
                f"{where}: y has class {y.max()}, {self._model} gives outputs of shape "
                f"{outputs.shape}: classes must be 0 .. {outputs.shape[-1] - 1}"
            )
        return x, y
