"""The training cycle: snapshot, K local steps off the event loop, add the delta.

Exchanges continue during training; the learner returns a delta so that their effect is kept
(PROTOCOL section 3). Training and evaluation alternate, so the learner is never called
concurrently.

A failed step is recorded and changes nothing. Repeated failures roll back to the last weights that
trained successfully.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import numpy as np

from p2pfl.config import NodeConfig, RobustConfig
from p2pfl.core import events
from p2pfl.core.aggregation import aggregate, is_enough
from p2pfl.core.codecs import Snapshot
from p2pfl.core.exchange import GossipState
from p2pfl.core.limits import StepController, smoothed
from p2pfl.core.parameters import Vector, is_finite, read_only
from p2pfl.errors import LearnerError
from p2pfl.node.recorder import Recorder
from p2pfl.node.throttle import Throttle
from p2pfl.node.work import drive
from p2pfl.ports import Clock, Executor, Learner, Update

_TRIES_BEFORE_ROLL_BACK = 3
_TOO_FEW_S = 10.0


class Finished(Exception):  # noqa: N818 (a way to end, not an error)
    """A condition of `StopConfig` holds."""


@dataclass(kw_only=True)
class Trainer:
    """Trains until it is cancelled or a stop condition holds.

    Attributes:
        executor: runs the learner off the event loop.
        neighbours: returns the peers that can contribute models to robust aggregation.
        after_cycle: called after every cycle, to start exchanges.
        before_pause: awaited before training pauses, to write a checkpoint.
        cycles: completed cycles, including those of earlier incarnations.
        last_cycle_at: when the latest cycle ended, shifted to exclude pauses.
        loss: mean of the newest cycle.
        evaluation: the newest evaluation.
    """

    config: NodeConfig
    learner: Learner
    executor: Executor
    state: GossipState
    throttle: Throttle
    recorder: Recorder
    clock: Clock
    neighbours: Callable[[], tuple[str, ...]]
    after_cycle: Callable[[], None]
    before_pause: Callable[[], Awaitable[None]]
    cycles: int
    last_cycle_at: float = field(init=False)
    loss: float | None = None
    evaluation: events.Evaluated | None = None
    _pace: StepController = field(init=False)
    _good: Snapshot | None = None
    _failures: int = 0
    _too_few_since: float = field(init=False)

    def __post_init__(self) -> None:
        self.last_cycle_at = self._too_few_since = self.clock()
        self._pace = StepController(self.config.train)

    async def train(self) -> None:
        """Run training cycles and periodic evaluations.

        Raises:
            Finished: a stop condition holds.
        """
        clock, stop, before = self.clock, self.config.stop, self.cycles
        evaluated = self.last_cycle_at
        while True:
            if self.throttle.is_paused:
                await self._pause()
            started = clock()
            if await self._cycle():
                self.after_cycle()
            done = self.cycles - before
            over = stop.cycles is not None and done >= stop.cycles
            due = clock() - evaluated >= self.config.train.evaluate_every_s
            if over or due or self.evaluation is None:
                await self._evaluate()
                evaluated = clock()
            if over:
                raise Finished(f"{done} cycles are done")
            await asyncio.sleep(self._pace.pause(clock() - started))

    async def _pause(self) -> None:
        await self.before_pause()
        since = self.clock()
        await self.throttle.may_train()
        self.last_cycle_at += self.clock() - since

    async def _cycle(self) -> bool:
        state = self.state
        lineage, steps, drift = state.lineage, self._pace.steps, state.drift()
        with state.snapshot("float32", self.clock()) as snapshot:
            await drive(snapshot.work)
            weights = read_only(snapshot.encoded.values())
            started = self.clock()
            try:
                update = await self.executor(_step, self.learner, weights, steps, drift)
            except LearnerError as error:
                await self._recover(error)
                return False
            seconds = self.clock() - started
            self._mark_good(snapshot)
        self._pace.record_cycle(update.steps, seconds)
        now = self.clock()
        await drive(state.apply(update.delta, update.steps, update.learning_rate, lineage))
        await self._aggregate()
        state.cycle_s = smoothed(state.cycle_s, now - self.last_cycle_at)
        self.last_cycle_at = now
        self.cycles += 1
        self.loss = update.loss
        self.recorder.record(
            events.Cycle(
                now,
                self.cycles,
                update.steps,
                state.age,
                state.own_steps,
                update.loss,
                seconds,
            )
        )
        return True

    async def _aggregate(self) -> None:
        """Apply the robust aggregation rule once enough models are buffered."""
        state, robust = self.state, self.state.robust
        if robust is None or not robust.window:
            return
        neighbours = len(self.neighbours())
        arrived = robust.take_window(neighbours)
        if arrived is None:
            self._warn_if_too_few(robust.config, neighbours)
            return
        lineage = state.lineage
        with state.snapshot("float32", self.clock()) as snapshot:
            await drive(snapshot.work)
            own = read_only(snapshot.encoded.values())
            moved = await self.executor(
                _aggregation_delta, robust.config, own, tuple(arrived.values())
            )
        await drive(state.merge(moved, lineage))

    def _warn_if_too_few(self, robust: RobustConfig, neighbours: int) -> None:
        """Warn once if the rule has had too few neighbours for a while."""
        now = self.clock()
        if is_enough(robust, min(neighbours, robust.window - 1)):
            self._too_few_since = now
        elif now - self._too_few_since >= _TOO_FEW_S:
            self._too_few_since = math.inf
            self.recorder.fault(
                "too-few",
                f"{robust.rule} cannot aggregate the models of {neighbours} "
                f"neighbour{'s' * (neighbours != 1)}, of which "
                f"{robust.byzantine_fraction:.0%} may be "
                'byzantine: nothing is mixed until more join (robust.rule = "clip" needs none)',
            )

    def _mark_good(self, snapshot: Snapshot) -> None:
        """Keep weights that trained successfully as the target of a rollback."""
        self._failures = 0
        if self._good is not None:
            self._good.release()
        snapshot.users += 1
        self._good = snapshot

    async def _recover(self, error: LearnerError) -> None:
        self._failures += 1
        detail = f"{error}; the update was dropped"
        broken = not is_finite(self.state.x) or self._failures >= _TRIES_BEFORE_ROLL_BACK
        if broken and self._good is not None:
            await drive(self.state.roll_back(self._good.encoded.values()))
            detail = f"{error}; rolled back to the last good weights"
        self.recorder.fault("training", detail)
        most_s = self.config.train.backoff_max_s
        await asyncio.sleep(min(0.1 * 2 ** min(self._failures, 10), most_s))

    async def _evaluate(self) -> None:
        target = self.config.stop.target_accuracy
        with self.state.snapshot("float32", self.clock()) as snapshot:
            await drive(snapshot.work)
            weights, age = read_only(snapshot.encoded.values()), snapshot.age
            try:
                found = await self.executor(self.learner.evaluate, weights)
            except LearnerError as error:
                self.recorder.fault("evaluation", str(error))
                return
        self.evaluation = events.Evaluated(
            self.clock(),
            self.cycles,
            age,
            found.loss,
            found.accuracy,
            found.samples,
            found.metrics,
        )
        self.recorder.record(self.evaluation)
        if target is not None and found.accuracy is not None and found.accuracy >= target:
            raise Finished(f"accuracy {found.accuracy:.3f} reached the target {target:g}")


def _aggregation_delta(robust: RobustConfig, own: Vector, others: tuple[Vector, ...]) -> Vector:
    """Return the aggregate minus our own model, (d,) float32; runs in the executor."""
    f = math.ceil(robust.byzantine_fraction * len(others))
    stack = np.stack(others)
    return aggregate(robust.rule, own, stack, f=f, nnm=robust.nnm) - own


def _step(learner: Learner, weights: Vector, steps: int, drift: Vector | None) -> Update:
    """Call the learner and validate its update; runs in the executor."""
    update = learner.step(weights, steps, drift)
    if update.delta.shape != weights.shape:
        raise LearnerError(f"update has shape {update.delta.shape}, expected {weights.shape}")
    if not is_finite(update.delta):
        raise LearnerError("update has a value that is not finite")
    return update
