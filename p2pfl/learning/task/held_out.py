"""Keeps a task's test rows out of its training data where the task draws them at random.

A split that `train_data()` and `test_data()` each compute needs the same numbers in both. Data that
each makes up need other numbers. The code does not say which it is, but its rows do.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from copy import copy

import numpy as np

from p2pfl.errors import StateError, TaskError
from p2pfl.learning.data.data import Data, Schema, count, fingerprints, inputs_of, subset
from p2pfl.learning.seeding import Generators
from p2pfl.learning.task.loading import call_data, checked
from p2pfl.learning.task_type import Task
from p2pfl.ports import Learner, State, Wrapper, pack_json, unpack_json

log = logging.getLogger(__name__)

_SEED = "data_seed"
"""JSON entry of a learner's state: the seed from which the task's data were drawn."""


def read_test(task: Task, train: Data, schema: Schema, generators: Generators) -> tuple[Data, bool]:
    """Return the test data, and whether they repeat the draws of `train_data()`.

    Args:
        generators: as `train_data()` has left them; they advance.

    Raises:
        TaskError: `test_data()` raised, or what it gives cannot be used.
    """

    def read(drawing: Generators) -> Data:
        return checked(task, "test_data", call_data(task, "test_data", drawing)[0], schema)[0]

    after_train, again = copy(generators), copy(task.generators)
    test = read(generators)
    if after_train.peek() in (again.peek(), generators.peek()):
        return test, False  # one of the two draws nothing
    repeated = read(again)
    if isinstance(train, tuple):
        known, first, second = map(fingerprints, (train, repeated, test))
        leaks = [np.isin(one, known).sum() for one in (first, second)]
        if any(leaks):
            return (repeated, True) if leaks[0] < leaks[1] else (test, False)
        if 0 < np.isin(first, second).sum() < len(first):
            return repeated, True  # chosen among fixed rows, which `train_data()` may have altered
    # a `Dataset` is too slow to compare, and scaled rows differ; but one split draws equally often
    is_split = again.peek() == after_train.peek() and first_row(repeated) != first_row(train)
    return (repeated, True) if is_split else (test, False)


def first_row(data: Data) -> bytes:
    """The input of the first sample, without the chance of an augmentation; empty for a stream."""
    with suppress(TaskError), Generators(0).in_use():
        if count(data):
            return inputs_of(subset(data, np.arange(1))).tobytes()
    return b""


class DrawnData(Wrapper):
    """A learner whose data were drawn from a seed; it refuses a checkpoint of another seed."""

    def __init__(self, inner: Learner, task: Task) -> None:
        super().__init__(inner)
        self._task_name, self._data_seed = task.name, task.generators.seed

    def state(self) -> State:
        """The learner's state, and the seed."""
        return {**self._inner.state(), _SEED: pack_json(self._data_seed)}

    def state_without_moments(self) -> State:
        """Likewise."""
        return {**self._inner.state_without_moments(), _SEED: pack_json(self._data_seed)}

    def restore(self, state: State) -> None:
        """Continue from a saved `state`.

        Raises:
            StateError: its data were drawn from another seed, so it may know today's test rows.
        """
        if _SEED in state and (saved := unpack_json(state[_SEED])) != self._data_seed:
            raise StateError(
                f"the checkpoint was trained with data_seed = {saved}, now {self._data_seed}, and "
                f"{self._task_name} draws random numbers while it loads, so the model may have "
                "trained on its test rows; undo that change, or give another state directory"
            )
        if _SEED not in state:
            log.warning(
                "%s draws random numbers while it loads, and its checkpoint does not name the "
                "seed. If they split the data without a seed of your own, the model has "
                "trained on some of its test rows and scores too high; then start a new swarm",
                self._task_name,
            )
        self._inner.restore({name: value for name, value in state.items() if name != _SEED})
