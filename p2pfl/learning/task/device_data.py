"""A task with the data that one device has now, from which further learners are built."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.errors import TaskError
from p2pfl.learning.data.data import Data
from p2pfl.learning.numpy_learner import NumpyModel
from p2pfl.learning.task.factory import Prepared, is_module
from p2pfl.ports import Learner

if TYPE_CHECKING:
    from p2pfl.learning.partition import Shard


@dataclass(frozen=True, slots=True)
class DeviceData:
    """What a device needs to train by itself.

    Attributes:
        parts: the task, with all its test data.
        train: this device's `shard` of the training data.
        is_in_use: a running node trains `parts.model` on these data, and must not be disturbed.
    """

    parts: Prepared
    train: Data
    shard: Shard | None
    is_in_use: bool = False

    def learner(self, model: Any = None) -> Learner:
        """Build a learner without noise, for this model or a new one.

        Raises:
            TaskError: the task's code raised, or the learner would disturb the running node.
        """
        task, train = replace(self.parts.task, is_embedded=False), self.train
        if self.is_in_use and not isinstance(train, tuple):
            if train.is_stream:
                raise TaskError("the training data are a stream, whose batches the node needs")
            with suppress(TaskError):  # a loader with workers has only one iterator
                if train.samples and train.makes_batches:
                    train = train.subset(np.arange(train.samples)).in_process()
        model = self.parts.new_model() if model is None else model
        if self.is_in_use and _share_weights(model, self.parts.model):
            raise TaskError("model() gives the model that the node trains; let it build a new one")
        return replace(self.parts, task=task, compares_outputs=False).learner(train, 0, model)


def _share_weights(model: Any, other: Any) -> bool:
    if is_module(model):
        trained = {id(one) for one in other.parameters() if one.requires_grad}
        return any(id(one) in trained for one in model.parameters())
    return model is other and model is not None and not isinstance(model, NumpyModel)
