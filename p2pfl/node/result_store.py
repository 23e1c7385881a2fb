"""Writes the models that a node keeps, among them those that a run has agreed on."""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.core.durations import CostPause
from p2pfl.core.limits import wear_bytes_per_day
from p2pfl.core.parameters import Vector
from p2pfl.core.results.blocks import standard_error
from p2pfl.core.results.provenance import DAY_S, HISTORY, SEALED, SHARED, Provenance, Sealed
from p2pfl.core.results.score import Score
from p2pfl.core.results.seal import Seal
from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import Checkpoint, Evaluation, Executor, ModelStore, Scratch
from p2pfl.runtime.work import copying

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_WEAR_SHARE = 1 / 3
"""Of `checkpoint_bytes_per_day`, that kept models may write in addition."""
_BURST_MODELS = 8.0
_HISTORY_TIME_SHARE = 0.005
"""Of the time, that writing the history may take."""


class ModelWriter:
    """Writes models as often as the disk's wear allows.

    It is a token bucket of whole models, whose last token is left to the shared model.

    Attributes:
        pending: the models that wait for their turn, by the reason for keeping them.
        errors: why the latest write has failed, by that reason.
    """

    def __init__(self, node: Components, store: ModelStore, executor: Executor) -> None:
        config, model_bytes = node.config, node.state.weights.nbytes
        self.pending: dict[str, Checkpoint] = {}
        self.errors: dict[str, OSError] = {}
        self._config = config
        self._store = store
        self._recorder = node.recorder
        self._clock = node.clock
        self._executor = executor
        bytes_per_day = _WEAR_SHARE * wear_bytes_per_day(config, model_bytes)
        self._tokens_per_s = bytes_per_day / DAY_S / model_bytes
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


class ResultStore:
    """Writes sealed models, and remembers the last one.

    Attributes:
        sealed: the model of the highest seal that this node has stored. It may have another
            layout than the node, since a table's layout changes with its spec.
        score_history: returns the `Provenance.score_history` of the node's present run.
        test_set: the `Score.test_set` of the node's present test data.
        today: returns the Unix seconds by which models and seals are dated.
    """

    def __init__(self, node: Components, store: ModelStore, writer: ModelWriter) -> None:
        self._config = node.config
        self._store = store
        self._writer = writer
        self._state = node.state
        self._learner = node.learner
        self.today = node.today
        self.score_history: Callable[[], str] = lambda: ""
        self.test_set = 0.0
        self.sealed: Checkpoint | None = None
        try:
            self.sealed = store.load(SEALED) if store.is_enabled else None
        except StateError as error:
            log.warning("the node starts without its last sealed model: %s", error)
        except ConfigError:
            pass  # it has none yet
        if self.sealed is not None:
            self.sealed = in_scratch(self.sealed, node.scratch)

    def now(self) -> float:
        """Return the Unix seconds by which stored models are ordered."""
        return self._store.now()

    @property
    def disk_fault(self) -> str:
        """Why the latest sealed model is not stored, and the fix; empty if it is.

        Members read this in the status, so it names no path.
        """
        error = self._writer.errors.get(SEALED)
        if error is None:
            return ""
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return "this site's disk is full; make room for its state directory"
        why = f" ({error.strerror})" if error.strerror else ""
        return f"this site's disk is not writable{why}; check its state directory"

    async def keep_sealed(self, weights: Vector, seal: Seal, found: Evaluation | None) -> bool:
        """Write a seal's model, with this node's evaluation of it; return False if that failed."""
        score = None if found is None else self.score_of(found)
        before = self.sealed.provenance if self.sealed else None
        if score is None and before and before.sealed and before.sealed.model_id == seal.model_id:
            score = before.score
        model = self.model(weights, self._provenance(seal, score))
        is_written = await self._writer.write(model, SEALED)
        if is_written:
            self.sealed = model
        return is_written

    async def reseal(self, seal: Seal) -> bool:
        """Store a later seal of the stored model, which may be of an earlier spec than the node."""
        assert self.sealed is not None
        model = replace(
            self.sealed, provenance=self._provenance(seal, self.sealed.provenance.score)
        )
        is_written = await self._writer.write(model, SEALED, self._store.keep_again)
        if is_written:
            self.sealed = model
        return is_written

    def _provenance(self, seal: Seal, score: Score | None) -> Provenance:
        candidate, trainers = seal.candidate, seal.trainers
        before = self.sealed.provenance if self.sealed else None
        stored = before.score_history if before and before.run == candidate.run else ""
        return Provenance(
            self.now(),
            candidate.age,
            trainers,
            0,
            score,
            Sealed.of(seal),
            candidate.run,
            trainers,
            clock_at=self.today(),
            score_history=self.score_history() or stored,
        )

    async def keep(self, weights: Vector, provenance: Provenance, reason: str) -> None:
        """Write a model that has no seal; a failure is recorded in the journal."""
        await self._writer.write(self.model(weights, provenance), reason)

    def model(self, weights: Vector, provenance: Provenance) -> Checkpoint:
        """Join weights with the learner's own state, without which they could not predict."""
        own = self._learner.state_without_moments()
        steps = self._state.own_steps
        return Checkpoint(
            weights, None, None, provenance.age, steps, 0, learner=own, provenance=provenance
        )

    def score_of(self, found: Evaluation) -> Score | None:
        """Return the score that is stored with a model; None if no figure is finite."""
        accuracy = _finite(found.accuracy)
        loss = _finite(found.loss)
        monitor = found.monitor and (*found.monitor, float(found.figure(found.monitor[0])))
        if self._learner.is_loop and accuracy is not None:  # a loop's `best` is its most accurate
            monitor = "accuracy", "max", accuracy
        if (accuracy is None and loss is None) or (monitor and not math.isfinite(monitor[2])):
            return None
        return Score(
            accuracy,
            loss,
            int(found.samples),
            has_all_classes=found.has_all_classes,
            is_private=self._config.hides_test_results,
            test_set=self.test_set,
            monitor=monitor,
            error=standard_error(found.blocks)[0],
        )


def in_scratch(model: Checkpoint, scratch: Scratch) -> Checkpoint:
    """Move the weights of a model that was loaded at the start out of memory, if it is large."""
    weights = scratch(model.weights.nbytes).view("float32")
    for _ in copying(model.weights, weights):
        pass
    return replace(model, weights=weights)


def _finite(figure: float | None) -> float | None:
    """Return a plain float, since a user's learner may give one of numpy."""
    return float(figure) if figure is not None and math.isfinite(figure) else None
