"""Decides whether gossip computes on a module's accelerator, or on the host."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from p2pfl.core.parameters.arrays import HOST, Arrays
from p2pfl.learning.pytorch.device_arrays import DeviceArrays
from p2pfl.learning.pytorch.free_memory import lack_of_room

log = logging.getLogger(__name__)

_KEPT_BYTES = 26
"""For each weight: x, the base, the momentum, the mean and its shared copy, a task's update, and
flows in 16 bits."""
_WORK_BYTES = 24
"""For each value of a batch."""
_MARGIN = 2
"""The choice follows the first step, which has not yet held activations and moments at once."""


class Placement:
    """The choice for these shared parameters, which a script may move at any time.

    Attributes:
        on_device: the arrays that were chosen, even if the node has left them since.
    """

    def __init__(self, parameters: Callable[[], Sequence[Tensor]]) -> None:
        self.on_device: DeviceArrays | None = None
        self._parameters = parameters
        self._is_refused = False

    @property
    def may_use_device(self) -> bool:
        """Whether all are float32 on one device with streams, which has not turned out unfit.

        Apple's MPS has no streams, and two threads there can abort the process.
        """
        if self._is_refused:
            return False
        parameters = self._parameters()
        device = parameters[0].device if self.on_device is None else self.on_device.device
        if device.type == "cpu" or not hasattr(getattr(torch, device.type, None), "stream"):
            return False
        return all(one.device == device and one.dtype == torch.float32 for one in parameters)

    def choose(self) -> Arrays:
        """Return where to compute from now on; call it between two steps."""
        if not self.may_use_device:
            return HOST
        parameters = self._parameters()
        device, size = parameters[0].device, sum(one.numel() for one in parameters)
        needed = _KEPT_BYTES * size + _WORK_BYTES * min(size, DeviceArrays.batch)
        if self.on_device is None:
            if lack := lack_of_room(device, _MARGIN * needed):
                return self.refuse(lack)
            try:
                self.on_device = DeviceArrays(device)
            except (RuntimeError, TypeError) as error:
                return self.refuse(f"{device} gives it no stream: {error}")
        if fault := self.on_device.fault:
            return self.refuse(f"it has failed on {device}: {fault}")
        if lack := lack_of_room(device, needed, is_taken=True):
            return self.refuse(lack)
        return self.on_device

    def refuse(self, reason: str) -> Arrays:
        """Choose the host for good, and say why."""
        self._is_refused = True
        log.warning("gossip computes on the CPU and so exchanges less often, since %s", reason)
        return HOST
