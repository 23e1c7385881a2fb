"""The optimizers of a joined loop, saved, restored and rolled back as one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from p2pfl.learning.pytorch.arrays import is_dense
from p2pfl.learning.pytorch.moments import Moments, restore_moments
from p2pfl.learning.pytorch.optimizer import unwrapped
from p2pfl.learning.pytorch.tensors import placement
from p2pfl.ports import OPTIMIZER, State, with_prefix


class LoopOptimizers:
    """The first one's moments are named as those of a single optimizer, the others' `N/...`.

    Args:
        in_use: returns them; only those at the start are saved, since a restart joins with those.
    """

    def __init__(self, in_use: Callable[[], Sequence[Any]]) -> None:
        self._in_use = in_use
        self._all = [(optimizer, Moments()) for optimizer in in_use()]

    def capture(self, *, must_copy: bool) -> None:
        """Note the moments; see `Moments.capture`."""
        for optimizer, moments in self._all:
            moments.capture(optimizer, must_copy=must_copy)

    def read(self) -> State:
        """The captured moments; any thread may call it."""
        return {
            _prefix(number) + name: array
            for number, (_, moments) in enumerate(self._all)
            for name, array in with_prefix(moments.read(), OPTIMIZER).items()
        }

    def restore(self, state: State) -> None:
        """Load the saved moments that fit."""
        for number, (optimizer, _) in enumerate(self._all):
            arrays = with_prefix(state, _prefix(number))
            if "index" in arrays:
                own = {OPTIMIZER + name: a for name, a in arrays.items() if "/" not in name}
                restore_moments(optimizer, own)
                _restore_again_if_moved(unwrapped(optimizer), own)

    def clear_non_finite(self) -> None:
        """Mend the moments after the weights were rolled back."""
        for optimizer in self._in_use():
            Moments.clear_non_finite(optimizer)
        self.capture(must_copy=False)  # which frees those that an optimizer has given up


def _restore_again_if_moved(optimizer: Any, saved: State) -> None:
    """Let restored moments follow a model that is moved or cast before its first step.

    A program's first start works without this, since that step makes the moments.
    """
    # the wrapper of Opacus inherits the method for hooks, but cannot keep any
    inner = unwrapped(getattr(optimizer, "original_optimizer", optimizer))
    if not (hasattr(inner, "register_step_pre_hook") and optimizer.state):
        return
    parameters = [one for group in optimizer.param_groups for one in group["params"]]
    placed = _storage(parameters)
    pending = [(optimizer.state, saved)]

    def before_step(stepping: Any, *_: Any) -> None:
        if not pending:  # torch does not let a hook remove itself
            return
        restored, arrays = pending.pop()
        # a program that has loaded or cleared the moments since then keeps its own
        if restored and stepping.state is restored and _storage(parameters) != placed:
            restored.clear()
            restore_moments(optimizer, arrays)

    inner.register_step_pre_hook(before_step)


def _storage(parameters: Sequence[Any]) -> object:
    """Their devices, types and memory formats."""
    return placement(parameters), [one.is_contiguous() for one in parameters if is_dense(one)]


def _prefix(number: int) -> str:
    return f"{OPTIMIZER}{number}/" if number else OPTIMIZER
