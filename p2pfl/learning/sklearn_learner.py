"""The learner for scikit-learn's linear models and `MLP*`, through `partial_fit`.

A local step is one call with a minibatch. The estimator keeps its own loss, solver and schedule.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.base import is_classifier

from p2pfl.core.cycle.cues import Cues, Follow, cues_for
from p2pfl.core.parameters import Entry, Layout, Vector, chunks
from p2pfl.core.parameters.settings import Setting, Settings
from p2pfl.errors import LearnerError, TaskError
from p2pfl.gossip.rules.update.ceiling import adam_headroom, sgd_headroom
from p2pfl.learning.data.batches import Batches
from p2pfl.learning.data.data import Data, as_arrays, is_empty
from p2pfl.learning.loaded_task import LoadedTask
from p2pfl.learning.metrics import Scores
from p2pfl.learning.numpy_learner import EVALUATION_ROWS, loss_of_rows
from p2pfl.learning.outputs import (
    ROWS,
    check_outputs,
    generated,
    generated_weights,
    outputs_setting,
    repeatable,
    saved_settings,
    settings_entry,
)
from p2pfl.learning.validation import Arrays, checked_update, labelled
from p2pfl.ports import (
    OPTIMIZER,
    PROGRESS,
    Evaluation,
    Learner,
    Predictor,
    State,
    Update,
    pack_json,
    unpack_json,
)


class SklearnLearner(Learner):
    """Minibatch training of an estimator.

    Its weights are called `coef_` and `intercept_`, or `coefs_.0`, `intercepts_.0` and so on.

    Args:
        parts: the task and its data, which tell the classes unless the task lists them.
        train: (x, y), this node's samples.
        seed: of their order.
        model: the estimator; a fitted one starts from its weights.

    Raises:
        TaskError: it has no weights that can be averaged, or the data do not fit.
    """

    def __init__(self, parts: LoadedTask, train: Data, seed: int, model: Any) -> None:
        self._task, self._model, self._name = parts.task, model, type(model).__name__
        is_averageable = type(model).__module__.split(".")[1] in ("linear_model", "neural_network")
        has_plain_weights = is_averageable and not getattr(model, "average", False)
        if not (has_plain_weights and hasattr(model, "partial_fit")):
            raise TaskError(
                f"model() gives {model}, expected an estimator with partial_fit and plain weights: "
                "SGDClassifier, SGDRegressor, Perceptron, MLPClassifier or MLPRegressor"
            )
        (x, y), test = (as_arrays(data, self._name) for data in (parts.train, parts.test))
        if is_empty((x, y)):
            x, y = test if len(test[1]) else (x, y)
            if x.ndim != 2 or (is_classifier(model) and not parts.schema.classes):
                raise TaskError(
                    f"{self._name} cannot tell its size without samples; let train_data() give x "
                    "of shape (0, features), and list the classes of a classifier: classes = [...]"
                )
        self._classes = 0
        if is_classifier(model):
            self._classes = (
                len(parts.schema.classes) or int(max(y.max(), test[1].max(initial=1))) + 1
            )
        if not hasattr(model, "n_features_in_"):
            # the first call creates the weights; a blank sample makes them equal on all nodes
            model.set_params(random_state=parts.swarm_seed % 2**32)
            classes = {"classes": np.arange(self._classes)} if self._classes else {}
            model.partial_fit(
                np.zeros((1, x.shape[1])), np.zeros((1, *y.shape[1:]), y.dtype), **classes
            )
        entries = tuple(Entry(name, array.shape) for name, array in self._arrays().items())
        self.layout = Layout(entries, parts.facts)
        self._initial = self.layout.flatten(self._arrays())
        self._rng = np.random.default_rng(seed)
        self.headroom = _headroom_of(model)
        self.cues = Cues(self.layout.size, time.thread_time)
        if parts.task.is_embedded:
            self.predictor = partial(_predictor, deepcopy(model))
        self.evaluation_steps = None
        if not is_empty(test):
            self.use_test(test)
        if is_empty(train):
            self._batches = Batches(1, 1, self._rng)
        else:
            self.use(train)
        if parts.compares_outputs and not is_empty(test):
            found = repeatable(self._generated_outputs)
            self.settings = Settings((found,) if found else ())
            self._load(self._initial)

    def use(self, train: Data) -> None:
        """Train on these data from now on.

        Raises:
            TaskError: they do not fit the model; nothing was changed.
        """
        self._train = self._checked(train, "train_data()")
        self.samples = len(self._train[1])
        self._batches = Batches(self.samples, self._task.batch_size, self._rng)

    def use_test(self, test: Data) -> None:
        """Evaluate on these data from now on; raises as `use`."""
        self._test = self._checked(test, "test_data()")
        self.evaluation_steps = 0.0

    def initial(self) -> Vector:
        """The weights all nodes of the swarm start from: (d,) float32, new."""
        return self._initial.copy()

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Take local steps from `weights` and return the delta, as `Learner.step` says.

        Raises:
            LearnerError: the weights became non-finite.
        """
        self._load(weights)
        (x, y), batches = self._train, self._batches.next(steps)
        pushes = {} if momentum is None else self.layout.views(momentum)
        cues = cues_for(self.cues, weights)
        with np.errstate(all="ignore"):
            loss, _ = self._predict(x[batches.ravel()], y[batches.ravel()])
            for done, rows in enumerate(batches):
                if done and cues is not None and not cues.heed(self._move):
                    steps = done
                    break
                try:
                    self._model.partial_fit(x[rows], y[rows])
                except ValueError as error:
                    if "overflow" not in str(error) and "non-finite" not in str(error):
                        raise
                    for moment in self._moments().values():
                        moment[...] = 0
                    raise LearnerError(f"{self._name}: {error}") from None
                for array, push in zip(self._arrays().values(), pushes.values(), strict=False):
                    array -= push
            delta = self.layout.flatten(self._arrays()) - weights
        # a rate of 1 measures momentum in movement per step, whatever the estimator's rate is
        return checked_update(delta, np.full(steps, loss), 1.0)

    def evaluate(self, weights: Vector) -> Evaluation:
        """Measure `weights`, (d,) float32; the loss is the cross entropy or the squared error."""
        self._load(weights)
        (x, y), scores = self._test, Scores(self._task)
        with np.errstate(all="ignore"):
            for at in chunks(len(y), self._task.eval_batch_size or EVALUATION_ROWS):
                loss, outputs = self._predict(x[at], y[at])
                loss_of = partial(loss_of_rows if self._classes else _squared_error, outputs, y[at])
                scores.add(loss, len(outputs), outputs, y[at], loss_of=loss_of)
        return scores.result()

    def state(self) -> State:
        """The position in the estimator's schedule and in the data, and its solver's moments."""
        steps = getattr(self._solver, "t", 0)
        progress = {"t": float(self._model.t_), "steps": steps, "order": self._batches.position()}
        return {PROGRESS: pack_json(progress), **self._moments(), **settings_entry(self.settings)}

    def restore(self, state: State) -> None:
        """Continue from a saved `state`."""
        check_outputs(self.settings, saved_settings(state))
        if PROGRESS not in state:
            return
        progress, moments = unpack_json(state[PROGRESS]), self._moments()
        self._model.t_ = progress["t"]
        self._batches.seek(progress["order"])
        if moments and all(np.isfinite(state.get(name, math.nan)).all() for name in moments):
            self._solver.t = progress["steps"]
            for name, moment in moments.items():
                moment[...] = state[name]

    @property
    def _solver(self) -> Any:
        return getattr(self._model, "_optimizer", None)

    def _moments(self) -> dict[str, NDArray[Any]]:
        found = _numbered(self._solver, "ms", "vs", "velocities")
        return {OPTIMIZER + name: array for name, array in found.items()}

    def _arrays(self) -> dict[str, NDArray[Any]]:
        return _arrays_of(self._model)

    def _load(self, weights: Vector) -> None:
        views = self.layout.views(weights)
        for name, array in self._arrays().items():
            array[...] = views[name]

    def _move(self, follow: Follow, has_changed: Callable[[slice], bool]) -> None:
        start = 0
        for array in self._arrays().values():
            at = slice(start, start + array.size)
            if has_changed(at):
                array += follow(at).reshape(array.shape)
            start = at.stop

    def _generated_outputs(self, jitter: float) -> Setting:
        self._load(generated_weights(self.layout, jitter))
        x = 2 * generated("x", (ROWS, self._model.n_features_in_), jitter)
        _, outputs = self._predict(x.astype(self._test[0].dtype), np.zeros(ROWS, np.int64))
        return outputs_setting(str(x.shape), outputs, getattr(self._model, "activation", ""))

    def _predict(self, x: NDArray[Any], y: NDArray[Any]) -> tuple[float, NDArray[Any]]:
        """Return the mean loss, and the predicted numbers or the (n, classes) scores."""
        model = self._model
        if not self._classes:
            outputs = model.predict(x)
            return _squared_error(outputs, y, slice(None)), outputs
        if hasattr(model, "decision_function"):
            scores = model.decision_function(x)
        else:
            scores = np.log(np.maximum(model.predict_proba(x), 1e-30))
        if scores.ndim == 1:
            scores = np.column_stack([np.zeros_like(scores), scores])
        return loss_of_rows(scores, y, slice(None)), scores

    def _checked(self, data: Data, where: str) -> Arrays:
        x, y = as_arrays(data, self._name)
        if x.shape[1:] != (features := self._model.n_features_in_,):
            raise TaskError(f"{where}: x has shape {x.shape}, expected (rows, {features})")
        if self._classes:
            x, y = labelled(x, y, where, self._name)
            if y.max() >= self._classes:
                raise TaskError(
                    f"{where}: y has class {y.max()}, expected 0 .. {self._classes - 1}"
                )
        return x.astype(next(iter(self._arrays().values())).dtype), y


