"""Watches the optimizers that really step a model's shared parameters.

A program may make a new optimizer at any time, so one hook of torch's, for the whole process, finds
them. Steps that are compiled, replayed from a CUDA graph or written by hand are not seen.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Protocol

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from p2pfl.learning.pytorch.graphs import is_capturing

_watches: list[StepWatch] = []
_lock = threading.Lock()


class StepListener(Protocol):
    """Is called in the thread that steps."""

    def before_step(self, optimizer: Any) -> None:
        """The forward pass is over, and the optimizer is about to write."""

    def after_step(self, optimizer: Any) -> None:
        """It has written, and none of the program's hooks has run yet."""


class StepWatch:
    """Tells its `listeners` of steps, between `begin` and `close`; it keeps no optimizer alive.

    Args:
        is_ours: whether an optimizer trains the model.

    Attributes:
        has_captured: a step was recorded in a graph, so any number of unseen ones may follow.
    """

    def __init__(self, is_ours: Callable[[Any], bool]) -> None:
        self.listeners: list[StepListener] = []
        self.has_captured = False
        self._is_ours = is_ours
        self._hooks: dict[weakref.ref[Any], Sequence[RemovableHandle]] = {}

    def optimizers(self) -> list[Any]:
        """Those that have stepped, the newest last; any thread may call it."""
        return [one for known in self._hooks if (one := known()) is not None]

    def begin(self) -> None:
        """Start watching."""
        with _lock:
            _hook_all_optimizers()
        _watches.append(self)

    def close(self) -> None:
        """Take the hooks off the optimizers."""
        if self in _watches:
            _watches.remove(self)
        for hooks in self._hooks.values():
            for hook in hooks:
                hook.remove()

    def consider(self, optimizer: Any) -> None:
        """Hook an optimizer that is new, in time for the step that it has begun."""
        if weakref.ref(optimizer) in self._hooks or not self._is_ours(optimizer):
            return
        before = optimizer.register_step_pre_hook(self._before)
        after = optimizer.register_step_post_hook(self._after)
        after.hooks_dict_ref().move_to_end(after.id, last=False)
        alive = {known: hooks for known, hooks in self._hooks.items() if known() is not None}
        self._hooks = alive | {weakref.ref(optimizer): (before, after)}

    def _before(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if torch.compiler.is_compiling():
            return None
        if is_capturing():
            self.has_captured = True
            return None
        waiting = self.listeners.copy()

        def tell() -> None:
            while waiting:  # LBFGS calls its closure many times
                waiting.pop(0).before_step(optimizer)

        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if not callable(closure):
            tell()
            return None

        def forward_and_tell(*given: Any, **named: Any) -> Any:
            loss = closure(*given, **named)  # Lightning runs all of `training_step` here
            tell()
            return loss

        if "closure" in kwargs:
            return args, kwargs | {"closure": forward_and_tell}
        return (args[0], forward_and_tell, *args[2:]), kwargs

    def _after(self, optimizer: Any, *_: Any) -> None:
        if not (torch.compiler.is_compiling() or is_capturing()):
            for listener in self.listeners:
                listener.after_step(optimizer)


@cache
def _hook_all_optimizers() -> None:
    """The hook stays, since removing it would break a step that another thread is taking."""

    def find(optimizer: Any, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            for watch in _watches.copy():
                watch.consider(optimizer)

    register_optimizer_step_pre_hook(find)
