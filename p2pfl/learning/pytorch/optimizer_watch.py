"""Finds the kind of the torch optimizers in a run by epochs, and scales their weight decay.

The program never sees another weight decay than its own.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from p2pfl.learning.pytorch import optimizer_kinds as kinds
from p2pfl.learning.pytorch.frozen_gradients import FrozenGradients
from p2pfl.learning.pytorch.optimizer import unwrapped


class TorchOptimizerWatch:
    """An `OptimizerWatch`, and a `StepListener`.

    Args:
        optimizers, shared: return the present optimizers, and the shared parameters.
    """

    def __init__(
        self, optimizers: Callable[[], Sequence[Any]], shared: Callable[[], Sequence[Tensor]]
    ) -> None:
        self.decay_factor = 1.0
        self.is_adaptive = next((kinds.is_adaptive(unwrapped(one)) for one in optimizers()), None)
        self.unshared = ""
        self.first_gradients = 1
        self.measures_gradients = self.clips_gradients = self.has_seen_steps = False
        self._optimizers = optimizers
        self._shared = shared
        self._groups = weakref.WeakKeyDictionary[Any, _Groups]()
        self._decays: list[tuple[dict[str, Any], Any]] = []

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self._restore_decay()  # in case the previous step has raised
        known, groups = self._groups.get(optimizer), optimizer.param_groups
        if known is None or known.count != len(groups):
            known = self._groups[optimizer] = _Groups(optimizer, self._shared())
        self.has_seen_steps = True
        if self.measures_gradients:
            known.gradients.before_step(
                optimizer, clips=self.clips_gradients, first=self.first_gradients
            )
        if self.decay_factor != 1:
            for at in known.decoupled:
                self._decays.append((groups[at], decay := groups[at]["weight_decay"]))
                groups[at]["weight_decay"] = decay and decay * self.decay_factor

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`; the optimizer that trains the most values decides the kind."""
        self._restore_decay()
        known = self._groups.get(optimizer)
        if known and all(known.values >= one.values for one in self._groups.values()):
            self.is_adaptive = known.is_adaptive
            if known.is_adaptive and known.has_unshared_moments(optimizer):
                self.unshared = type(optimizer).__name__

    def _restore_decay(self) -> None:
        while self._decays:
            group, decay = self._decays.pop()
            group["weight_decay"] = decay

    def reset(self) -> None:
        """See `OptimizerWatch`."""
        for optimizer in self._optimizers():
            kinds.forget_gradients(unwrapped(optimizer))


class _Groups:
    """What one optimizer trains.

    Attributes:
        decoupled: the places of the groups with shared weights whose decay, if any, is decoupled.
    """

    def __init__(self, optimizer: Any, shared: Sequence[Tensor]) -> None:
        groups, ids = optimizer.param_groups, set(map(id, shared))
        held = [(one, at) for at, group in enumerate(groups) for one in group.get("params", ())]
        # master weights stand in for the shared ones
        held = [(one, at) for one, at in held if id(one) in ids] or held
        places = sorted({at for _, at in held})
        self.count = len(groups)
        self.gradients = FrozenGradients()
        self.decoupled = [at for at in places if kinds.has_decoupled_decay(optimizer, groups[at])]
        trained = [one for one, _ in held if one.requires_grad or one.grad is not None]
        self.values = sum(one.numel() for one in trained)
        self.is_adaptive = kinds.is_adaptive(optimizer)
        self._largest = sorted(trained, key=Tensor.numel)[-2:]

    def has_unshared_moments(self, optimizer: Any) -> bool:
        states = map(optimizer.state.get, self._largest)
        return any(type(state.get("exp_avg_sq")) is not Tensor for state in states if state)
