"""The start and the end of a script's run; `loop.py` has the steps between them.

Such a run is called *planned*, since each member has a plan: the batches that it would take alone.
The node has the phase (`epochs/rules/plan/phases.py`), and the script follows at its next call.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial

from p2pfl.core.parameters import Vector
from p2pfl.core.results.provenance import SEALED, Provenance
from p2pfl.core.results.seal import model_digest
from p2pfl.epochs.rules.collectives.meetings import AFTER_END
from p2pfl.epochs.rules.plan.phases import MemberPhase
from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.epochs.run import PlannedRun
from p2pfl.errors import RunError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import SYNC_TIMEOUT_S, NodeThread
from p2pfl.loop.protocol import Checked, CloseCause
from p2pfl.loop.run.leaving import Leaving
from p2pfl.loop.run.news import News
from p2pfl.loop.run.own_steps import OwnSteps
from p2pfl.loop.run.pacing import Pacing
from p2pfl.loop.run.place import Place
from p2pfl.loop.script_model import ScriptModel
from p2pfl.ports import Evaluation
from p2pfl.results.seals.rules import wording
from p2pfl.support.exit_status import partial_result

log = logging.getLogger(__name__)

_PARTING_S = 2.0


class Lifecycle:
    """Waits for the members at the start and in a pause, and agrees on the last model with them.

    Args:
        checked: gives a block in which the model may be written outside a call of `Swarm`.

    Attributes:
        has_last_batch: the program has been given all its batches.
        leaving: tells whether it has left its loop early.
        has_ended: it has taken its last step.
        has_late_steps: it has trained the result further, as with a loader that draws ahead.
    """

    def __init__(
        self,
        model: ScriptModel,
        thread: NodeThread,
        learner: LoopLearner,
        run: PlannedRun,
        checked: Checked,
        *,
        quiet: bool,
    ) -> None:
        self.run = run
        self.checked = checked
        self.news = News(thread, run, quiet=quiet)
        self.place = Place(run.meetings.board)
        self.own = OwnSteps(model, thread, learner, run, checked, self.news.say)
        self.pacing = Pacing(run, self.own, self.news, thread.node.clock)
        self.leaving = Leaving()
        self.has_last_batch = self.has_ended = self.has_late_steps = False
        self._course = run.course
        self._thread = thread
        self._learner = learner
        self._weights = learner.weights
        self._model = b""  # the digest of the agreed model
        self._written = b""  # the fingerprint of the program's copy, which its type may round
        self._reported: dict[bytes, Evaluation] = {}
        self.is_closed = False

    @property
    def is_over(self) -> bool:
        """Whether the run takes no further steps."""
        return self.has_ended or self.run.is_over

    @property
    def provenance(self) -> Provenance:
        """Who has trained the model that the script holds."""
        sealed = self._thread.keeper.sealed
        if sealed and self._model:
            return sealed.provenance
        work = self.run.progress.work.values()
        names = {one.seat.node: one.seat.name for one in work if one.batches}
        return replace(self._thread.keeper.latest(), contributors=names if len(names) > 1 else {})

    # --- training --------------------------------------------------------------------------------

    def begin(self) -> None:
        """Wait until the members have met, and say where the run stands.

        Raises:
            RunError: they have not come.
        """
        run, course = self.run, self._course
        if not self.news.wait(lambda: course.has_begun or run.is_over, run.wait_s):
            raise RunError(
                f"the run has not begun after {run.wait_s / 60:g} min of {course.waiting}. Start "
                "all members within that time, or raise wait_minutes"
            )
        self.wait_while_paused()
        self.news.on_begin()

    def wait_while_paused(self) -> None:
        """Wait while most of the swarm is away, or the node fetches the common model.

        Raises:
            RunError: the node has failed.
        """
        if not self.has_ended and (self._course.waiting or not self._thread.is_running):
            self.news.wait(lambda: not self._course.waiting)
        if not self.has_ended:
            self.own.follow_replacement()

    def report(self, found: Evaluation) -> None:
        """Record an evaluation; the seal gets it if the program holds the agreed model."""
        if not self._model:
            self.own.report(found)
        elif self.is_closed:
            self.news.warn_once(
                "this evaluation comes after the seal, so `p2pfl report` lacks it; evaluate "
                "before the swarm is closed"
            )
        elif self.own.fingerprint() != self._written:
            self.news.warn_once("this evaluation is not of the run's result, so the seal lacks it")
        else:
            self._reported = {self._model: found}
            self._thread.call(partial(self._record, found))

    async def _record(self, found: Evaluation) -> None:
        self._thread.node.progress.record_evaluation(found, self._thread.state.age, SEALED)

    # --- the end ---------------------------------------------------------------------------------

    def end(self, *, is_done: bool = False, keeps_loaded: bool = False) -> None:
        """Send the last updates, and wait until the program's model is the agreed one.

        Args:
            is_done: the program has had its last epoch or step, whatever the progress says.
            keeps_loaded: weights that it has loaded since its last meeting stay in its model.

        Raises:
            RunError: the node has failed.
        """
        if self.has_ended:
            return
        run = self.run
        self._learner.notes = {**self._learner.notes, **self._learner.describe()}
        with self.own.without_loaded(puts_back=keeps_loaded):
            if run.quota is not None and not run.quota.left:
                self.place.reach(DONE)
                self.pacing.wait_for_end()
                is_done = False  # the progress says so, unless the run was cut short meanwhile
            self.place.reach(AFTER_END)
            self._thread.call(partial(run.on_last_step, is_done=is_done))
            for send in run.last_updates(self.own.close):
                self.settle()
                send()
            self.own.statistics.release()
            self.has_ended = True
            self.news.wait(lambda: run.agreed_model() or self._course.phase is MemberPhase.DONE)
            self.load_agreed()

    def settle(self) -> None:
        """Wait until the common model has this member's updates.

        Raises:
            RunError: it is being replaced, and that takes too long.
        """
        if not self._settle(self.run.wait_s):
            raise RunError(
                "the others' model has not arrived, so this member leaves the run to them; "
                "start it again, or raise wait_minutes"
            )

    def _settle(self, timeout_s: float) -> bool:
        return self.news.wait(lambda: self.run.member.is_settled, timeout_s)

    def load_agreed(self) -> None:
        """Put the model that the run has ended with into the script's."""

        async def agreed() -> tuple[bytes, Vector]:
            # a swarm that is too large to seal ends with its common model all the same
            return self.run.agreed_model() or (b"", (await self.run.member.freeze()).weights)

        self._model, weights = self.news.ask(agreed)
        layout = self._weights.layout.digest
        if not (self.run.member.is_alone and self.digest() == model_digest(layout, weights)):
            self.own.model.load_common(weights)
        self._written, self.has_late_steps = self.own.fingerprint(), False

    def digest(self) -> bytes:
        """Return that of the program's model."""
        return self._weights.digest()

    def close(self, cause: CloseCause, *, sync: bool) -> None:
        """Stop the node. A `break` ends the run for all, while a failure is an absence."""
        self.is_closed = True
        wants_end = cause == "call" or (cause != "error" and self.has_ended)
        try:
            if wants_end and self._course.has_begun and self._thread.is_running:
                self._seal(sync=sync, may_raise=cause != "exception")
            elif not self.has_ended:
                self._leave(sync=sync)
        finally:
            self.has_ended = True
            self.own.release()
            self._thread.stop()

    def _seal(self, *, sync: bool, may_raise: bool) -> None:
        """End the run, wait for its final seal, and tell the user how it has ended.

        Args:
            may_raise: False while the script handles an exception, which must not be hidden.

        Raises:
            RunError: the result has none of this member's training.
            PartialResultError: it lacks too much of some member's.
        """
        run = self.run
        self.end(keeps_loaded=True)
        self.place.close(has_failed=False)
        run.allow_final_seal(self._reported)
        self.news.wait(lambda: self._course.phase is MemberPhase.DONE)
        final, last_words = run.final, self._course.last_words
        is_changed = self.own.fingerprint() != self._written
        if is_changed and self.place.meetings and not self.has_late_steps:
            last_words += (
                ". The seal is of the last model, not of the one that this script has loaded"
            )
        elif sync and is_changed and not self.run.member.is_alone:
            log.warning(
                "the sealed model replaces what this program has changed after its last epoch; "
                "make such changes after the swarm is closed"
            )
            self.load_agreed()
        elif sync and final is not None and final.candidate.model != self._model:
            self.load_agreed()
        if final and final.is_complete and self._thread.node.id not in final.trainers:
            raise RunError(
                f"this member has come too late, so {wording.model_of(final)} has none of its "
                "training; start all members again, with swarm.epochs(wait_for=...)"
            )
        doubt = ". ".join(filter(None, (last_words, run.status.remedy())))
        # a script whose disk has refused the model must get as far as saving it elsewhere
        if final and final.is_partial and self._thread.has_stored(final) and may_raise:
            raise partial_result(doubt)
        if run.status.is_doubtful:
            self.news.alert(doubt)
        else:
            self.news.say(last_words)

    def _leave(self, *, sync: bool) -> None:
        """Send what is unsent, and go without asking for an end."""
        member = self.run.member
        self.place.close(has_failed=True)
        if self._course.phase is MemberPhase.FAILED:
            return
        if sync and self._thread.is_running and self._course.has_begun:
            if not member.gossip.is_catching_up and self._settle(SYNC_TIMEOUT_S):
                with self.own.without_loaded(puts_back=False):
                    self.own.close(is_last=False, is_leaving=True)
                self.news.wait(lambda: not member.handoff.is_in_flight, _PARTING_S)
            if not self.run.member.is_alone:
                self.own.reload()
        if self._course.has_begun:
            log.warning(
                "leaving the run at %.0f%%, without a sealed model; start this program again "
                "with resume=True or P2PFL_RESUME=1 to go on",
                100 * self.run.value / DONE,
            )
