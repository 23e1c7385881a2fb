"""Writes the models that a node keeps, as often as the disk's wear allows."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from p2pfl.core.durations import CostPause
from p2pfl.core.results.provenance import HISTORY, SHARED
from p2pfl.ports import Checkpoint, Executor, ModelStore

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_DAY_S = 86_400.0
_WEAR_SHARE = 1 / 3
"""Of `checkpoint_bytes_per_day`, that kept models may write in addition."""
_BURST_MODELS = 8.0
_HISTORY_TIME_SHARE = 0.005
"""Of the time, that writing the history may take."""


class ModelWriter:
    """A token bucket of whole models, whose last token is left to the shared model.

    Attributes:
        pending: the models that wait for their turn, by the reason for keeping them.
        errors: why the latest write has failed, by that reason.
    """

    def __init__(self, node: Components, store: ModelStore, executor: Executor) -> None:
        config, model_bytes = node.config, node.state.x.nbytes
        self.pending: dict[str, Checkpoint] = {}
        self.errors: dict[str, OSError] = {}
        self._config = config
        self._store = store
        self._recorder = node.recorder
        self._clock = node.clock
        self._executor = executor
        self._tokens_per_s = _WEAR_SHARE * config.checkpoint_bytes_per_day / _DAY_S / model_bytes
        self._tokens = _BURST_MODELS
        self._refilled_at = node.clock()
        self._history_pause = CostPause(1 / _HISTORY_TIME_SHARE)
        self._written_at: dict[str, float] = {}

    def may_write(self, reason: str) -> bool:
        """Whether it is the turn of a model that is kept for this reason."""
        now = self._clock()
        earned = self._tokens_per_s * (now - self._refilled_at)
        self._tokens = min(self._tokens + earned, _BURST_MODELS)
        self._refilled_at = now
        pause_s = self._config.checkpoint_every_s
        if reason == HISTORY:
            pause_s = max(pause_s, self._history_pause.seconds)
        is_rested = now - self._written_at.get(reason, -math.inf) >= pause_s
        return is_rested and self._tokens >= (1 if reason == SHARED else 2)

    async def write_pending(self, *, at_once: bool = False) -> None:
        """Write the pending models whose turn it is, or all of them."""
        for reason, model in list(self.pending.items()):
            is_written = (at_once or self.may_write(reason)) and await self.write(model, reason)
            if is_written and self.pending.get(reason) is model:
                del self.pending[reason]

    async def write(
        self, model: Checkpoint, reason: str, keep: Callable[[Checkpoint, str], None] | None = None
    ) -> bool:
        """Write a model now, with `keep` if given; a failure is recorded, and gives False."""
        self._tokens -= 1
        self._written_at[reason] = self._clock()
        try:
            await self._executor(keep or self._store.keep, model, reason)
        except OSError as error:
            self.errors[reason] = OSError(*error.args)  # a traceback would keep the model alive
            if self._config.hides_test_results:  # whether there is a new best depends on them
                log.warning("the %s model is not kept: %s", reason, error)
            else:
                self._recorder.fault("checkpoint", f"the {reason} model is not kept: {error}")
            return False
        self.errors.pop(reason, None)
        self._history_pause.record(self._clock() - self._written_at[reason])
        return True