def blank_sample(model: Any, arrays: State) -> Arrays:
    """Return one sample from which an estimator takes the size that these saved weights have."""
    layers = sum(name.startswith("coefs_.") for name in arrays)
    features = len(arrays["coefs_.0"]) if layers else arrays["coef_"].shape[-1]
    outputs = arrays[f"intercepts_.{layers - 1}" if layers else "intercept_"].size
    x = np.zeros((1, features), np.float32)
    if is_classifier(model):
        return x, np.array([max(outputs - 1, 1)])
    return x, np.zeros((1, outputs) if outputs > 1 else 1, np.float32)


def _headroom_of(model: Any) -> float:
    """Return the `Learner.headroom` of a perceptron's solver; linear models take plain steps."""
    solver = getattr(model, "solver", "")
    if solver == "adam":
        return adam_headroom(model.learning_rate_init)
    return sgd_headroom(model.learning_rate_init, model.momentum) if solver == "sgd" else math.inf


def _arrays_of(model: Any) -> dict[str, NDArray[Any]]:
    layers = _numbered(model, "coefs_", "intercepts_")
    return layers or {"coef_": model.coef_, "intercept_": model.intercept_}


def _squared_error(outputs: NDArray[Any], y: NDArray[Any], rows: slice) -> float:
    return float(np.square(outputs[rows] - y.reshape(outputs.shape)[rows]).mean())


def _predictor(untrained: Any, arrays: State) -> Predictor:
    model = deepcopy(untrained)
    for name, array in _arrays_of(model).items():
        array[...] = arrays[name]
    return Predictor(model, model.predict)


def _numbered(owner: Any, *lists: str) -> dict[str, NDArray[Any]]:
    return {f"{key}.{at}": item for key in lists for at, item in enumerate(getattr(owner, key, ()))}
