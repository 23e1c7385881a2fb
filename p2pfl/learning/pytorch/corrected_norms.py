"""Has BatchNorm layers train as if their batches had the statistics of all members' data.

A layer still normalises by its batch, which is what lets a network bear raw inputs and high rates.
It then multiplies by a `scale` and adds a `shift`, before its own weight and bias. Those two are r
and d of Batch Renormalization (Ioffe, arXiv:1702.03275).

They enter only the forward pass in training mode, and never a parameter. The running statistics
follow the corrected batches. So in eval mode, and in any copy or file, the plain layer computes
what was trained.

The layer keeps its type and its methods. Its `running_mean` becomes a tensor subclass, whose
`__torch_function__` gets the calls of `functional.batch_norm`. A forward hook would not do: a
compiled model misses a new one, and a subclass may have applied its activation by then.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.modules.batchnorm import _BatchNorm

from p2pfl.core.parameters import Vector
from p2pfl.learning.pytorch.batch_meter import BatchMeter
from p2pfl.learning.pytorch.bus import download, upload


class CorrectedNorms:
    """The `BatchNorms` of a torch module."""

    def __init__(self, layers: Sequence[_BatchNorm]) -> None:
        self._layers = layers
        self._corrected: list[_CorrectedLayer] = []
        self.meter = BatchMeter(layers)
        self.channels = self.meter.channels
        self.is_bypassed = False

    def apply(self) -> None:
        """See `BatchNorms`."""
        self.meter.start()
        for one in self._corrected:
            one.apply()

    def remove(self) -> None:
        """See `BatchNorms`."""
        self.meter.stop()
        for one in self._corrected:
            one.remove()

    def take_statistics(self) -> Vector:
        """See `BatchNorms`."""
        sums = self.meter.take()
        if self._corrected:  # then the running statistics no longer show this member's batches
            seen = np.concatenate(download([one.sums for one in self._corrected]), 1)
            for one in self._corrected:
                one.sums.zero_()
            self.is_bypassed = bool(sums[2, seen[2] == 0].any())
            sums = np.where(seen[2] > 0, seen, sums)
        means, variances, batches = sums
        eps = np.repeat([one.eps for one in self._layers], self.channels)
        with np.errstate(all="ignore"):
            deviations = np.sqrt(np.maximum(variances / batches, 0) + eps)
            return np.array([means / batches, deviations], np.float32)

    def correct_by(self, correction: Vector) -> None:
        """See `BatchNorms`."""
        with torch.inference_mode(False):
            self._corrected = self._corrected or [_CorrectedLayer(one) for one in self._layers]
            (whole,) = upload([correction], self._corrected[0].sums.device)
            parts = whole.split_with_sizes(self.channels, 1)
            for one, part in zip(self._corrected, parts, strict=True):
                one.correction = part.to(one.sums.device, copy=True)


class _CorrectedLayer:
    """One layer's correction.

    Attributes:
        correction: see `BatchNorms.correct_by`.
        sums: of the means and the variances of its batches, and their number; (3, channels).
        plain_mean: an ordinary tensor with the memory of the running mean.
    """

    correction: Tensor

    def __init__(self, layer: Any) -> None:
        self._layer = layer
        self._buffer = layer.running_mean
        self.plain_mean = self._buffer.detach()
        self.sums = self.plain_mean.new_zeros(3, len(self._buffer), dtype=torch.float32)

    def apply(self) -> None:
        buffer = self._layer.running_mean  # moving or casting a model replaces it
        self.plain_mean = buffer.detach()
        if type(buffer) is Tensor:
            self.remove()
            with torch.inference_mode(False):
                self.sums = self.sums.to(buffer.device)
                self.correction = self.correction.to(buffer.device)
            self._buffer, vars(buffer)["corrected"] = buffer, self
            self._retype(_RunningMean)

    def remove(self) -> None:
        if isinstance(self._buffer, _RunningMean):
            self._retype(Tensor)
            del self._buffer.corrected

    def _retype(self, kind: type[Tensor]) -> None:
        self._buffer.__class__ = kind  # in place, since the script may hold the buffer
        if self._layer.running_mean is self._buffer:
            # a model that torch 2.6 has compiled looks at a buffer's type only after an assignment
            self._layer.running_mean = self.plain_mean
            self._layer.running_mean = self._buffer

    def batch_norm(
        self,
        batch: Tensor,
        running_mean: Tensor,
        running_var: Tensor,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        training: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
    ) -> Tensor:
        if not (training and batch.numel()):
            return functional.batch_norm(
                batch, running_mean, running_var, weight, bias, training, momentum, eps
            )
        # a variance may exceed float16
        dtype = torch.float32 if running_var.dtype == torch.float16 else running_var.dtype
        shift, scale, slope, intercept = self.correction.to(batch.device, dtype).unbind()
        gain, offset = (scale, shift) if weight is None else (weight * scale, weight * shift)
        offset = offset if bias is None else offset + bias
        # with a momentum of 1, these two get the statistics of the batch
        mean, variance = torch.zeros_like(scale), torch.zeros_like(scale)
        output = functional.batch_norm(batch, mean, variance, gain, offset, True, 1.0, eps)
        self.sums.add_(torch.stack([mean, variance, torch.ones_like(mean)]).to(self.sums))
        pooled = intercept.addcmul(slope, variance + eps)
        corrected = mean - shift * pooled.sqrt(), (pooled - eps).relu()
        for running, found in zip((running_mean, running_var), corrected, strict=True):
            # `data` leaves the version alone, as torch's own kernel does
            running.data.copy_(running.to(found).lerp(found, momentum))
        return output


class _RunningMean(Tensor):
    """Hands `functional.batch_norm` to a correction. All results and copies are plain tensors."""

    corrected: _CorrectedLayer

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunctionSubclass():
            if getattr(torch.compiler, "is_exporting", bool)():  # torch 2.6 lacks it
                return func(*args, **kwargs)
            if func is functional.batch_norm and not _is_traced(args):
                mean = args[1] if len(args) > 1 else kwargs["running_mean"]
                func = mean.corrected.batch_norm if isinstance(mean, cls) else func
            # compiled graphs and torch's dispatch modes refuse a subclass that they do not know
            if torch.compiler.is_compiling() or torch._C._len_torch_dispatch_stack():
                return func(*_plain(args), **{key: _plain(one) for key, one in kwargs.items()})
            result = func(*args, **kwargs)
            if args and isinstance(args[0], cls):  # assigning to `data` gives it other memory
                args[0].corrected.plain_mean = args[0].detach()
            return result

    def __deepcopy__(self, memo: Any) -> Tensor:
        return copy.deepcopy(self._as_plain(), memo)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._as_plain().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def _as_plain(self) -> Tensor:
        """Keep the attributes that the script or a library has set."""
        plain = self.detach()
        vars(plain).update(vars(self))
        del vars(plain)["corrected"]
        return plain


def _plain(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)([_plain(one) for one in value])
    return value.corrected.plain_mean if isinstance(value, _RunningMean) else value


def _is_traced(args: Sequence[Any]) -> bool:
    """Whether the pass is being recorded, or runs under `torch.func`, which bars side effects."""
    return (
        torch._C._are_functorch_transforms_active()
        or torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]
        or any(isinstance(one, torch.fx.Proxy) for one in args)
    )
