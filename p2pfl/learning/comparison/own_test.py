"""The test rows that a shard's device would hold out, where a task has one test set for all."""

from __future__ import annotations

from copy import copy
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import TaskError
from p2pfl.learning.data.data import NO_SAMPLES, Data, as_arrays, count, labels, subset
from p2pfl.learning.partition import OWNERS, RULES, Shard, shifted
from p2pfl.learning.task.loading import calling, own_part, owners_of
from p2pfl.learning.task_type import Task

NO_TEST_OWNERS = "the task has no test_owners(), so the test data are those of all owners"


def lacks_test_owners(task: Task, shard: Shard | None) -> bool:
    """Whether the training data go by owners, and nothing tells whose the test data are."""
    return shard is not None and shard.partition.rule == OWNERS and task.test_owners is None


def own_test(task: Task, test: Data, train: Data, shard: Shard | None) -> Data:
    """Return the test data that are like a device's `train`; they may have no samples.

    Raises:
        TaskError: the test data cannot be divided as the training data were.
    """
    if shard is None or lacks_test_owners(task, shard):
        return test
    partition = shard.partition
    if partition.rule == "shift":
        x, y = as_arrays(test, "partition 'shift'")
        return shifted(x, shard), y
    if partition.rule == OWNERS:
        rows = _rows_of_owners(task, count(test), shard)
    elif RULES[partition.rule].by_class:
        y = labels(train, partition)
        rows = np.sort(rows_like(np.bincount(y[y >= 0]), labels(test, partition)))
    else:
        return test
    return subset(test, rows) if len(rows) else NO_SAMPLES


def rows_like(counts: NDArray[Any], y: NDArray[Any]) -> NDArray[np.intp]:
    """Choose among the labels `y` as many as have the proportions of these counts by class."""
    rows: list[int] = []
    if counts.any():
        scale = np.bincount(y[y >= 0], minlength=1).max() / counts.max()
        for one, wanted in enumerate(counts):
            rows += np.flatnonzero(y == one)[: round(scale * wanted)].tolist()
    return np.array(rows, np.intp)


def _rows_of_owners(task: Task, samples: int, shard: Shard) -> NDArray[np.intp]:
    with copy(task.generators).loading(), calling(task, "test_owners()"):
        given = np.asarray(task.test_owners() if callable(task.test_owners) else task.test_owners)
    if given.shape != (samples,):
        raise TaskError(
            f"{task.name}: test_owners() gives shape {given.shape}, expected ({samples},): "
            "the owner of each test sample"
        )
    owners = owners_of(task, shard.partition)
    assert owners is not None  # or the shard could not have been made
    own = own_part(task, (owners, np.zeros(len(owners), np.int64)), shard)
    return np.flatnonzero(np.isin(given, as_arrays(own, OWNERS)[0]))
