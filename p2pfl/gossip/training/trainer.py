"""The training cycle, which is the same for task files and joined loops (PROTOCOL section 3).

    1. The learner takes steps off the event loop, for as long as the pace says or until a peer
       calls. Flows that arrive meanwhile reach it through its cues.
    2. It hands over their delta, which is added to the node's weights. Whole weights would undo
       what exchanges have mixed in.
    3. The callers' exchanges go on, and the node begins its own (`initiator.py`). The learner is
       in its next cycle by then.

If a large model lies on an accelerator, the node's vectors move there after the first cycle. They
return to the host if the device fails them, or the steps need their memory.

Training and evaluation alternate, so the learner is never called concurrently.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple, cast

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import Snapshot
from p2pfl.core.exchange.masses import MassTable
from p2pfl.core.lateness import Lateness
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Vector, is_finite, read_only, squared
from p2pfl.core.parameters.arrays import HOST, Arrays
from p2pfl.core.parameters.halves import lent
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.update.base import Base
from p2pfl.core.update.rest import Rest
from p2pfl.core.update.stage import SwarmView
from p2pfl.errors import LearnerError, OutOfMemoryError
from p2pfl.gossip.exchange.calls import Calls
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.pace import Pace
from p2pfl.gossip.training.between_cycles import BetweenCycles
from p2pfl.gossip.training.progress import Progress
from p2pfl.gossip.training.rollback import Rollback
from p2pfl.ports import Clock, Executor, Learner, Scratch, Update, in_memory
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.stop import Finished, stop_reason
from p2pfl.runtime.throttle import Throttle
from p2pfl.runtime.work import drive

if TYPE_CHECKING:
    from p2pfl.core.parameters.running_statistics import StatisticsWatch
    from p2pfl.gossip.ports import Scoring
    from p2pfl.gossip.training.aggregator import Aggregator
    from p2pfl.runtime.privacy import Spending

log = logging.getLogger(__name__)

_IDLE_MIN_S, _IDLE_MAX_S = 0.05, 5.0
_WAKE_S = 0.25
_CHUNKS_PER_TURN = 8


class TakenSteps(NamedTuple):
    """The steps of one cycle.

    Attributes:
        idle_s: the part of their `seconds` in which the node did not run.
        lineage: of the weights that they began from.
    """

    update: Update
    seconds: float
    idle_s: float
    ended_at: float
    lineage: int


@dataclass(kw_only=True)
class Trainer:
    """Trains until it is cancelled or a stop condition holds.

    Attributes:
        executor: runs the learner off the event loop.
        neighbours: returns the peers with which the node exchanges.
        after_cycle: starts exchanges; it gets the peers that are mixing with the node already.
        queued_s: returns how long the calling thread has waited for a processor so far.
        cpu_clock: returns how long it has computed.
        before_cycle: called while the learner is idle, so it may change the learning rate.
        before_update: awaited before each update is added.
        is_halted: returns whether the node is to mix without training, as at the end of a run.
        steps_allowed: returns the most steps for the next cycle; with 0 the node only mixes.
        before_pause: awaited before training pauses, to write a checkpoint.
        progress: where cycles and evaluations are recorded.
        keeper: is shown every evaluation.
        spending: schedules the steps of a private node.
    """

    config: NodeConfig
    learner: Learner
    peers: PeerTable
    masses: MassTable
    rest: Rest
    rng: np.random.Generator
    executor: Executor
    state: GossipState
    throttle: Throttle
    recorder: Recorder
    clock: Clock
    neighbours: Callable[[], tuple[str, ...]]
    pace: Pace
    calls: Calls
    after_cycle: Callable[[frozenset[str]], None]
    queued_s: Clock
    cpu_clock: Clock
    lateness: Lateness
    before_cycle: Callable[[], None] = lambda: None
    before_update: Callable[[], Awaitable[None]] | None = None
    is_halted: Callable[[], bool]
    steps_allowed: Callable[[], int] = lambda: sys.maxsize
    before_pause: Callable[[], Awaitable[None]]
    progress: Progress
    keeper: Scoring | None = None
    spending: Spending | None = None
    scratch: Scratch = in_memory
    _callers: frozenset[str] = frozenset()
    _base_is_fresh_until: float = -math.inf
    _computed_s: float = 0.0
    _may_use_device: bool = True
    _aggregator: Aggregator | None = None
    _statistics: StatisticsWatch | None = None

    def __post_init__(self) -> None:
        if self.state.robust is not None:
            from p2pfl.gossip.training.aggregator import Aggregator

            self._aggregator = Aggregator(
                self.state, self.neighbours, self.executor, self.recorder, self.clock
            )
        if (layout := self.learner.layout).size > layout.trained_size:
            from p2pfl.gossip.training.statistics import statistics_watch

            self._statistics = statistics_watch(layout, self.state.rule, self.progress.warn_once)
        self._rollback = Rollback(
            config=self.config,
            state=self.state,
            progress=self.progress,
            executor=self.executor,
            recorder=self.recorder,
            clock=self.clock,
            scratch=self.scratch,
        )
        if self.learner.budget is not None:
            from p2pfl.runtime.privacy import Spending, study_hours

            hours = study_hours(self.config.stop.minutes) if self.config.study else None
            self.spending = Spending(self.learner.budget, self.pace.floor_s, hours)

    async def train(self) -> None:
        """Run training cycles and periodic evaluations.

        Raises:
            Finished: a stop condition holds.
        """
        clock, stop = self.clock, self.config.stop
        between = BetweenCycles(
            config=self.config,
            learner=self.learner,
            state=self.state,
            progress=self.progress,
            rest=self.rest,
            keeper=self.keeper,
            executor=self.executor,
            recorder=self.recorder,
            clock=clock,
            scratch=self.scratch,
        )
        while True:
            while self.throttle.is_paused:
                await self._pause(between)
            started = clock()
            if wait_s := self._wait_s():
                await self._idle(wait_s, between)
            elif self.progress.cycles_of_run != stop.cycles:
                await self._cycle()
            over = stop_reason(stop, cycles=self.progress.cycles_of_run, is_spent=self._is_spent)
            if not self.is_halted():
                await between.evaluate_if_due(self.pace.step_s, is_last=bool(over))
            await between.reload_if_due()
            if reason := stop_reason(stop, accuracy=self.progress.accuracy) or over:
                raise Finished(reason)
            if self.spending is None and not self._callers:
                await asyncio.sleep(self.pace.pause_s(clock() - started))
            await self._rest(between)

    # --- a cycle ----------------------------------------------------------------------------------

    async def _cycle(self) -> None:
        """Take one cycle of gossip: plan, step, add the update to the weights, and exchange."""
        self.before_cycle()
        count = self.pace.begin_cycle(self.clock(), was_called=bool(self._callers))
        count = max(min(count, self.steps_allowed()), 1)
        self.calls.begin_cycle()  # peers' exchanges now wait for the steps
        try:
            steps = await self._take_steps(count)
            await self._add_steps(steps)
            self._record(steps.update, steps.seconds, steps.ended_at)
        except LearnerError as error:
            self._callers = self.calls.end_cycle()
            await self._rollback.recover(error)
            return
        except OutOfMemoryError:
            if self._arrays is HOST:
                raise
            log.warning(
                "the node computes on the CPU and so exchanges less often, since the steps need "
                "its memory on %s; those of one cycle were dropped",
                self._arrays.device,
            )
            self._callers, self._may_use_device = self.calls.end_cycle(), False
            self._place_on(HOST)
            return
        self._callers = self.calls.end_cycle()  # those exchanges go on, and carry the update
        if self.pace.take_turn(self.clock(), was_called=bool(self._callers)):
            self.after_cycle(self._callers)  # the node begins its own

    async def _take_steps(self, count: int) -> TakenSteps:
        """Have the learner take up to so many steps from the node's weights, with the momentum."""
        state, count = self.state, 1 if self.spending else count
        lineage, push = state.lineage, cast("Vector | None", state.drift())  # in 16 bits if lean
        weights, snapshot = await self._starting_weights()
        with snapshot or nullcontext():
            update, seconds, idle_s = await self._timed_steps(weights, count, push)
            await self._rollback.mark_good(weights, snapshot)
        return TakenSteps(update, seconds, idle_s, self.clock(), lineage)

    async def _add_steps(self, steps: TakenSteps) -> None:
        """Add their update to the weights, and in robust mode aggregate the peers' models."""
        await self._add(steps.update, steps.lineage)
        self._base_is_fresh_until = self.clock() + steps.seconds
        self.pace.end_cycle(steps.update.steps, steps.seconds, steps.idle_s)
        if self._aggregator is not None:
            await self._aggregator.aggregate()

    def _record(self, update: Update, seconds: float, now: float) -> None:
        self.state.on_cycle(now - self.progress.last_cycle_at, update.learning_rate, now)
        self.progress.cycles_of_run += 1
        loss = math.nan if self.spending else update.loss
        self.rest.on_cycle(loss, self.progress.accuracy, now, lambda: self.progress.is_guessing)
        self.progress.record_cycle(update.steps, loss, seconds, now)

    async def _starting_weights(self) -> tuple[Vector, Snapshot | None]:
        """Return the weights that a cycle starts from, with their snapshot if one was taken."""
        state, learner, cues = self.state, self.learner, self.calls.cues
        if learner.is_loop and (learner.is_lean or state.weights.size > PART_VALUES):
            return cast(
                Vector, lent(state.weights.writable())
            ), None  # a loop takes its weights itself
        x, snapshot = state.weights.writable(), None
        if learner.is_lean:
            start = state.rule.base
            if not start.keeps_flows or self.clock() > self._base_is_fresh_until:
                with self.pace.work:
                    await drive(start.restart(x))
        else:
            snapshot = state.snapshot("float32", self.clock())
            await drive(snapshot.work)
            if learner.is_loop or cues is None:
                return read_only(snapshot.encoded.values()), snapshot
            start = Base()  # flows will move it, while exchanges share the snapshot
            start.weights = snapshot.encoded.values().copy()
        if cues is not None:
            cues.follow = partial(start.follow, x)
        return cast(Vector, lent(start.weights)), snapshot

    async def _timed_steps(
        self, weights: Vector, steps: int, push: Vector | None
    ) -> tuple[Update, float, float]:
        """Take the steps; return their update, their seconds, and how many of those were idle."""
        began = self.clock()
        stalled_before_s = self.lateness.stalled_s(began)
        update, queued_s = await self.executor(self._step, self.learner, weights, steps, push)
        now = self.clock()
        stalled_s = self.lateness.stalled_s(now) - stalled_before_s
        # a step that holds the interpreter's lock stalls the node, and is training all the same
        return update, now - began, max(queued_s, min(stalled_s, now - began - self._computed_s))

    def _step(
        self, learner: Learner, weights: Vector, steps: int, push: Vector | None
    ) -> tuple[Update, float]:
        """Runs in the executor; returns the update, and its wait for a processor in seconds."""
        queued_s, cpu_s = self.queued_s(), self.cpu_clock()
        update = _checked_step(learner, weights, steps, push)
        self._computed_s = self.cpu_clock() - cpu_s
        return update, self.queued_s() - queued_s

    async def _add(self, update: Update, lineage: int) -> None:
        """Add an update to the model as the update rule says (`gossip/rules/update/rule.py`)."""
        state, rule = self.state, self.state.rule
        rule.on_update(update.steps, update.learning_rate, update.pushed, self.learner.headroom)
        swarm = SwarmView(self.peers.trainers(), self.masses.are_in_force)
        delta = rule.scale(update.movement or update.delta, swarm)
        if (watch := self._statistics) is not None:
            moved = state.weights.arrays.on_host(delta)[watch.span]
            watch.record(state.weights.at(watch.span), moved, update.steps)
        if self.before_update is not None:
            with self.pace.work:  # it copies the mean
                await self.before_update()
        learning_rate = rule.factors.rate * update.learning_rate
        is_called = self.calls.cues is not None and self.calls.cues.is_called
        is_sent = self.pace.has_turn(self.clock(), was_called=is_called)
        adding = state.apply(
            delta, update.steps, learning_rate, lineage, rule.factors.share, is_sent=is_sent
        )
        with self.pace.work:  # the learner or a caller may be waiting, so others get few turns
            await drive(islice(adding, 0, None, _CHUNKS_PER_TURN))
        if state.may_use_device:
            self._follow_learner()
        if update.movement is not None:
            update.movement.release()

    # --- where the node computes ------------------------------------------------------------------

    @property
    def _arrays(self) -> Arrays:
        return self.state.arrays

    def _place_on(self, arrays: Arrays) -> None:
        self.state.place_on(arrays)

    def _follow_learner(self) -> None:
        may_move = self.learner.is_lean and self._may_use_device
        if (arrays := self.learner.arrays() if may_move else HOST) is not self._arrays:
            self._place_on(arrays)

    # --- times without steps ----------------------------------------------------------------------

    def finished(self) -> str:
        """Say why this node has nothing more to learn; empty while it has."""
        if self.spending is not None:
            return "the privacy budget is spent" if self.spending.is_over else ""
        return "no site learns anything new" if self.rest.pause_s(self.clock()) else ""

    async def _rest(self, between: BetweenCycles) -> None:
        """Pause while the swarm learns nothing, the data plan is ahead, or a download runs."""
        since = self.clock()
        can_wait = self.learner.has_data and not self.learner.is_loop
        while self.clock() - since < self.rest.pause_s(self.clock()) or (
            can_wait and (self.throttle.waits_for_plan or self.state.is_downloading)
        ):
            await asyncio.sleep(_WAKE_S)
            await between.reload_if_due()
        self.progress.last_cycle_at += self.clock() - since

    def _wait_s(self) -> float:
        if not self.learner.has_data or self.learner.awaits_data or self.learner.awaits_batch:
            self.rest.is_learning = False
            self.state.distances.record_norm(math.sqrt(squared(self.state.weights.read())))
            return math.inf
        if self.is_halted() or not self.steps_allowed():
            return math.inf
        return self._until_next_step_s()

    @property
    def _is_spent(self) -> bool:
        return self.spending is not None and self.spending.is_over

    @property
    def _must_keep_up(self) -> bool:
        """Whether the swarm's steps are limited, so that a late start would lose some."""
        return self.spending is not None

    def _until_next_step_s(self) -> float:
        if self.spending is None:
            return 0.0
        others = [claim.budget_left for claim in self.peers.trainers().values()]
        members, state = 1 + len(others), self.state
        wait_s = self.spending.wait_s(self.clock(), members, others, state.mixes + state.lineage)
        self.rest.is_learning = not self.spending.is_over  # it has no loss to judge by
        return wait_s

    async def _idle(self, wait_s: float, between: BetweenCycles) -> None:
        """Mix without training, the more rarely the longer that has lasted."""
        least_s = max(self.pace.floor_s, _IDLE_MIN_S)
        pause_s = max(min((self.clock() - self.progress.last_cycle_at) / 2, _IDLE_MAX_S), least_s)
        pause_s *= self.rng.uniform(0.5, 1.5)  # nodes in lockstep would find each other busy
        while self._must_keep_up and self.is_halted() and pause_s > _WAKE_S:
            await asyncio.sleep(_WAKE_S)
            pause_s -= _WAKE_S
            if not self.is_halted():  # or the others would spend their budgets or epochs first
                return
        await between.sleep(min(pause_s, wait_s))
        if pause_s < wait_s:
            self.after_cycle(frozenset())
            if self._aggregator is not None:
                await self._aggregator.aggregate()

    async def _pause(self, between: BetweenCycles) -> None:
        await self.before_pause()
        since = self.clock()
        exchange_due = since
        while self.throttle.is_held:
            if self.clock() >= exchange_due:  # behind a NAT it would otherwise receive nothing
                exchange_due = self.clock() + _IDLE_MAX_S
                self.after_cycle(frozenset())
            await between.sleep(_WAKE_S)
            if self._aggregator is not None:
                await self._aggregator.aggregate()
        while self.throttle.is_paused and self.throttle.plan is not None:
            self.after_cycle(frozenset())  # peers leave the exchanges to a node with a data plan
            await asyncio.sleep(_IDLE_MAX_S)
        await self.throttle.may_train()
        self.progress.last_cycle_at += self.clock() - since


def _checked_step(learner: Learner, weights: Vector, steps: int, push: Vector | None) -> Update:
    """Call the learner and validate its update."""
    update = learner.step(weights, steps, push)
    if update.movement is not None:
        return update
    if update.delta.shape != weights.shape:
        raise LearnerError(f"update has shape {update.delta.shape}, expected {weights.shape}")
    if not is_finite(update.delta):
        raise LearnerError("update has a value that is not finite")
    return update
