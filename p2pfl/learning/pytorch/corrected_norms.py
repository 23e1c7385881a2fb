"""Has BatchNorm layers train as if their batches had the statistics of all members' data.

A layer still normalises by its batch, which is what lets a network bear raw inputs and high rates.
It then multiplies by a `scale` and adds a `shift`, before its own weight and bias. Those two are r
and d of Batch Renormalization (Ioffe, arXiv:1702.03275).

They enter only the forward pass in training mode, and never a parameter. The running statistics
follow the corrected batches. So in eval mode, and in any copy or file, the plain layer computes
what was trained.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.modules.batchnorm import _BatchNorm
from torch.overrides import TorchFunctionMode

from p2pfl.core.parameters import Vector
from p2pfl.learning.pytorch.bus import download, upload
from p2pfl.learning.pytorch.overrides import Overrides


class CorrectedNorms:
    """The `BatchNorms` of a torch module."""

    def __init__(self, layers: Sequence[_BatchNorm]) -> None:
        self._layers = [_Layer(one) for one in layers]
        self.channels = [len(one.scale) for one in self._layers]

    def apply(self) -> None:
        """See `BatchNorms`."""
        for one in self._layers:
            one.apply()

    def remove(self) -> None:
        """See `BatchNorms`."""
        for one in self._layers:
            one.overrides.remove()

    def take_statistics(self) -> Vector:
        """See `BatchNorms`."""
        sums = [one.sums for one in self._layers]
        means, variances, batches = np.concatenate(download(sums), 1)
        for one in sums:
            one.zero_()
        eps = np.repeat([one.layer.eps for one in self._layers], self.channels)
        with np.errstate(all="ignore"):
            return np.array([means / batches, np.sqrt(variances / batches + eps)], np.float32)

    def correct_by(self, correction: Vector) -> None:
        """See `BatchNorms`."""
        (whole,) = upload([correction], self._layers[0].sums.device)
        for one, part in zip(self._layers, whole.split_with_sizes(self.channels, 1), strict=True):
            with torch.inference_mode(False):
                one.shift, one.scale = (row.clone() for row in part)


class _Layer:
    """Takes over one layer's call of `functional.batch_norm`, so that subclasses work too.

    Attributes:
        sums: of the means and the variances of its batches, and their number; (3, channels).
    """

    def __init__(self, layer: Any) -> None:
        self.layer = layer
        self._plain_forward = layer.forward
        # TorchScript cannot compile this method
        self.overrides: Overrides = Overrides(
            layer, forward=self._forward, __prepare_scriptable__=lambda: self.overrides.remove()
        )
        channels = len(layer.running_mean)  # a lazy layer may not know its `num_features`
        self.sums = torch.zeros(3, channels, dtype=torch.float32)
        self.shift, self.scale = torch.zeros(channels), torch.ones(channels)

    def apply(self) -> None:
        if not self.overrides.is_applied:
            if self.layer.forward == self._forward:  # a library has put it back, after its own hook
                del self.layer.forward
            self._plain_forward = self.layer.forward
            self.overrides.apply()
        if self.sums.device != (device := self.layer.running_mean.device):
            with torch.inference_mode(False):
                moved = (one.to(device) for one in (self.sums, self.shift, self.scale))
                self.sums, self.shift, self.scale = moved

    def _forward(self, *args: Any, **named: Any) -> Any:
        if not self.layer.training or _is_traced(args):
            return self._plain_forward(*args, **named)
        with _Interception(self):
            return self._plain_forward(*args, **named)

    def batch_norm(
        self,
        batch: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        training: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
    ) -> Tensor:
        is_tracked = running_mean is None or running_mean is self.layer.running_mean
        if not (training and is_tracked and batch.numel() and batch.shape[1] == len(self.scale)):
            return functional.batch_norm(
                batch, running_mean, running_var, weight, bias, training, momentum, eps
            )
        # a variance may exceed float16
        like = (
            self.sums if self.layer.running_mean.dtype == torch.float16 else self.layer.running_mean
        )
        shift, scale = (one.to(batch.device, like.dtype) for one in (self.shift, self.scale))
        gain, offset = (scale, shift) if weight is None else (weight * scale, weight * shift)
        offset = offset if bias is None else offset + bias
        # with a momentum of 1, these two get the statistics of the batch
        mean, variance = torch.zeros_like(scale), torch.zeros_like(scale)
        output = functional.batch_norm(batch, mean, variance, gain, offset, True, 1.0, eps)
        if running_mean is not None and running_var is not None:
            self.sums.add_(torch.stack([mean, variance, torch.ones_like(mean)]).to(self.sums))
            deviation = (variance + eps).sqrt() / scale
            corrected = mean - shift * deviation, (deviation * deviation - eps).relu()
            for running, found in zip((running_mean, running_var), corrected, strict=True):
                # `data` leaves the version alone, as torch's own kernel does
                running.data.copy_(running.to(found).lerp(found, momentum))
        return output


def _is_traced(args: Sequence[Any]) -> bool:
    """Whether the pass makes an export, or runs under `torch.func`, which bars side effects."""
    return (
        torch._C._are_functorch_transforms_active()
        or torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]
        or getattr(torch.compiler, "is_exporting", bool)()  # torch 2.6 lacks it
        or any(isinstance(one, torch.fx.Proxy) for one in args)
    )


class _Interception(TorchFunctionMode):
    def __init__(self, layer: _Layer) -> None:
        self._layer = layer

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is functional.batch_norm:
            return self._layer.batch_norm(*args, **(kwargs or {}))
        return func(*args, **(kwargs or {}))
