"""Counts a trainer's steps into its run, and holds its meetings.

The trainer's plan is counted in optimizer steps, and its *position* is the number of those that the
swarm's progress stands for. Alone, that is the trainer's own count of steps.

A trainer that decides by scores comes to each *mark* of the swarm's timetable once, with a step of
its own between any two. There it is in a meeting, until its next step.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.parameters import Vector
from p2pfl.core.plan import obstacle
from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.errors import ConfigError
from p2pfl.loop.background.start import IF_JOINT_RUN
from p2pfl.loop.joining import join
from p2pfl.loop.run.counter import Counter
from p2pfl.loop.run.planning import classes_of, plan_of_epochs
from p2pfl.loop.run.private_plans import capped_plan
from p2pfl.loop.run.together import Together
from p2pfl.loop.trainer.plan import Timetable, TrainerPlan, largest_timetable
from p2pfl.loop.trainer.scores import TrainerScores

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.weights import ModuleWeights

log = logging.getLogger(__name__)


class TrainerRun:
    """Joins and waits for the members. It is the `Batches` of its counter, one for each step.

    Args:
        name, model, optimizer, options: as for `join`, and `at_least` as for `Swarm.epochs`.

    Attributes:
        has_company: the run had other members at the latest step.
        timetable: the swarm's if the trainer `meets`, and else its own.
        passed: the steps of that timetable, from 1, which the latest own step has completed.

    Raises:
        ConfigError: an option rules such a run out.
        RunError: the members have not come.
    """

    uncounted = 0

    def __init__(
        self,
        name: str | None,
        model: Any,
        optimizer: Any,
        options: dict[str, Any],
        *,
        plan: TrainerPlan,
        wait_for: int,
        loader: Any = None,
    ) -> None:
        if options.get("members") is not None:
            raise ConfigError(
                "SwarmCallback: give wait_for= for a run by epochs, or members= for one in rounds, "
                "but not both"
            )
        options = options.copy()
        at_least = options.pop("at_least", 0.0)
        if plan.own_steps:
            options |= {"resume": IF_JOINT_RUN, "age": plan.own_steps}
        self.plan = plan
        self.swarm = swarm = join(name, model, optimizer, **options)
        try:
            swarm._session.learner.compare_classes(classes_of(loader))
            self._counter = counter = self._begin(wait_for, at_least)
        except BaseException as error:  # no trainer would close the swarm now
            swarm.__exit__(type(error), error, error.__traceback__)
            raise
        self._lifecycle = counter.lifecycle
        self._together = cast(Together, swarm._session.together)
        self._weights = cast("ModuleWeights", swarm._session.weights)
        self._shown: Vector | None = None
        self._meeting = ExitStack()
        self._is_in_step = self._is_beyond_limit = False
        me, config = self._lifecycle.run.member.seat.key, swarm._session.started().node.config
        self.scores = TrainerScores(self._together, me, tells_rows=config.tells_samples)
        self.has_company, self.timetable, self.passed = False, plan.timetable, range(0)
        self._is_behind = not counter.has_waited
        self._point = plan.timetable.point_of(plan.position)
        if self._is_behind:
            self._point = min(max(self._point, counter.value), DONE - 1)
        self._follow_members()
        self._lifecycle.place.reach(self._point, has_skipped=True)

    def _begin(self, wait_for: int, at_least: float) -> Counter:
        plan, node = self.plan, self.swarm._session.started().node
        if why := obstacle(node.config, keeps_models=node.keeps_models, reveals_rows=False):
            raise ConfigError(f"SwarmCallback: wait_for= cannot be used: {why}; leave it out")
        if plan.is_by_epochs and (why := obstacle(node.config, keeps_models=True)):
            raise ConfigError(f"SwarmCallback: {why}; give all trainers the same max_steps")
        stated = plan_of_epochs(plan.epochs, range(plan.steps // plan.epochs), at_least)
        stated.is_by_steps = not plan.is_by_epochs
        if plan.decides_at and (why := _obstacle_to_meetings(plan.timetable, node.config)):
            log.warning(
                "this trainer decides by its own scores, so its best model, its rate and its "
                "patience may differ from those of other members: %s",
                why,
            )
        elif plan.decides_at:
            _, stated.pass_batches, stated.meets_every = plan.timetable
        stated = capped_plan(self.swarm._session.learner, stated)
        counter = self.swarm._session.begin_run(stated, wait_for)
        self.swarm._session.loop.counts_partial_batches = True
        # a run that neither the node nor its peers know begins where the trainers' checkpoints are
        if not counter.lifecycle.run.is_resumed and counter.position < plan.position:
            counter.lifecycle.run.progress.count(plan.position)
        counter.begin(self)
        counter.note("meets", bool(stated.meets_every))
        return counter

    # --- where the run stands --------------------------------------------------------------------

    @property
    def is_over(self) -> bool:
        """Whether the model is the run's result, and the trainer must stop."""
        return self._lifecycle.has_ended

    @property
    def meets(self) -> bool:
        """Whether the trainer decides together with others."""
        return self.has_company and bool(self._counter.plan.meets_every)

    @property
    def is_in_meeting(self) -> bool:
        """Whether all present members hold the same model now."""
        return self._together.is_open

    @property
    def position(self) -> int:
        """It never falls, and stays below the plan's steps while the trainer has to take one."""
        return self.plan.timetable.step_at(self._point)

    @property
    def reached(self) -> int:
        """The position in steps of the `timetable`."""
        return self.timetable.step_at(self._point)

    @property
    def common_position(self) -> int:
        """The position in steps of the largest plan, which are the same for all members."""
        return (
            self._point
            * max(one.plan for one in self._lifecycle.run.progress.work.values())
            // DONE
        )

    # --- steps -----------------------------------------------------------------------------------

    def before_batch(self) -> None:
        """Go back to the own model; with a limit on steps, wait for the next one and charge it."""
        self.put_back()
        self._lifecycle.own.statistics.resume()
        if self._is_in_step:  # gradients accumulate
            return
        self._is_in_step = True
        self._is_beyond_limit = not self._counter.take_batch()
        if self._is_beyond_limit and (opacus := self.swarm._session.learner.opacus):
            opacus.skip_next_step()  # a restarted trainer cannot be stopped before its first step

    def step(self, loss: Any) -> None:
        """Call after each step of the optimizer; it waits at a mark, a pause and the end."""
        counter, lifecycle = self._counter, self._lifecycle
        self._is_in_step = False
        if not self._is_beyond_limit:
            self.swarm.step(loss)
        lifecycle.wait_while_paused()
        self._follow_members()
        before, point = self.reached, max(counter.value, self._point) if counter.left else DONE
        mark = None if counter.is_cut_short or not counter.left else self._next_mark(point)
        self._point = point if mark is None else mark
        self.passed = range(before + 1, self.reached + 1)
        lifecycle.place.reach(self._point, has_skipped=self._is_behind)
        if self._point == DONE or counter.is_cut_short:
            counter.end(is_done=self._point == DONE)
        if self.meets and (mark is not None or self.is_over):
            self._meet()

    def take_trained(self) -> int:
        """See `Batches`."""
        return 1

    def after_shared(self) -> None:
        """See `Batches`."""
        if not (self._counter.steps - 1) % (self.plan.epoch_steps or self.plan.steps):
            self._counter.note_trainable()

    def _follow_members(self) -> None:
        self.has_company = not self._counter.is_alone
        seats = (one.seat for one in self._lifecycle.run.progress.work.values())
        self.timetable = largest_timetable(seats) if self.meets else self.plan.timetable

    def _next_mark(self, progress: int) -> int | None:
        """Return the point of the mark that is due, but of none that the others have left."""
        table, decides_at = self.timetable, self.plan.decides_at
        if not (self.meets and decides_at):
            return None
        steps = range(self.reached + 1, min(table.step_at(progress) + 1, table.steps))
        due = [table.point_of(step) for step in steps if decides_at(table, step)]
        board = self._lifecycle.run.meetings.board
        latest = max(board.latest_point, board.missed_point + 1)
        if self._is_behind and latest not in due:
            due = due[-1:]
        return next((point for point in due if point >= latest), None)

    def end(self) -> None:
        """End the run for all, since the trainer stops, and wait for the result."""
        if self.is_in_meeting:  # a hook may have loaded the best weights, which then stay
            self._shown = None
        self.put_back()
        with self._lifecycle.checked():
            self._lifecycle.end(keeps_loaded=True)

    # --- the model to evaluate and save ----------------------------------------------------------

    def _meet(self) -> None:
        self._meeting.enter_context(self._together.meeting())
        self._is_behind = not self._together.has_same_model or self._lifecycle.place.was_left_out
        self._shown = None if self.is_over else self._weights.read()

    def release_norms(self) -> None:
        """Give frozen norm layers the trainer's own modes back, at most until the next batch."""
        self._lifecycle.own.statistics.suspend()

    def show(self) -> None:
        """Put the swarm's present model into the trainer's, to evaluate or save it."""
        if self._shown is not None or self.is_in_meeting or not self.swarm.is_running:
            return
        if not self.is_over:
            with self.swarm._session.checked() as loop:
                loop.show(None)
            self._shown = self._weights.read()
        elif self.meets:
            self._meet()

    def put_back(self) -> None:
        """Undo `show` or leave the meeting, but keep what the trainer's hooks have written."""
        shown, self._shown = self._shown, None
        if shown is None or self.is_over or not self.swarm.is_running:
            self._meeting.close()
            return
        with self._lifecycle.checked():
            edits = self._weights.edits(shown)
            edited = self._weights.read(shown) if edits else None
            self._lifecycle.own.put_back()
            if edited is not None and not np.array_equal(edited, self._weights.read()):
                self._weights.redo(edits)
                self._lifecycle.own.on_edit()
        self._meeting.close()

    @contextmanager
    def common_model(self) -> Iterator[None]:
        """A block in which to read the swarm's weights; unlike `show`, it ends no cycle."""
        if self._shown is not None or self.is_over or not self.has_company:
            yield
            return
        snapshot = self._lifecycle.news.ask(self._lifecycle.run.member.freeze)
        with self._lifecycle.checked(), self._weights.undoing():
            self._weights.write(snapshot.weights)
            yield


def _obstacle_to_meetings(timetable: Timetable, config: NodeConfig) -> str:
    if not timetable.every:
        return "it evaluates at points that only it knows; evaluate every so many steps instead"
    if not config.shares_stats:
        return "table.share_stats = false withholds its scores; leave that out"
    if timetable.epoch_steps and not config.tells_samples:
        return 'train.weighting = "equal" withholds the length of its epochs; leave that out'
    return ""
