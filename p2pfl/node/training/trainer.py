"""The training cycle: K local steps off the event loop, then add their delta to the model.

A cycle of many steps is taken in two halves, each with its own delta and one exchange.

Exchanges continue during training; the learner returns a delta so that their effect is kept
(PROTOCOL section 3). Training and evaluation alternate, so the learner is never called
concurrently.

A failed step is recorded and changes nothing. Repeated failures roll back to the last weights that
trained successfully. Evaluating and reloading data each take at most `GUEST_SHARE` of the time,
and their failures are faults that do not stop training.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple, cast

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core import events
from p2pfl.core.codecs import Encoded, Snapshot, codec_of
from p2pfl.core.durations import CostPause
from p2pfl.core.exchange import GossipState
from p2pfl.core.limits import UPDATE_STEPS, StepController
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Vector, chunks, is_finite, read_only, squared
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.results.provenance import DAY_S, LATEST, MEAN
from p2pfl.core.update.rest import Rest
from p2pfl.errors import ConfigError, LearnerError, TaskError
from p2pfl.node.hooks import Keeping
from p2pfl.node.recorder import Recorder
from p2pfl.node.throttle import Throttle
from p2pfl.node.training.progress import Progress
from p2pfl.node.training.stop import Finished, stop_reason
from p2pfl.node.work import copy_of, drive, frozen_copy
from p2pfl.ports import Clock, Evaluation, Executor, Learner, Scratch, Update, in_memory
from p2pfl.support.pages import page_out

if TYPE_CHECKING:
    from p2pfl.node.training.aggregator import Aggregator
    from p2pfl.node.training.privacy import Spending

log = logging.getLogger(__name__)

_IDLE_MIN_S, _IDLE_MAX_S = 0.05, 5.0
_WAKE_S = 0.25
_LARGE_GOOD_EVERY = 100
"""In cycles; and in steps while the model is young, so that a rollback costs at most half."""
_TRIES_BEFORE_ROLL_BACK = 3
_CHUNKS_PER_TURN = 8
_LATE_S = 30.0
_BRIEF_S = 0.5
"""A first evaluation that is expected to be shorter follows the first cycle."""
_OWN_EVERY = 5
"""Nothing is decided by the own model's score, so only one evaluation in so many includes it."""
GUEST_SHARE = 0.1


class Periodic:
    """Spaces out a job by at least `every_s`, and so that it takes `GUEST_SHARE` of the time."""

    def __init__(self, every_s: float, due: float) -> None:
        self.due, self._every_s = due, every_s
        self._pause = CostPause(1 / GUEST_SHARE - 1)

    def record(self, began: float, now: float) -> None:
        """Record a run."""
        self.due = now + max(self._every_s, self._pause.record(now - began))


class _Trained(NamedTuple):
    """The steps of a cycle, or of half of one.

    Attributes:
        seconds: that they took.
        queued_s: the part of those in which other programs had the processor.
    """

    steps: int
    loss: float
    learning_rate: float
    seconds: float
    queued_s: float
    ended_at: float

    def followed_by(self, later: _Trained) -> _Trained:
        steps = self.steps + later.steps
        return later._replace(
            steps=steps,
            loss=(self.steps * self.loss + later.steps * later.loss) / steps,
            seconds=self.seconds + later.seconds,
            queued_s=self.queued_s + later.queued_s,
        )


