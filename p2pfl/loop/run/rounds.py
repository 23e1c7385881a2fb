"""What a script's calls do in a run that goes in rounds, as `join(members=...)` asks.

The script takes a round's steps, sends their update, and waits until the common model has that of
every member. No round goes on without a member: after `wait_minutes`, the run ends partial.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.epochs.rules.plan.rounds import LONG_ROUND_STEPS, Round, next_round
from p2pfl.errors import LockstepError, RunError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import REPEAT_S, SILENT_S, SYNC_TIMEOUT_S, NodeThread
from p2pfl.loop.run.counter import Counter
from p2pfl.loop.run.loop import EpochsLoop
from p2pfl.loop.run.round_options import RoundOptions
from p2pfl.loop.watching.round_edits import RoundEdits

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.weights import ModuleWeights

log = logging.getLogger(__name__)


class RoundsLoop(EpochsLoop):
    """The `Loop` of such a script from `join` on.

    Args:
        leave: closes the swarm, since a round that was interrupted cannot be taken up again.
    """

    def __init__(
        self,
        counter: Counter,
        thread: NodeThread,
        learner: LoopLearner,
        pass_virtual_time: Callable[[int], None],
        options: RoundOptions,
        leave: Callable[[], None],
    ) -> None:
        super().__init__(counter, thread, learner, pass_virtual_time)
        assert learner.contract is not None and self._own.rounds is not None
        self.counts_partial_batches = True
        self._weights = cast("ModuleWeights", learner.weights)
        self._options = options
        self._leave = leave
        self._updates = self._own.rounds
        self._edits = RoundEdits(learner.contract)
        self._edited: set[int] = set()
        self._news = self._lifecycle.news
        self._round: Round
        self._steps_left, self._steps = options.steps, 0
        self._told_at = -math.inf

    def begin(self) -> None:
        """Wait for all members, and put their common model into the script's.

        Raises:
            LockstepError: they have not come.
        """
        try:
            super().begin()
        except RunError as error:
            raise LockstepError(str(error)) from None
        plans = sorted((one.plan, one.seat.name) for one in self.run.progress.work.values())
        (least, small), (most, large) = plans[0], plans[-1]
        if most > LONG_ROUND_STEPS * least and not self.run.is_resumed:
            self._news.warn_once(
                f"{small} has {least} steps and {large} {most}, yet both pull equally, which can "
                f"spoil the model; give {small} more epochs or smaller batches"
            )
        self._next_round()

    def _share(self, steps: int, rate: float) -> None:
        self._steps, self._steps_left = self._steps + steps, self._steps_left - steps
        is_due = self._steps >= self._round.steps
        if is_due and not self.run.is_over:
            # within a round, the clock would choose the step at which divergence is undone
            with self._own.sharing(ends_cycle=True):
                adds, edited = self._options.add_updates, self._edited | self._edits.edited()
                adds = self._edits.bears_adding if adds is None else adds
                self._updates.compress(self._round, adds=adds, edited=edited)
                self._edited = edited  # not from a dropped round, where each NaN looks like an edit
        try:
            if is_due and not self.run.is_over:
                # a member that left only after this round would keep the others waiting
                self._weights.check_layers(is_alone=self.run.member.is_alone)
                self._updates.send(self._steps, self._news.ask(self._end_of_round))
            if is_due or self.run.is_over:
                self._next_round()
        except BaseException:
            self._leave()
            raise

    def sync(self) -> Any:
        """Return the model of the last round; the steps since then stay in this round's update."""
        if not self._lifecycle.has_ended:
            self.put_back()
            with self._edits.writing():
                self._updates.set_steps_aside()
        return self._own.model.held()

    def discard_changes(self) -> None:
        """Go on from the model of the last round."""
        super().discard_changes()
        if not self._lifecycle.has_ended:
            self._updates.load()
        self._edits.begin()

    # --- between two rounds ----------------------------------------------------------------------

    def _next_round(self) -> None:
        """Wait for the others' updates, and then begin the next round or end the run."""
        run, member = self.run, self.run.member
        while True:
            self._wait(lambda: run.is_over or member.has_whole_round)
            self._lifecycle.wait_while_paused()
            if run.is_over:
                self._end()
                return
            self._updates.load()
            if self._steps_left:
                break
            self._updates.send(0, DONE)  # its last update was lost with a model that it gave up
        self._round, self._steps = self._news.ask(self._plan), 0
        self._edits.begin()
        self._counter.reach(self._counter.position)
        if len(names := {one.seat.name for one in run.progress.work.values()}) > run.members_needed:
            self._news.warn_once(
                f"members is {run.members_needed}, but {len(names)} take part, so this run will "
                "not repeat exactly; start all again with that number"
            )

    def _wait(self, condition: Callable[[], bool]) -> None:
        """A slow member is waited for in every round, so that is said only now and then."""
        while not self._news.wait(condition, SILENT_S, in_meeting=True):
            now, text = self._thread.node.clock(), self._news.described()["text"]
            if now - self._told_at >= REPEAT_S:
                self._told_at = now
                log.warning("%s", text)

    def _end(self) -> None:
        member = self.run.member

        def is_decided() -> bool:
            here = (one for one in member.lagging() if one.seat.key in member.present)
            return member.is_settled and all(one.has_stopped for one in here)

        async def is_incomplete() -> bool:
            return bool(member.lagging())

        # the news of the end may have overtaken the updates that complete the round
        self._news.wait(is_decided, SYNC_TIMEOUT_S, in_meeting=True)
        if self._news.ask(is_incomplete):
            self._updates.take_back()
        self._lifecycle.end()

    # --- in the node's thread --------------------------------------------------------------------

    async def _plan(self) -> Round:
        replica = self.run.member.gossip.replica
        return next_round(
            self.run.handoff.me,
            self._steps_left,
            self.run.progress.work,
            replica.entries.values(),
            round_steps=self._options.round_steps,
            latest_end=replica.latest_round,
        )

    async def _end_of_round(self) -> int:
        """After a restart, members may have planned different ends; the first to send decides."""
        latest = self.run.member.gossip.replica.latest_round
        is_open = self.run.progress.own.reached < latest < DONE
        return latest if is_open and self._steps_left else self._round.end
