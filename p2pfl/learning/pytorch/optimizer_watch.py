"""Measures the steps of torch optimizers in a run by epochs, and scales their weight decay.

The program never sees another weight decay than its own. After a step the caches are cold, and any
operator of torch takes some 40 microseconds. So a step only keeps the last layer's gradients, and
`collect` measures them together; only that waits for an accelerator.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Sequence
from operator import mul
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.parameters import Vector
from p2pfl.core.update.optimizer_watch import Steps, stride_for
from p2pfl.learning.pytorch import optimizer_kinds as kinds
from p2pfl.learning.pytorch.arrays import is_dense
from p2pfl.learning.pytorch.optimizer import unwrapped

_PENDING_MAX = 64
_WHOLE_MAX = 1 << 15
"""In values: of a gradient that is kept whole."""
_RENEWAL = 200
"""In steps: so soon are layers noticed that were unfrozen or added."""


class TorchOptimizerWatch:
    """An `OptimizerWatch`, and a `StepListener`.

    Args:
        optimizers, shared: return the present optimizers, and the shared parameters.
    """

    def __init__(
        self, optimizers: Callable[[], Sequence[Any]], shared: Callable[[], Sequence[Tensor]]
    ) -> None:
        self.is_on = False
        self.decay_factor = 1.0
        self.is_adaptive = next((kinds.is_adaptive(unwrapped(one)) for one in optimizers()), None)
        self.unshared = ""
        self._optimizers = optimizers
        self._shared = shared
        self._probes = weakref.WeakKeyDictionary[Any, _Probe]()
        self._seen: set[int] = set()
        self._steps: Steps | None = None
        self._decays: list[tuple[dict[str, Any], Any]] = []

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        if self._decays:  # the previous step has raised
            self._restore_decay()
        if not self.is_on:
            return
        probe, groups = self._probes.get(optimizer), optimizer.param_groups
        if probe is None or probe.group_count != len(groups):
            self.collect()
            probe = self._probes[optimizer] = _Probe(optimizer, self._shared())
        if self.decay_factor != 1:
            for at in probe.decoupled:
                self._decays.append((groups[at], decay := groups[at]["weight_decay"]))
                groups[at]["weight_decay"] = decay and decay * self.decay_factor

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        if self._decays:
            self._restore_decay()
        if (probe := self._probes.get(optimizer)) is not None:
            probe.on_step(optimizer)

    def _restore_decay(self) -> None:
        while self._decays:
            group, decay = self._decays.pop()
            group["weight_decay"] = decay

    def collect(self) -> None:
        """Fetch the sizes from the device; after that, any thread may `take` them."""
        stepped = {one: probe for one, probe in self._probes.items() if probe.rates}
        for optimizer, probe in stepped.items():
            found = probe.read()
            if found.gradient and probe.layer not in self._seen:
                found = found._replace(is_new=bool(self._seen))
                self._seen.add(probe.layer)
            self._steps = Steps._make(map(max, found, self._steps or found))
            if probe.is_outdated:
                del self._probes[optimizer]
        if stepped:
            main, probe = max(stepped.items(), key=lambda pair: pair[1].values)
            self.is_adaptive = probe.is_adaptive
            if probe.is_adaptive and probe.has_unshared_moments(main):
                self.unshared = type(main).__name__

    def take(self) -> Steps | None:
        """See `OptimizerWatch`."""
        self.collect()
        steps, self._steps = self._steps, None
        return steps

    def reset(self) -> None:
        """See `OptimizerWatch`."""
        for optimizer in self._optimizers():
            kinds.forget_gradients(unwrapped(optimizer))


class _Probe:
    """What one optimizer trains, and the gradients of its last layer since `read`.

    Attributes:
        decoupled: the places of the groups with shared weights whose decay, if any, is decoupled.
        layer: tells that layer from others.
        rates: those of the last group, in the steps since `read`.
    """

    def __init__(self, optimizer: Any, shared: Sequence[Tensor]) -> None:
        order = {id(one): at for at, one in enumerate(shared)}
        held = [
            (one, at)
            for at, group in enumerate(optimizer.param_groups)
            for one in group.get("params", ())
        ]
        # master weights stand in for the shared ones
        held = [(one, at) for one, at in held if id(one) in order] or held
        groups, places = optimizer.param_groups, sorted({at for _, at in held})
        self.decoupled = [at for at in places if kinds.has_decoupled_decay(optimizer, groups[at])]
        self.group_count, self._last_group = len(groups), max(places, default=0)
        trained = [one for one, _ in held if one.requires_grad or one.grad is not None]
        trained.sort(key=lambda one: order.get(id(one), 0))
        self.values = sum(one.numel() for one in trained)
        self.is_adaptive = kinds.is_adaptive(optimizer)
        self._trained = trained
        self._largest = sorted(trained, key=Tensor.numel)[-2:]
        self.layer = 0
        self._parts: list[_Gradients] = []
        self.rates: list[Any] = []
        self._kept: list[Tensor] = []
        self._norms: list[Tensor] = []
        self._steps = 0

    @property
    def is_outdated(self) -> bool:
        return self._steps >= _RENEWAL

    def on_step(self, optimizer: Any) -> None:
        if not self._steps:  # a task has no gradients before its step
            self._parts = [_Gradients(one) for one in _last_layer(self._trained)]
            self.layer = id(self._parts[0].parameter) if self._parts else 0
        self._steps += 1
        # A GradScaler has a fused optimizer skip a step itself, which leaves the gradients scaled.
        overflows = getattr(optimizer, "found_inf", None)
        for part in self._parts:
            if (kept := part.keep()) is None:  # the layer is frozen by now, or was not used
                kept, self._steps = part.parameter.new_zeros(1), _RENEWAL
            if isinstance(overflows, Tensor):
                kept = kept * (overflows.to(kept.device) == 0)
            self._kept.append(kept)
        self.rates.append(optimizer.param_groups[self._last_group].get("lr"))
        if len(self._kept) >= _PENDING_MAX:
            self._reduce()

    def _reduce(self) -> None:
        if self._kept:
            self._norms += torch._foreach_norm(self._kept)
            self._kept = []

    def read(self) -> Steps:
        self._reduce()
        rates, self.rates = [1.0 if one is None else float(one) for one in self.rates], []
        if not self._parts:
            return Steps(max(rates) if self.is_adaptive else math.inf)
        norms, self._norms = _numbers(self._norms), []
        # a GradScaler skips the steps that are not finite, and the update finds the others
        gradients, *errors = (
            [one if one < math.inf else 0.0 for one in norms[at :: len(self._parts)]]
            for at in range(len(self._parts))
        )
        root = math.sqrt(self._parts[0].parameter.numel())
        length = max(rates) if self.is_adaptive else max(map(mul, rates, gradients)) / root
        return Steps(length, max(gradients), max(errors[0]) if errors else 0.0)

    def has_unshared_moments(self, optimizer: Any) -> bool:
        states = map(optimizer.state.get, self._largest)
        return any(type(state.get("exp_avg_sq")) is not Tensor for state in states if state)


class _Gradients:
    """Those of one parameter."""

    def __init__(self, parameter: Tensor) -> None:
        self.parameter = parameter
        self._is_large = parameter.numel() > _WHOLE_MAX
        self._previous: Tensor | None = None

    def keep(self) -> Tensor | None:
        """Return the present gradient, or its norm if it is large or may be written again.

        A sample would not do: among many classes, it meets those of a batch only now and then.
        """
        if (gradient := self.parameter.grad) is None:
            return None
        if not self._is_large:
            previous, self._previous = self._previous, gradient
            is_fresh = previous is not None and previous is not gradient and gradient._base is None
            if is_fresh and not gradient.requires_grad:
                return gradient
        norm: Tensor = torch.linalg.vector_norm(gradient.detach())
        return norm


def _last_layer(trained: Sequence[Tensor]) -> list[Tensor]:
    """The last matrix that has a gradient, and the last bias if there is one."""
    used = [one for one in trained if one.grad is not None and is_dense(one.grad) and one.numel()]
    matrices = [one for one in used if one.ndim > 1]
    vectors = [one for one in used if one.ndim <= 1]
    fitting = [one for one in vectors if matrices and one.shape == matrices[-1].shape[:1]]
    return matrices[-1:] + (fitting or vectors)[-1:]


class Sampler:
    """Gives some values of each tensor in one transfer, and keeps its views while they hold."""

    def __init__(self) -> None:
        self._places: list[int] = []
        self._views: list[Tensor] = []
        self._arrays: list[Vector] = []

    def __call__(self, tensors: Sequence[Tensor]) -> Vector:
        """Return them as `sample_of_arrays` does."""
        if (places := [one.data_ptr() for one in tensors]) != self._places:
            self._places, self._views = places, [_view(one) for one in tensors]
            is_plain = all(one.is_cpu and one.dtype == torch.float32 for one in tensors)
            self._arrays = [one.numpy() for one in self._views] if is_plain else []
        if self._arrays:
            return np.concatenate(self._arrays)
        return torch.cat(_on_one_device(self._views)).float().cpu().numpy()


def _view(tensor: Tensor) -> Tensor:
    """It goes by the order in memory, so that channels last need no copy."""
    stride = stride_for(tensor.numel())
    return tensor.detach().as_strided([-(-tensor.numel() // stride)], [stride])


def _numbers(scalars: Sequence[Tensor]) -> list[float]:
    if scalars[0].is_cpu:
        return [one.item() for one in scalars]
    return torch.stack(_on_one_device(scalars)).cpu().tolist()


def _on_one_device(tensors: Sequence[Tensor]) -> list[Tensor]:
    device = tensors[0].device
    return [one if one.device == device else one.to(device) for one in tensors]
