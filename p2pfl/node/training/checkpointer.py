"""When a node writes its checkpoints, and what goes into them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace

from p2pfl.config import NodeConfig
from p2pfl.core.limits import LOSS_S, CheckpointPace
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.update.rest import Rest
from p2pfl.errors import DeviceError, OutOfMemoryError, memory_errors
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.ports import Checkpoint, Clock, Executor, Learner, State, Store
from p2pfl.runtime.recorder import Recorder

log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class Checkpointer:
    """Saves the node's state; does nothing without a store.

    Attributes:
        executor: writes off the event loop.
        cycles: returns the number of completed training cycles.
        peers: returns the addresses to try after a restart, by node id.
        provenance: describes the model.
        complete: adds what the node's mode needs after a restart.
        failure: why the latest checkpoint is not written, in the system's words; empty if it is.
    """

    config: NodeConfig
    store: Store | None
    pace: CheckpointPace
    state: GossipState
    learner: Learner
    rest: Rest
    recorder: Recorder
    clock: Clock
    executor: Executor
    cycles: Callable[[], int]
    peers: Callable[[], Mapping[str, str]]
    provenance: Callable[[], Awaitable[Provenance]]
    complete: Callable[[Checkpoint], Awaitable[Checkpoint]]
    failure: str = ""
    _written: int = 0
    _is_saving: bool = False
    _is_wanted: bool = False
    _has_large_moments: bool = False

    async def run(self) -> None:
        """Write checkpoints at their pace, until cancelled."""
        if self.store is not None and self.pace.loss_s() > LOSS_S:
            log.warning(
                "a crash may cost %.0f minutes of training; to save more often, %s",
                self.pace.loss_s() / 60,
                "lower checkpoint_every_s"
                if self.pace.loss_s() == self.config.checkpoint_every_s
                else "raise checkpoint_bytes_per_day, which is 3e9 on an SD card unless you set it",
            )
        while self.store is not None:
            await asyncio.sleep(max(self.pace.due() - self.clock(), 0.0))
            while self.rest.pause_s(self.clock()) and self.clock() < self.pace.deadline:  # noqa: ASYNC110
                await asyncio.sleep(self.config.checkpoint_every_s)
            await self.save_if_due()

    async def save_if_due(self) -> None:
        """Write a checkpoint if one is due and none is being written."""
        if self.store is not None and not self._is_saving and self.clock() >= self.pace.due():
            await self.save_soon()

    async def save_soon(self) -> None:
        """Write a checkpoint now, or right after the one that is being written."""
        self._is_wanted = True
        if self._is_saving:
            return
        self._is_saving = True
        began = self.clock()
        state_bytes = 0
        try:
            while self._is_wanted:
                self._is_wanted = False
                state_bytes = await self.save()
        finally:
            self._is_saving = False
            self.state.catching_up.on_current()
            self.pace.record_write(began, self.clock(), state_bytes)

    async def save(self, *, is_last: bool = False) -> int:
        """Write a checkpoint; return the bytes of the estimate and the learner's state in it."""
        if self.store is None:
            return 0
        try:
            provenance = await self.provenance()
            saved = await self.complete(self._present(provenance, is_last=is_last))
            state_bytes = await self.executor(self._write, self.store, saved)
        except DeviceError as error:
            self.failure, self.recorder.device_error = str(error), error
            return 0
        except OSError as error:
            self.failure = error.strerror or str(error)
            # the count sets a new failure apart from the repeats of one that had ended
            before = f"the previous one is intact ({self._written} written since the start)"
            self.recorder.fault("checkpoint", f"not written, {before}: {error}")
            return 0
        self.failure = ""
        self._written += 1
        return state_bytes

    def _present(self, provenance: Provenance, *, is_last: bool) -> Checkpoint:
        """Return gossip's state; a device that has failed raises a `DeviceError`."""
        state, peers = self.state, self.peers()
        terms = state.rule.saved(has_room=self.pace.is_whole, is_last=is_last)
        # a large model is written as it changes: each of its values is valid by itself
        x, mean = (
            state.weights.read(),
            state.mean.weights if state.mean.is_current(state.age) else None,
        )
        if x.size <= PART_VALUES:
            x, mean = x.copy(), None if mean is None else mean.copy()
        saved = Checkpoint(x, None, None, state.age, state.own_steps, self.cycles(), peers, is_last)
        return replace(saved, provenance=provenance, mean=mean, **terms)

    def _learners_state(self) -> State:
        try:
            with memory_errors():
                return self.learner.state()
        except OutOfMemoryError:
            log.warning("memory is short, so this checkpoint lacks the optimizer's moments")
            return self.learner.state_without_moments()

    def _write(self, store: Store, saved: Checkpoint) -> int:
        """Add the learner's state and write; large moments are left to the last checkpoint."""
        if saved.is_last or not self._has_large_moments:
            state = self._learners_state()
            self._has_large_moments = not self.pace.has_room(sum(a.nbytes for a in state.values()))
        if self._has_large_moments and not saved.is_last:
            state = self.learner.state_without_moments()
        store.save(replace(saved, learner={**state, **saved.learner}))
        return sum(array.nbytes for array in (saved.mean, *state.values()) if array is not None)
