"""Has BatchNorm layers train as if their batches had the statistics of all members' data.

A layer still normalises by its batch, which is what lets a network bear raw inputs and high rates.
It then multiplies by a `scale` and adds a `shift`, before its own weight and bias. Those two are r
and d of Batch Renormalization (Ioffe, arXiv:1702.03275).

They enter only the forward pass in training mode, and never a parameter. The running statistics
follow the corrected batches. So in eval mode, and in any copy or file, the plain layer computes
what was trained.

The layer keeps its type, its attributes and its tensors, and only gets two forward hooks. Between
them, a function mode takes its call of `functional.batch_norm`, since a subclass may apply an
activation before it returns. A compiled checkpoint refuses a mode. So in compiled code the second
hook computes the layer's output anew, which it can do only for torch's own `forward`.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch._subclasses.fake_tensor import is_fake
from torch.nn import functional
from torch.nn.modules.batchnorm import _BatchNorm
from torch.overrides import TorchFunctionMode

from p2pfl.core.parameters import Vector
from p2pfl.learning.pytorch.batch_meter import BatchMeter
from p2pfl.learning.pytorch.bus import download, upload
from p2pfl.learning.pytorch.graphs import is_capturing
from p2pfl.learning.pytorch.hooks import (
    has_both_hooks,
    has_global_hooks,
    hook_around,
    is_hooked,
    put_first,
)

_Statistics = tuple[Tensor, Tensor]
"""The means and the variances."""


class CorrectedNorms:
    """The `BatchNorms` of a torch module."""

    def __init__(self, layers: Sequence[_BatchNorm]) -> None:
        self._layers = layers
        self._corrected: list[_CorrectedLayer] = []
        self._has_hooks = False
        self.meter = BatchMeter(layers)
        self.channels = self.meter.channels
        self.is_bypassed = False
        self.momentum_min = 0.0

    def apply(self) -> None:
        """See `BatchNorms`."""
        self.meter.start()
        for one in self._corrected:
            one.apply()
        if self._corrected and not self._has_hooks:
            self._has_hooks = True
            # Code that is compiled already misses a new hook. A whole `torch.compiler.reset` would
            # free the outputs of CUDA graphs, and in some releases import a compiler for seconds.
            if "torch._dynamo" in sys.modules:
                torch._dynamo.reset_code_caches()

    def suspend(self) -> None:
        """See `BatchNorms`; the hooks stay, or compiled code would have to be reset again."""
        self.meter.stop()
        for one in self._corrected:
            one.is_applied = False
        while _THREAD.modes:  # Ctrl-C skips the second hook
            _THREAD.leave()

    def remove(self) -> None:
        """See `BatchNorms`."""
        self.suspend()
        for one in self._corrected:
            one.hooks.close()
        self._has_hooks = False

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Give a block that is corrected as usual, but whose batches are those of another model."""
        sums = [one.sums.clone() for one in self._corrected]
        try:
            yield
        finally:
            for one, own in zip(self._corrected, sums, strict=True):
                one.sums.copy_(own)

    def take_statistics(self) -> Vector:
        """See `BatchNorms`."""
        sums = self.meter.take()
        if self._corrected:  # then the running statistics no longer show this member's batches
            seen = np.concatenate(download([one.sums for one in self._corrected]), 1)
            for one in self._corrected:
                one.sums.zero_()
            is_missed = any(one.was_transformed for one in self._corrected)
            self.is_bypassed = is_missed or bool(sums[2, seen[2] == 0].any())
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
                # in place, or a CUDA graph of `torch.compile` would be recorded anew each time
                one.correction.data.copy_(part)
                one.momentum_min = self.momentum_min


