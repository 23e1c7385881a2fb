"""`--device auto`: a task trains on the accelerator if a step works there, and else on the CPU.

A task that was written on a CPU may keep tensors there, or need a type or an operator that the
accelerator lacks. The sites of a study all run one file, and cannot mend that.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import torch
from torch import nn

from p2pfl.errors import ConfigError, TaskError
from p2pfl.learning.data.data import Data
from p2pfl.learning.loaded_task import LoadedTask
from p2pfl.learning.pytorch.device import find_device
from p2pfl.learning.pytorch.learner import TorchLearner
from p2pfl.learning.user_code import user_errors

if TYPE_CHECKING:
    from p2pfl.learning.private.private import Mechanism

log = logging.getLogger(__name__)


def torch_learner(
    parts: LoadedTask,
    train: Data,
    seed: int,
    module: nn.Module,
    mechanism: Mechanism | None,
    new_module: Callable[[], nn.Module],
) -> TorchLearner:
    """Build a learner on the task's device.

    Args:
        parts, train, seed, module, mechanism: as for `TorchLearner`.
        new_module: replaces a module that a failed step has left in an unknown state.

    Raises:
        ConfigError: the task works on no device that it may use.
    """
    task = parts.task

    def build(device: str, module: nn.Module) -> TorchLearner:
        placed = replace(parts, task=replace(task, device=device))
        with user_errors("model()", task.path):
            return TorchLearner(placed, train, seed, module, mechanism)

    if task.device != "auto":
        return build(task.device, module)
    device = find_device("auto").type
    if device == "cpu":
        return build(device, module)
    try:
        learner = build(device, module)
        learner.try_step()
    except ConfigError as error:
        fault = str(error)
    else:
        return learner
    with suppress(RuntimeError):  # a device that has failed may give nothing back
        module.zero_grad()
        module.cpu()
    with torch.device("cpu"):  # the task may have made the accelerator torch's default
        module = new_module()
    try:
        learner = build("cpu", module)
        learner.try_step()
    except TaskError as error:
        if str(error) == fault:
            raise
        raise TaskError(f"on the CPU, {error}; on {device}, {fault}") from error
    log.warning("training on the CPU, since the task fails on %s: %s", device, fault)
    return learner
