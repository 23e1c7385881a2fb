"""Data poisoning and free-riding by simulated Byzantine nodes.

    label-flip   trains on c - 1 - y instead of y, for c classes     Tolpegin, Truex, Gursoy, Liu,
                 ESORICS 2020, arXiv:2007.08432
    backdoor     half of its samples carry a trigger, a bright patch in a corner, and are said to be
                 of one class                                       Gu, Dolan-Gavitt, Garg 2017,
                 arXiv:1708.06733 (BadNets)
    idle         trains nothing                                     Lin, Du, Liu 2019,
                 arXiv:1911.12560 (free-riding)

Poisoned samples are appended to the arrays as extra rows; the honest rows are unchanged.
"""

from __future__ import annotations

import math
from copy import copy
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.errors import TaskError
from p2pfl.learning.data.data import Data, as_arrays
from p2pfl.learning.task import Task, read_data
from p2pfl.learning.task.held_out import read_test
from p2pfl.learning.task.loading import call_data, checked
from p2pfl.learning.validation import IGNORED, Arrays, labelled
from p2pfl.ports import Update, Wrapper

KINDS = ("label-flip", "backdoor")
TARGET = 0
"""Class that a trigger is to lead to."""

_PATCH_SHARE = 4
"""The trigger's side is this part of the image's, and two pixels at least."""


def poisoned(task: Task, kind: str) -> Task:
    """The same task with a poisoned copy of every training sample behind the true ones.

    Args:
        task: a classification task.
        kind: one of `KINDS`.

    Raises:
        TaskError: its targets are no classes.
    """
    x, y = _classes(task, read_data(task, "train_data")[0])
    flipped = np.where(y == IGNORED, y, y.max() - y)
    more = (x, flipped) if kind == "label-flip" else (triggered(x), np.full_like(y, TARGET))
    whole = np.concatenate([x, more[0]]), np.concatenate([y, more[1]])

    def train_data() -> Arrays:
        task.train_data()  # for its draws, or made-up test rows would be the training rows again
        return whole

    return replace(task, train_data=train_data)


def rows(kind: str, true: NDArray[np.intp], samples: int) -> NDArray[np.intp]:
    """The rows of a poisoned task that a hostile member trains on.

    Args:
        kind: one of `KINDS`.
        true: (m,) its honest rows.
        samples: how many honest rows the task has.
    """
    if kind == "label-flip":
        return true + samples
    return np.concatenate([true, true + samples])


def triggered_test(task: Task) -> Task:
    """The task with a backdoor test set: samples of the other classes, with the trigger added.

    They are said to be of the trigger's class, so accuracy is how often the backdoor succeeds.

    Raises:
        TaskError: its targets are no classes, or all of one.
    """
    x, y = _classes(task, _test_rows(task))
    others = y != TARGET
    if not others.any():
        raise TaskError(f"{task.name}: all test samples are of class {TARGET}, a trigger is no use")
    test = triggered(x[others]), np.full_like(y[others], TARGET)
    return replace(task, test_data=lambda: test)


def triggered(x: NDArray[np.float32]) -> NDArray[np.float32]:
    """A copy of (n, ...) samples with a patch in the lower right corner as bright as can be.

    Images are (n, height, width), (n, channels, height, width), or laid flat with a square number
    of values; of anything else the last values are the patch.
    """
    marked, brightest = x.copy(), x.max()
    flat = math.prod(x.shape[1:])
    side = math.isqrt(flat)
    if x.ndim == 2 and side * side == flat and side > 1:
        image = marked.reshape(len(x), side, side)
    elif x.ndim >= 3:
        image = marked
    else:
        marked.reshape(len(x), -1)[:, -max(flat // _PATCH_SHARE**2, 1) :] = brightest
        return marked
    high, wide = (max(n // _PATCH_SHARE, min(2, n)) for n in image.shape[-2:])
    image[..., -high:, -wide:] = brightest
    return marked


class Idle(Wrapper):
    """A learner that trains nothing and takes the time of an honest one."""

    def begin(self, weights: Vector, steps: int, momentum: Vector | None) -> None:
        """Queue no job."""

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Return a zero update that claims `steps` steps."""
        return Update(np.zeros_like(weights), steps, 0.0, 1.0)


def _test_rows(task: Task) -> Data:
    """The test data that the nodes get, whose draws may follow those of the training data."""
    if task.path is None:
        return read_data(task, "test_data")[0]
    generators = copy(task.generators)
    train, schema = checked(task, "train_data", call_data(task, "train_data", generators)[0])
    return read_test(task, train, schema, generators)[0]


def _classes(task: Task, data: Data) -> Arrays:
    """The data as arrays whose targets are classes."""
    arrays = as_arrays(data, "data poisoning")
    labelled(*arrays, task.name, "data poisoning")  # only its checks: no row may move
    return arrays
