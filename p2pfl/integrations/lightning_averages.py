"""Has Lightning's `WeightAveraging` average the common model, and not this member's own weights.

It is updated for the swarm's steps, so that a decay spans the same part of the run on all devices.
Nobody waits for that, so the members' averages are close, but not equal.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pfl.integrations.overrides import Overrides
from p2pfl.loop.trainer.run import TrainerRun

_AVERAGING = {"WeightAveraging", "StochasticWeightAveraging"}
"""Older releases lack the first."""


def is_averaging(callback: Any) -> bool:
    """Whether this callback ends with an average of the weights."""
    return any(kind.__name__ in _AVERAGING for kind in type(callback).mro())


def follow_common_model(callback: Any, run: TrainerRun, overrides: Overrides) -> None:
    """Take over the updates of a `WeightAveraging`, which must come after `SwarmCallback`."""
    averaged = run.common_position

    def on_batch_end(method: Callable[..., None], trainer: Any, module: Any, *others: Any) -> None:
        nonlocal averaged
        steps = range(averaged, run.common_position)
        averaged = steps.stop
        if not run.has_company:
            method(trainer, module, *others)
        elif updates := sum(bool(callback.should_update(step_idx=step)) for step in steps):
            with run.common_model():
                for _ in range(updates):
                    callback._average_model.update_parameters(module)

    def on_epoch_end(method: Callable[..., None], trainer: Any, module: Any) -> None:
        with run.common_model():
            method(trainer, module)

    overrides.add(callback, "on_train_batch_end", on_batch_end)
    overrides.add(callback, "on_train_epoch_end", on_epoch_end)
