"""Recovery from failed steps.

A failed step is recorded and changes nothing. Repeated failures roll back to the last weights that
trained successfully, unless the data have caused them.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import Encoded, Snapshot, codec_of
from p2pfl.core.codecs.codecs import encode_int8
from p2pfl.core.generations import generation_of
from p2pfl.core.limits import wear_bytes_per_day
from p2pfl.core.parameters import chunks, is_finite
from p2pfl.core.parameters.arrays import Array, Arrays
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.results.provenance import DAY_S
from p2pfl.errors import LearnerError, TaskError
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.training.progress import Progress
from p2pfl.ports import Clock, Executor, Scratch
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.work import drive
from p2pfl.support.pages import page_out

_LARGE_GOOD_EVERY = 100
"""In cycles; and in steps while the model is young, so that a rollback costs at most half."""
_TRIES_BEFORE_ROLL_BACK = 3


@dataclass(kw_only=True)
class Rollback:
    """Keeps those weights, and counts the failures since."""

    config: NodeConfig
    state: GossipState
    progress: Progress
    executor: Executor
    recorder: Recorder
    clock: Clock
    scratch: Scratch
    _good: Snapshot | None = None
    _failures: int = 0

    async def mark_good(self, weights: Array, snapshot: Snapshot | None) -> None:
        """Keep weights that trained successfully as the target of a rollback."""
        self._failures = 0
        state = self.state
        if snapshot is None or len(weights) > PART_VALUES:  # rarely, and in a quarter of the memory
            if self._good is not None and not self._is_outdated(self._good):
                return
            room = self.scratch(codec_of("int8").nbytes(len(weights)))
            small = Encoded("int8", len(weights), room)
            await self.executor(_encode, weights, small, state.arrays)
            snapshot = Snapshot(small, 0, state.age, state.own_steps, self.clock(), iter(()))
        if self._good is not None:
            self._good.release()
        snapshot.users += 1
        self._good = snapshot

    def _is_outdated(self, good: Snapshot) -> bool:
        """Whether to renew a large target; it may wear the disk, so at a checkpoint's pace."""
        if self._is_from_before_restore(good) or self.state.age >= 2 * good.age + _LARGE_GOOD_EVERY:
            return True
        pause_s = (
            DAY_S
            * self.state.weights.nbytes
            / wear_bytes_per_day(self.config, self.state.weights.nbytes)
        )
        return self.progress.cycles % _LARGE_GOOD_EVERY == 0 and self.clock() > good.taken + pause_s

    def _is_from_before_restore(self, good: Snapshot) -> bool:
        return generation_of(good.age) != generation_of(self.state.age)

    async def recover(self, error: LearnerError) -> None:
        """Record a failure, roll back if that is due, and back off."""
        self._failures += 1
        detail = f"{error}; the update was dropped"
        has_overflowed = not is_finite(self.state.weights.read())
        # bad data say nothing about the weights, and may go on while the peers learn
        may_be_weights = not isinstance(error.__cause__, TaskError)
        broken = has_overflowed or (may_be_weights and self._failures >= _TRIES_BEFORE_ROLL_BACK)
        # a failing learner must not bring back, for all members, the model that was given up
        may_return = self._good and (has_overflowed or not self._is_from_before_restore(self._good))
        if broken and may_return and self._good is not None:
            await drive(self.state.roll_back(self._good.encoded.values()))
            detail = f"{error}; rolled back to the last good weights"
        self.recorder.fault("training", detail)
        most_s = self.config.train.backoff_max_s
        await asyncio.sleep(min(0.1 * 2 ** min(self._failures, 10), most_s))


def _encode(weights: Array, out: Encoded, arrays: Arrays) -> None:
    for at in chunks(out.size, arrays.batch):
        with arrays.working():
            encode_int8(weights[at], None, out.chunk(at), arrays)
        page_out(out.data)