@dataclass(kw_only=True)
class Trainer:
    """Trains until it is cancelled or a stop condition holds.

    Attributes:
        executor: runs the learner off the event loop.
        neighbours: returns the peers with which the node exchanges.
        after_cycle: called after every cycle, to start exchanges.
        after_half: called instead after each half of a cycle that is taken in halves.
        can_mix_midway: returns whether the exchanges allow that.
        queued_s: returns how long the calling thread has waited for a processor so far.
        before_update: called once a cycle, before its first update is added.
        is_halted: returns whether the node is to mix without training, as at the end of a run.
        before_pause: awaited before training pauses, to write a checkpoint.
        progress: where cycles and evaluations are recorded.
        keeper: is shown the model before each update, and every evaluation.
        spending: schedules the steps of a private node.
    """

    config: NodeConfig
    learner: Learner
    peers: PeerTable
    rest: Rest
    rng: np.random.Generator
    executor: Executor
    state: GossipState
    throttle: Throttle
    recorder: Recorder
    clock: Clock
    neighbours: Callable[[], tuple[str, ...]]
    after_cycle: Callable[[], None]
    after_half: Callable[[], None]
    can_mix_midway: Callable[[], bool]
    queued_s: Clock
    before_update: Callable[[], None]
    is_halted: Callable[[], bool]
    before_pause: Callable[[], Awaitable[None]]
    progress: Progress
    keeper: Keeping | None = None
    spending: Spending | None = None
    scratch: Scratch = in_memory
    _pace: StepController = field(init=False)
    _good: Snapshot | None = None
    _failures: int = 0
    _has_announced: bool = False
    _step_s: float = 0.0
    _base_is_fresh_until: float = -math.inf
    _evaluations: int = 0
    _faults: dict[str, str] = field(default_factory=dict)
    _aggregator: Aggregator | None = None

    def __post_init__(self) -> None:
        if self.state.robust is not None:
            from p2pfl.node.training.aggregator import Aggregator

            self._aggregator = Aggregator(
                self.state, self.neighbours, self.executor, self.recorder, self.clock
            )
        self._pace = StepController(self.config.train)
        if self.learner.budget is not None:
            from p2pfl.node.training.privacy import Spending, study_hours

            hours = study_hours(self.config.stop.minutes) if self.config.study else None
            self.spending = Spending(self.learner.budget, self.config.train.cycle_min_s, hours)

    # Released programs read these figures here.

    @property
    def cycles(self) -> int:
        """See `Progress.cycles`."""
        return self.progress.cycles

    @property
    def cycles_of_run(self) -> int:
        """See `Progress.cycles_of_run`."""
        return self.progress.cycles_of_run

    @property
    def last_cycle_at(self) -> float:
        """See `Progress.last_cycle_at`."""
        return self.progress.last_cycle_at

    @property
    def loss(self) -> float | None:
        """See `Progress.loss`."""
        return self.progress.loss

    @property
    def accuracy(self) -> float | None:
        """See `Progress.accuracy`."""
        return self.progress.accuracy

    @property
    def evaluation(self) -> events.Evaluated | None:
        """See `Progress.evaluation`."""
        return self.progress.evaluation

    @property
    def own_evaluation(self) -> Evaluation | None:
        """See `Progress.own_evaluation`."""
        return self.progress.own_evaluation

    @property
    def data_change(self) -> str:
        """See `Progress.data_change`."""
        return self.progress.data_change

    async def train(self) -> None:
        """Run training cycles and periodic evaluations.

        Raises:
            Finished: a stop condition holds.
        """
        clock, stop = self.clock, self.config.stop
        began, reload_s = clock(), self.learner.reload_every_s or math.inf
        evaluations = Periodic(self.config.train.evaluate_every_s, math.inf)
        reloads = Periodic(reload_s, began + reload_s)
        while True:
            if self.throttle.is_paused:
                await self._pause()
            started = clock()
            if wait_s := self._wait_s():
                await self._idle(wait_s)
            elif self.progress.cycles_of_run != stop.cycles:
                await self._cycle()
            is_spent = self.spending is not None and self.spending.is_over
            over = stop_reason(stop, cycles=self.progress.cycles_of_run, is_spent=is_spent)
            if self.learner.evaluation_steps is not None and not self.is_halted():
                expected_s, now = self.learner.evaluation_steps * self._step_s, clock()
                is_affordable = expected_s <= max(_BRIEF_S, GUEST_SHARE * (now - began))
                if (
                    over
                    or now >= evaluations.due
                    or (evaluations.due == math.inf and is_affordable)
                ):
                    await self._evaluate(is_last=bool(over))
                    evaluations.record(now, clock())
                elif evaluations.due == math.inf and now - began > _LATE_S:
                    self._announce_evaluation(expected_s, now - began)
            await self._reload(reloads)
            if reason := stop_reason(stop, accuracy=self.progress.accuracy) or over:
                raise Finished(reason)
            if self.spending is None:
                await asyncio.sleep(self._pace.pause(clock() - started))
            await self._rest(reloads)

    def finished(self) -> str:
        """Say why this node has nothing more to learn; empty while it has."""
        if self.spending is not None:
            return "the privacy budget is spent" if self.spending.is_over else ""
        return "no site learns anything new" if self.rest.pause_s(self.clock()) else ""

    def _announce_evaluation(self, expected_s: float, waited_s: float) -> None:
        """Say once why there is no accuracy yet."""
        if not self._has_announced:
            self._has_announced = True
            log.warning(
                "the first evaluation comes in about %.0f s: it may take %.0f s, and gets a tenth "
                "of the time; a smaller test set is evaluated sooner",
                expected_s / GUEST_SHARE - waited_s,
                expected_s,
            )

    async def _rest(self, reloads: Periodic) -> None:
        """Pause while the swarm learns nothing, the data plan is ahead, or a download runs."""
        since = self.clock()
        can_wait = self.learner.has_data and not self.learner.is_loop
        while self.clock() - since < self.rest.pause_s(self.clock()) or (
            can_wait and (self.throttle.waits_for_plan or self.state.is_downloading)
        ):
            await asyncio.sleep(_WAKE_S)
            await self._reload(reloads)
        self.progress.last_cycle_at += self.clock() - since

    def _wait_s(self) -> float:
        if not self.learner.has_data:
            self.rest.is_learning = False
            self.state.distances.record_norm(math.sqrt(squared(self.state.x)))
            return math.inf
        if self.is_halted():
            return math.inf
        if self.spending is None:
            return 0.0
        others = [claim.budget_left for claim in self.peers.trainers().values()]
        members, state = 1 + len(others), self.state
        wait_s = self.spending.wait_s(self.clock(), members, others, state.mixes + state.lineage)
        self.rest.is_learning = not self.spending.is_over  # it has no loss to judge by
        return wait_s

    async def _idle(self, wait_s: float) -> None:
        """Mix without training, the more rarely the longer that has lasted."""
        least_s = max(self.config.train.cycle_min_s, _IDLE_MIN_S)
        pause_s = max(min((self.clock() - self.progress.last_cycle_at) / 2, _IDLE_MAX_S), least_s)
        pause_s *= self.rng.uniform(0.5, 1.5)  # nodes in lockstep would find each other busy
        while self.spending and self.is_halted() and pause_s > _WAKE_S:
            await asyncio.sleep(_WAKE_S)
            pause_s -= _WAKE_S
            if not self.is_halted():  # or the others would spend their budgets ahead of it
                return
        await asyncio.sleep(min(pause_s, wait_s))
        if pause_s < wait_s:
            self.after_cycle()
            if self._aggregator is not None:
                await self._aggregator.aggregate()

    async def _pause(self) -> None:
        await self.before_pause()
        since = self.clock()
        while self.throttle.is_paused and self.throttle.plan is not None:
            self.after_cycle()  # peers leave the exchanges to a node with a data plan
            await asyncio.sleep(_IDLE_MAX_S)
        await self.throttle.may_train()
        self.progress.last_cycle_at += self.clock() - since

    async def _cycle(self) -> None:
        """Take a cycle's steps and start its exchanges, unless a step fails."""
        steps = 1 if self.spending else self._pace.steps
        if steps > UPDATE_STEPS and not self.learner.is_loop and self.can_mix_midway():
            done = await self._train_in_halves(steps)
            exchange = self.after_half
        else:
            done = await self._train(steps)
            exchange = self.after_cycle
        if done is not None:
            await self._end_cycle(done)
            exchange()

    async def _train_in_halves(self, steps: int) -> _Trained | None:
        began = self.clock()
        first = await self._train(steps // 2, steps)
        if first is None:
            return None
        self.after_half()
        left = steps - max(first.steps, steps // 2)
        if left <= 0:  # a user's learner may take whole epochs
            return first
        await asyncio.sleep(self._pace.pause(self.clock() - began, share=0.5))
        second = await self._train(left, steps, is_second_half=True)
        return None if second is None else first.followed_by(second)

    async def _train(
        self, steps: int, cycle_steps: int | None = None, *, is_second_half: bool = False
    ) -> _Trained | None:
        """Take steps and add their update to the model; None if they failed."""
        state = self.state
        lineage, drift = state.lineage, cast("Vector | None", state.drift())  # see `is_lean`
        weights, snapshot = await self._starting_weights()
        with snapshot or nullcontext():
            started = self.clock()
            try:
                update, queued_s = await self.executor(
                    self._step, self.learner, weights, steps, drift
                )
            except LearnerError as error:
                await self._recover(error)
                return None
            seconds = self.clock() - started
            await self._mark_good(weights, snapshot)
        ended_at = self.clock()
        await self._apply(update, lineage, cycle_steps, is_second_half=is_second_half)
        self._base_is_fresh_until = self.clock() + seconds
        return _Trained(
            update.steps, update.loss, update.learning_rate, seconds, queued_s, ended_at
        )

    async def _end_cycle(self, done: _Trained) -> None:
        state = self.state
        now = done.ended_at
        self._pace.record_cycle(done.steps, max(done.seconds - done.queued_s, 0.0))
        self._step_s = done.seconds / done.steps
        if self._aggregator is not None:
            await self._aggregator.aggregate()
        state.on_cycle(now - self.progress.last_cycle_at, done.learning_rate, now)
        self.progress.cycles_of_run += 1
        loss = math.nan if self.spending else done.loss
        self.rest.on_cycle(loss, self.progress.accuracy, now)
        self.progress.record_cycle(done.steps, loss, done.seconds, now)

    async def _starting_weights(self) -> tuple[Vector, Snapshot | None]:
        """Return the weights that a cycle starts from, with their snapshot if they are a copy."""
        state, learner = self.state, self.learner
        if learner.is_loop and (learner.is_lean or state.x.size > PART_VALUES):
            return read_only(state.x), None  # a loop takes its weights itself
        if learner.is_lean:
            base = state.rule.base
            # Steps miss the flows during them anyway, so those of a shorter pause can wait too.
            if not base.keeps_flows or self.clock() > self._base_is_fresh_until:
                await drive(base.restart(state.x))
            return read_only(base.weights), None
        snapshot = state.snapshot("float32", self.clock())
        await drive(snapshot.work)
        return read_only(snapshot.encoded.values()), snapshot

    def _step(
        self, learner: Learner, weights: Vector, steps: int, drift: Vector | None
    ) -> tuple[Update, float]:
        """Runs in the executor; returns the update, and its wait for a processor in seconds."""
        queued_s = self.queued_s()
        update = _checked_step(learner, weights, steps, drift)
        return update, self.queued_s() - queued_s

    async def _apply(
        self, update: Update, lineage: int, cycle_steps: int | None, *, is_second_half: bool
    ) -> None:
        """Add an update to the model as the update rule says (`core/update/rule.py`)."""
        state, rule = self.state, self.state.rule
        rule.on_update(update.steps, update.learning_rate)
        moved = update.movement or update.delta
        delta = rule.scale(moved, self.learner.layout, self.peers, self.neighbours(), state.mixes)
        if not is_second_half:
            self.before_update()
            if self.keeper is not None:
                await self.keeper.before_update()
        began = self.clock()
        learning_rate = rule.factors.rate * update.learning_rate
        scale = rule.factors.gain * rule.factors.share
        adding = state.apply(delta, update.steps, learning_rate, lineage, scale, cycle_steps)
        if update.movement is None:
            await drive(adding)
        else:  # a loop stands still, so exchanges get fewer turns
            await drive(islice(adding, 0, None, _CHUNKS_PER_TURN))
            update.movement.release()
        self._pace.record_update(self.clock() - began)

    async def _mark_good(self, weights: Vector, snapshot: Snapshot | None) -> None:
        """Keep weights that trained successfully as the target of a rollback."""
        self._failures = 0
        state = self.state
        if snapshot is None or weights.size > PART_VALUES:  # rarely, and in a quarter of the memory
            if self._good is not None and not self._is_outdated(self._good):
                return
            room = self.scratch(codec_of("int8").nbytes(weights.size))
            small = Encoded("int8", weights.size, room)
            await self.executor(_encode, weights, small)
            snapshot = Snapshot(small, 0, state.age, state.own_steps, self.clock(), iter(()))
        if self._good is not None:
            self._good.release()
        snapshot.users += 1
        self._good = snapshot

    def _is_outdated(self, good: Snapshot) -> bool:
        """Whether to renew a large target; it may wear the disk, so at a checkpoint's pace."""
        if self.state.age >= 2 * good.age + _LARGE_GOOD_EVERY:
            return True
        pause_s = DAY_S * self.state.x.nbytes / self.config.checkpoint_bytes_per_day
        return self.progress.cycles % _LARGE_GOOD_EVERY == 0 and self.clock() > good.taken + pause_s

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

    async def _evaluate(self, *, is_last: bool) -> None:
        """Score the model that users get, and now and then the node's own."""
        state, keeper, age = self.state, self.keeper, self.state.age
        present = keeper.present() if keeper else state.swarm_model()
        name = LATEST if present is state.x else MEAN
        weights = await frozen_copy(present, self.scratch)  # it may be kept as the best
        if (found := await self._measure(weights)) is None:
            return
        of_kept = None
        if keeper is not None:
            keeper.on_evaluation(name, found, age, weights.view)
            of_kept = await keeper.score_kept(self._measure)
        self.progress.record_evaluation(*(of_kept or (found, age, name)))
        if name == MEAN:
            is_due = is_last or self._evaluations % _OWN_EVERY == 0
            self._evaluations += 1
            del weights
            found = await self._measure(await copy_of(state.x)) if is_due else None
        if found is not None:
            self.progress.record_own(found)
            if keeper is not None:
                keeper.on_evaluation(LATEST, found, age)

    async def _measure(self, weights: Vector) -> Evaluation | None:
        try:
            found = await self.executor(self.learner.evaluate, read_only(weights))
        except (LearnerError, TaskError) as error:
            self._fault_once("evaluation", str(error))
            return None
        page_out(weights)
        self._fault_once("evaluation", found.fault)
        return found

    async def _reload(self, reloads: Periodic) -> None:
        if (began := self.clock()) < reloads.due:
            return
        try:
            change = await self.executor(self.learner.reload)
        except ConfigError as error:
            self._fault_once("data", f"{error}; the previous data stay")
            return
        finally:
            reloads.record(began, self.clock())
        self._fault_once("data", "")
        if change:
            self.progress.data_change = change
            self.rest.wake(self.clock())
            if self.spending is None:
                # Members can read this, and the change may name a file or count a single row.
                self.recorder.notice("data", "the data were read again")

    def _fault_once(self, kind: events.FaultKind, detail: str) -> None:
        """Record a fault unless it repeats the previous outcome; an empty detail is a success."""
        if detail and detail != self._faults.get(kind):
            if self.spending is None:
                self.recorder.fault(kind, f"{detail}; training goes on")
            else:  # the text may quote records, and faults are on the page
                log.warning("%s: %s; training goes on", kind, detail)
        self._faults[kind] = detail


def _encode(weights: Vector, out: Encoded) -> None:
    rng = np.random.default_rng(0)
    for at in chunks(out.size):
        out.write(at, weights[at], rng)
        page_out(out.data)


def _checked_step(learner: Learner, weights: Vector, steps: int, drift: Vector | None) -> Update:
    """Call the learner and validate its update."""
    update = learner.step(weights, steps, drift)
    if update.movement is not None:
        return update
    if update.delta.shape != weights.shape:
        raise LearnerError(f"update has shape {update.delta.shape}, expected {weights.shape}")
    if not is_finite(update.delta):
        raise LearnerError("update has a value that is not finite")
    return update
