"""Joins a swarm from Hugging Face's `Trainer`: `callbacks=[SwarmCallback("kitchen")]`."""

from __future__ import annotations

from typing import Any

from transformers import TrainerCallback

from p2pfl.errors import ConfigError
from p2pfl.loop import Swarm, join


class SwarmCallback(TrainerCallback):
    """Trains in a swarm; evaluations, checkpoints and the final model have the mixed weights.

    Args:
        swarm, options: as for `p2pfl.join`.

    Attributes:
        swarm: the handle to the node, once training has begun.
    """

    def __init__(self, swarm: str | None = None, **options: Any) -> None:
        self.swarm: Swarm | None = None
        self._name, self._options, self._loss = swarm, options, None

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if args.world_size > 1:
            raise ConfigError(f"world size is {args.world_size}, expected 1: run a node per GPU")
        self.swarm = join(self._name, given["model"], given["optimizer"], **self._options)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.swarm:
            self.swarm.step(self._loss)
            self.on_epoch_end(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.swarm and (control.should_evaluate or control.should_save):
            self.swarm.sync()

    def on_log(self, args: Any, state: Any, control: Any, logs: Any, **_: Any) -> None:
        self._loss = logs.get("loss", self._loss)
        if self.swarm and "eval_loss" in logs:
            accuracy = logs.get("eval_accuracy")
            is_share = isinstance(accuracy, float) and 0 <= accuracy <= 1
            self.swarm.report(accuracy if is_share else None, logs["eval_loss"])

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.swarm:
            self.swarm.close(sync=not args.load_best_model_at_end)
