"""Lets Hugging Face's `Trainer` go through its loader as often as the swarm needs.

Before any hook of a training runs, the Trainer fixes two numbers: its steps, from which it builds
the schedule, and its passes through the loader. A fast device needs more passes, but the same
schedule. So only the Trainer's own loop gets no limit, as over a stream; its arguments and its
state keep their values. A Trainer without the callback still stops at its last step.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

from transformers import Trainer

from p2pfl.integrations.overrides import Overrides

_PLANNING = "set_initial_training_values"


def calling_trainer() -> Any:
    """Return the Trainer whose hook is running, or None; it does not pass itself to callbacks."""
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back
    return frame and frame.f_locals["self"]


def open_end(trainer: Any) -> None:
    """Take the limit on passes out of all its trainings."""
    passes = 0

    def plan(method: Callable[..., Any], *arguments: Any, **options: Any) -> tuple[Any, ...]:
        nonlocal passes
        passes, *others = method(*arguments, **options)
        return sys.maxsize, *others

    def begin(method: Callable[..., Any], args: Any, state: Any, *others: Any, **more: Any) -> Any:
        state.num_train_epochs = passes or state.num_train_epochs
        return method(args, state, *others, **more)

    overrides = Overrides()
    overrides.add(trainer, _PLANNING, plan)
    overrides.add(trainer.callback_handler, "on_train_begin", begin)


def is_open(trainer: Any) -> bool:
    """Whether `open_end` was called for it."""
    return _PLANNING in vars(trainer)
