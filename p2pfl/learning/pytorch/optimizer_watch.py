"""Measures the steps of torch optimizers in a run by epochs, and scales their weight decay.

It looks just before and after each step. So what a program writes into its weights is no step, and
the program never sees another weight decay than its own. Only `collect` waits for an accelerator.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pfl.core.parameters import Vector
from p2pfl.core.update.optimizer_watch import Steps, sampled, stride_for
from p2pfl.learning.pytorch import optimizer_kinds as kinds
from p2pfl.learning.pytorch.optimizer import learning_rate, parameters_of, unwrapped

_PENDING_MAX = 256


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
        self._seen: set[tuple[type, int]] = set()
        self._steps: Steps | None = None
        self._decays: list[tuple[dict[str, Any], Any]] = []

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self._restore_decay()  # in case the previous step has raised
        if not self.is_on:
            return
        if (probe := self._probes.get(optimizer)) is None:
            probe = self._probes[optimizer] = _Probe(optimizer, self._shared())
        probe.before_step()
        if self.decay_factor != 1:
            for group in (optimizer.param_groups[at] for at in probe.decaying):
                self._decays.append((group, group["weight_decay"]))
                group["weight_decay"] = group["weight_decay"] * self.decay_factor

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self._restore_decay()
        if (probe := self._probes.get(optimizer)) is not None:
            probe.after_step(learning_rate(optimizer))
            if len(probe.pending) >= _PENDING_MAX:
                self.collect()

    def _restore_decay(self) -> None:
        while self._decays:
            group, decay = self._decays.pop()
            group["weight_decay"] = decay

    def collect(self) -> None:
        """Fetch the sizes from the device; after that, any thread may `take` them."""
        stepped = {one: probe for one, probe in self._probes.items() if probe.pending}
        for optimizer, probe in stepped.items():
            kind = type(optimizer), probe.values
            found = probe.read(optimizer)._replace(is_new=kind not in self._seen)
            self._steps = Steps._make(map(max, found, self._steps or found))
            self._seen.add(kind)
            if probe.marks != _marks(optimizer):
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
    """A sample of what one optimizer trains; it is valid while the `marks` stay.

    Attributes:
        decaying: the places of the groups with shared weights and decoupled decay.
        pending: the norm of the sample's movement and the rate, for each step since `read`.
    """

    def __init__(self, optimizer: Any, shared: Sequence[Tensor]) -> None:
        groups, ids = optimizer.param_groups, set(map(id, shared))
        trained = [
            (one, at)
            for at, group in enumerate(groups)
            for one in group.get("params", ())
            if one.requires_grad or one.grad is not None
        ]
        # master weights stand in for the shared ones
        trained = [(one, at) for one, at in trained if id(one) in ids] or trained
        self.marks = _marks(optimizer)
        self.values = sum(one.numel() for one, _ in trained)
        self.is_adaptive = kinds.is_adaptive(optimizer)
        places = {at for _, at in trained}
        self.decaying = [at for at in places if kinds.has_decoupled_decay(optimizer, groups[at])]
        self.pending: list[tuple[Tensor, float]] = []
        self._chosen = [trained[at] for at in sampled([one.shape for one, _ in trained])]
        self._head = self._chosen[-1:]  # the last matrix, and its bias if it has one
        for matrix, _ in self._chosen[-1:]:
            self._head += [pair for pair in trained if pair[0].shape == matrix.shape[:1]][-1:]
        self._views = [_view(one) for one, _ in self._chosen]
        self._before: Tensor | None = None

    def before_step(self) -> None:
        self._before = _joined(self._views) if self._views else None

    def after_step(self, rate: float) -> None:
        if self._before is not None:
            self.pending.append((torch.dist(self._before, _joined(self._views)), rate))
            self._before = None

    def read(self, optimizer: Any) -> Steps:
        norms, rates = zip(*self.pending, strict=True)
        self.pending = []
        root = math.sqrt(sum(map(len, self._views)))
        lengths = [norm / root for norm in torch.stack(norms).cpu().tolist()]
        matrix, bias, *_ = *self._remembered(optimizer), 0.0, 0.0
        inputs = matrix / bias if 0 < bias < math.inf else 0.0
        if self.is_adaptive:
            return Steps(max(lengths), moments=matrix, inputs=inputs)
        gradients = (one / rate for one, rate in zip(lengths, rates, strict=True) if rate)
        return Steps(max(lengths), max(gradients, default=0.0), inputs=inputs)

    def _remembered(self, optimizer: Any) -> list[float]:
        """The sizes of the head's gradients, as the optimizer's state has them."""
        squares = []
        for parameter, at in self._head:
            state = getattr(optimizer, "state", {}).get(parameter, {})
            if memory := kinds.gradient_memory(state, optimizer.param_groups[at]):
                moment, power, factor = memory
                total = moment.sum() if power == 1 else moment.norm().square()
                squares.append(factor * float(total) / moment.numel())
        return [math.sqrt(abs(one)) for one in squares]

    def has_unshared_moments(self, optimizer: Any) -> bool:
        states = (optimizer.state.get(one) for one, _ in self._chosen)
        return any(type(state.get("exp_avg_sq")) is not Tensor for state in states if state)


def sample_of(tensors: Sequence[Tensor]) -> Vector:
    """Return some values of each tensor, in one transfer."""
    return _joined([_view(one) for one in tensors]).cpu().numpy()


def _marks(optimizer: Any) -> list[object]:
    """These change when layers are frozen, added, moved or cast, or a decay is switched on."""
    decays = [bool(group.get("weight_decay")) for group in optimizer.param_groups]
    return [decays, *((one.data_ptr(), one.requires_grad) for one in parameters_of(optimizer))]


def _view(tensor: Tensor) -> Tensor:
    """It goes by the order in memory, so that channels last need no copy."""
    stride = stride_for(tensor.numel())
    return tensor.detach().as_strided([-(-tensor.numel() // stride)], [stride])


def _joined(views: Sequence[Tensor]) -> Tensor:
    device = views[0].device
    return torch.cat([one if one.device == device else one.to(device) for one in views]).float()
