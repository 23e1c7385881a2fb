"""Joins a swarm from Lightning's `Trainer`: `callbacks=[SwarmCallback("kitchen")]`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lightning.pytorch import Callback

from p2pfl.errors import ConfigError
from p2pfl.loop import Swarm, join


class SwarmCallback(Callback):
    """Trains in a swarm; validation, checkpoints and the final model have the mixed weights.

    Args:
        swarm, options: as for `p2pfl.join`.

    Attributes:
        swarm: the handle to the node, once training has begun.
    """

    def __init__(self, swarm: str | None = None, **options: Any) -> None:
        self.swarm: Swarm | None = None
        self._name, self._options, self._step = swarm, options, 0

    def on_train_start(self, trainer: Any, module: Any) -> None:
        if trainer.world_size > 1:
            raise ConfigError(f"world size is {trainer.world_size}, expected 1: run a node per GPU")
        self.swarm = join(self._name, module, trainer.optimizers[0], **self._options)
        self._step = trainer.global_step

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        if self.swarm and trainer.global_step > self._step:  # not while gradients accumulate
            self._step = trainer.global_step
            self.swarm.step(outputs.get("loss") if isinstance(outputs, Mapping) else outputs)

    def on_validation_start(self, *_: Any) -> None:
        if self.swarm:
            self.swarm.sync()

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        logged = {k: float(v) for k, v in trainer.callback_metrics.items() if k.startswith("val")}
        for name in [name for name in logged if name[4:] in ("acc", "accuracy", "loss")]:
            if name.endswith("loss") or 0 <= logged[name] <= 1:
                logged["loss" if name.endswith("loss") else "accuracy"] = logged.pop(name)
        if self.swarm:
            self.swarm.report(**logged)

    def on_train_end(self, *_: Any) -> None:
        if self.swarm:
            self.swarm.close()

    on_save_checkpoint = on_validation_start  # its state dict shares the model's memory
    on_exception = on_train_end
