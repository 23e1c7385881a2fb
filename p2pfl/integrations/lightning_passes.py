"""Makes one epoch of Lightning out of as many batches as the swarm's epoch gives this member.

A fast device begins its loader anew within the epoch, and a slow one goes on in the next where it
has stopped. `batch_idx` starts at 0 each time, so it stays below the loader's length.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pfl.errors import ConfigError
from p2pfl.integrations.overrides import Overrides


def is_stopping(trainer: Any) -> bool:
    """Whether the trainer was told to stop, and may do so."""
    return bool(trainer.should_stop and trainer.fit_loop._can_stop_early)


class LightningPasses:
    """Acts through the methods that it adds to `overrides`.

    Attributes:
        is_endless: an epoch lasts until `end_epoch`; else it is one pass, as in the plain trainer.
    """

    def __init__(self, trainer: Any, epoch_steps: int, overrides: Overrides) -> None:
        self.is_endless = False
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._epoch_steps = epoch_steps
        self._is_ended = False
        self._fetcher: Any = None
        self._stopped_at = 0  # the batches of an unfinished pass
        overrides.add(self._loop, "run", self._run_epoch)
        overrides.add(self._loop, "on_run_start", self._open_pass)

    def end_epoch(self) -> None:
        """Make the present batch the last of its epoch."""
        self._is_ended = self._loop.batch_progress.is_last_batch = True

    def check_length(self, steps: int) -> None:
        """Raise a `ConfigError` unless a pass has the steps that were planned."""
        if steps != self._epoch_steps:
            raise ConfigError(
                f"SwarmCallback: wait_for= has planned epochs of {self._epoch_steps:,} steps, "
                f"but this one has {steps:,}; keep loader and accumulation the same, or give "
                "members= and steps= instead"
            )

    def _run_epoch(self, run_pass: Callable[[Any], None], fetcher: Any) -> None:
        trainer, self._is_ended = self._trainer, False
        while True:
            is_whole = not (self._stopped_at or self._loop.restarting)
            began_at = trainer.global_step
            run_pass(fetcher)
            steps = trainer.global_step - began_at
            self._stopped_at = fetcher.fetched if self._is_ended and not fetcher.done else 0
            if self._is_ended or is_stopping(trainer) or trainer.global_step == trainer.max_steps:
                return
            if is_whole and self._epoch_steps:
                self.check_length(steps)
            if not (self.is_endless and steps):  # Lightning may resume with an empty epoch
                return

    def _open_pass(self, method: Callable[[Any], None], fetcher: Any) -> None:
        before, self._fetcher = self._fetcher, fetcher
        # in epoch 0, Lightning takes the loader to be freshly opened
        if before is None or (self._trainer.current_epoch and not self.is_endless):
            method(fetcher)
        elif fetcher is not before:  # the trainer has reloaded it
            for _ in range(self._stopped_at):
                next(fetcher, None)
        elif not self._stopped_at:
            iter(fetcher)