class _CorrectedLayer:
    """One layer's correction.

    Attributes:
        correction: see `BatchNorms.correct_by`.
        momentum_min: see `BatchNorms`.
        hooks: closing it takes them off the layer.
        sums: of the means and the variances of its batches, and their number; (3, channels).
        was_transformed: it has run under `torch.func`, which bars the correction's side effects.
    """

    def __init__(self, layer: Any) -> None:
        self._layer = layer
        self.sums = layer.running_mean.new_zeros(3, len(layer.running_mean), dtype=torch.float32)
        self.correction = self.sums.new_zeros(4, len(layer.running_mean))
        self.is_applied = self.was_transformed = self._is_plain = False
        self.momentum_min = 0.0
        self.hooks = ExitStack()

    def apply(self) -> None:
        layer, self.is_applied = self._layer, True
        self._is_plain = getattr(layer.forward, "__func__", None) is _BatchNorm.forward
        # a script may have cleared them, along with its own
        if not has_both_hooks(layer):
            self.hooks.close()
            self.hooks = hook_around(layer, self._before, self._after)
        put_first(layer)
        if self.sums.device != (device := layer.running_mean.device):
            with torch.inference_mode(False):
                self.sums, self.correction = self.sums.to(device), self.correction.to(device)

    def _is_due(self, layer: Any) -> bool:
        return bool(layer.training and self.is_applied and is_hooked(layer))

    def _before(self, layer: Any, args: Sequence[Any]) -> None:
        if self._is_due(layer) and not torch.compiler.is_dynamo_compiling():
            self.was_transformed |= torch._C._are_functorch_transforms_active()
            if not _is_traced(args):
                _THREAD.enter(_Interception(layer, self._batch_norm))

    def _after(
        self, layer: Any, args: Sequence[Any], output: Tensor, *, is_global: bool = False
    ) -> Tensor:
        # after a graph break, one hook may be compiled and the other not
        if _THREAD.modes and _THREAD.modes[-1].layer is layer:
            if not is_global:
                _THREAD.leave()
            return output
        # only the first hook may repeat the pass, or another's result would be lost
        if has_global_hooks() and not is_global:
            return output
        if self._is_due(layer) and self._is_plain and not _is_traced(args):
            has_batch = args and output is not None and output.numel()  # None after an error
            return self._once_more(layer, args[0]) if has_batch else output
        return output

    def _batch_norm(
        self,
        layer: Any,
        batch: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        training: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
    ) -> Tensor:
        """Stand in for `functional.batch_norm` within a layer's forward pass."""
        is_own = running_mean is None or running_mean is layer.running_mean
        if not (training and is_own and batch.numel() and batch.shape[1] == self.sums.shape[1]):
            return functional.batch_norm(
                batch, running_mean, running_var, weight, bias, training, momentum, eps
            )
        output, own, pooled = self._normalised(layer, batch, weight, bias, eps)
        if running_mean is not None and running_var is not None:
            self._count(*own)
            for running, found in zip((running_mean, running_var), pooled, strict=True):
                # `data` leaves the version alone, as torch's own kernel does
                running.data.copy_(running.to(found).lerp(found, max(momentum, self.momentum_min)))
        return output

    def _once_more(self, layer: Any, batch: Tensor) -> Tensor:
        """Replace the output of a plain pass, and what that has added to the running statistics."""
        output, own, pooled = self._normalised(layer, batch, layer.weight, layer.bias, layer.eps)
        if layer.track_running_stats and layer.running_mean is not None:
            self._count(*own)
            momentum = 1 / layer.num_batches_tracked if layer.momentum is None else layer.momentum
            mean, variance = layer.running_mean.data, layer.running_var.data
            mean.add_(momentum * (pooled[0] - own[0]))
            variance.add_(momentum * (pooled[1] - own[1])).relu_()
            if self.momentum_min and (layer.momentum or 0) < self.momentum_min:
                # the share of the remaining way that makes up the difference
                rest = 1 - (1 - self.momentum_min) / (1 - momentum)
                rest = rest.clamp(min=0) if isinstance(rest, Tensor) else rest
                mean.add_(rest * (pooled[0] - mean))
                variance.add_(rest * (pooled[1] - variance))
        return output

    def _normalised(
        self, layer: Any, batch: Tensor, weight: Tensor | None, bias: Tensor | None, eps: float
    ) -> tuple[Tensor, _Statistics, _Statistics]:
        """Return the corrected output, the batch's statistics, and the pooled ones."""
        known = layer.running_var if weight is None else weight
        dtype = batch.dtype if known is None else known.dtype
        dtype = torch.float32 if dtype == torch.float16 else dtype  # a variance may exceed float16
        shift, scale, slope, intercept = self.correction.to(batch.device, dtype).unbind()
        gain, offset = (scale, shift) if weight is None else (weight * scale, weight * shift)
        offset = offset if bias is None else offset + bias
        # with a momentum of 1, these two get the statistics of the batch
        mean, variance = torch.zeros_like(scale), torch.zeros_like(scale)
        output = functional.batch_norm(batch, mean, variance, gain, offset, True, 1.0, eps)
        pooled = intercept.addcmul(slope, variance + eps)
        return output, (mean, variance), (mean - shift * pooled.sqrt(), (pooled - eps).relu())

    def _count(self, mean: Tensor, variance: Tensor) -> None:
        self.sums.add_(torch.stack([mean, variance, torch.ones_like(mean)]).to(self.sums))


class _Interception(TorchFunctionMode):
    """Hands one layer's calls of `functional.batch_norm` to another function."""

    def __init__(self, layer: Any, batch_norm: Callable[..., Tensor]) -> None:
        self.layer, self._batch_norm = layer, batch_norm

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is functional.batch_norm:
            return self._batch_norm(self.layer, *args, **(kwargs or {}))
        return func(*args, **(kwargs or {}))


class _OpenModes(threading.local):
    """Torch keeps a stack of modes for each thread, and these are the interceptions on it."""

    def __init__(self) -> None:
        self.modes: list[Any] = []

    def enter(self, mode: Any) -> None:
        self.modes.append(mode.__enter__())

    def leave(self) -> None:
        self.modes.pop().__exit__(None, None, None)


_THREAD = _OpenModes()


def _is_exporting() -> bool:
    """This runs uncompiled, since torch 2.11 compiles its own function to True."""
    return torch.compiler.is_exporting()


# as `torch.compiler.assume_constant_result`, which would import the compiler
vars(_is_exporting)["_dynamo_marked_constant"] = True


def _is_traced(args: Sequence[Any]) -> bool:
    """Whether the pass is being recorded, has no values, or runs under `torch.func`."""
    if torch._C._are_functorch_transforms_active():
        return True
    if torch.compiler.is_dynamo_compiling():
        return _is_exporting()
    if is_capturing():  # a graph would go on using the correction's tensors after they are freed
        return True
    return torch.jit.is_tracing() or any(  # type: ignore[attr-defined, no-untyped-call]
        isinstance(one, torch.fx.Proxy) or is_fake(one) or getattr(one, "is_meta", False)
        for one in args
    )
