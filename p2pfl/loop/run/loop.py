"""What a script's calls do in a run by epochs. Begin with `EpochsLoop.step`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pfl.core.results.provenance import LATEST, SEALED, Provenance
from p2pfl.epochs.rules.plan.phases import MemberPhase
from p2pfl.errors import ConfigError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import NodeThread
from p2pfl.loop.protocol import CloseCause, End
from p2pfl.loop.run.counter import Counter


class EpochsLoop:
    """The `Loop` of a script from its call of `Swarm.epochs` or `Swarm.steps` on.

    Args:
        pass_virtual_time: lets virtual time pass for the script's steps, in a simulation.
    """

    def __init__(
        self,
        counter: Counter,
        thread: NodeThread,
        learner: LoopLearner,
        pass_virtual_time: Callable[[int], None],
    ) -> None:
        self.run = counter.lifecycle.run
        self.counts_partial_batches = False  # a trainer sets it
        self.report = counter.lifecycle.report
        self._counter = counter
        self._lifecycle = counter.lifecycle
        self._own = counter.lifecycle.own
        self._thread = thread
        self._learner = learner
        self._pass_virtual_time = pass_virtual_time

    # --- training --------------------------------------------------------------------------------

    def begin(self) -> None:
        """See `Lifecycle.begin`."""
        self._lifecycle.begin()

    def step(self, loss: Any, steps: int = 1) -> None:
        """Count the optimizer's latest steps into the run, and share them by `Sharing.step`."""
        counter, lifecycle = self._counter, self._lifecycle
        if counter.activity is not None:
            counter.activity.on_turn(is_call=True)  # first, or our writes would pass for steps
        with lifecycle.checked(is_step=True):
            if lifecycle.has_ended:
                self._step_after_end(steps)
                return
            self._pass_virtual_time(steps)
            self._own.restore_local_weights()
            rate = self._learner.count(steps, loss)
            counter.count_steps(steps, rate)
            if self._thread.is_running:
                self._share(steps, rate)
        lifecycle.news.print_progress()
        if counter.batches is not None:
            counter.batches.after_shared()

    def _share(self, steps: int, rate: float) -> None:
        with self._own.sharing() as sharing:
            sharing.step(steps, rate)
        self._lifecycle.pacing.wait_for_stragglers()
        self._own.prepare_next_step()

    def _step_after_end(self, steps: int) -> None:
        self._counter.count_steps(steps, 0.0)
        self._lifecycle.has_late_steps = True
        self._lifecycle.news.warn_once("the run is over: further steps do not enter its result")

    def mix(self, arrays: Any, steps: int, loss: Any) -> bool:
        """Take a step with a script's arrays; False if they give way to those of the checkpoint."""
        if not (self._lifecycle.has_ended or self._own.model.as_arrays().take(arrays)):
            return False
        self.step(loss, steps)
        return True

    def await_private_step(self) -> bool:
        """Return whether a step is left; the script has waited for its turn with its batch."""
        budget = self._learner.budget
        return not self._lifecycle.has_ended and budget is not None and budget.steps_left > 0

    # --- where the run stands --------------------------------------------------------------------

    @property
    def progress(self) -> float:
        """How far the swarm is through the run, from 0 to 1."""
        return self._counter.progress

    @property
    def is_over(self) -> bool:
        """Whether the run takes no further steps."""
        return self._lifecycle.is_over

    @property
    def provenance(self) -> Provenance:
        """Who has trained the model that the script holds."""
        return self._lifecycle.provenance

    @property
    def has_shared_result(self) -> bool:
        """Whether more than one member has trained that model."""
        return len(self.provenance.contributors) > 1

    # --- which model the script holds ------------------------------------------------------------

    def sync(self) -> Any:
        """Return the local weights, or the result once the run has ended."""
        return self.show(None if self._lifecycle.has_ended else LATEST)

    def show(self, model: str | None) -> Any:
        """Put the common model, or the kept model of this name, into the script's."""
        lifecycle = self._lifecycle
        if lifecycle.has_last_batch and model != LATEST:
            lifecycle.end()
        if lifecycle.has_ended and model not in (None, SEALED):
            raise ConfigError(
                f"the run has ended with one model; `p2pfl export NODE FILE --model {model}` gives "
                "another"
            )
        return self._own.model.held() if lifecycle.has_ended else self._own.show(model)

    def put_back(self) -> None:
        """Undo `show`, unless the run has ended."""
        if not self._lifecycle.has_ended:
            self._own.put_back()

    def discard_changes(self) -> None:
        """Set the script's model to the common one."""
        if self._lifecycle.has_ended:
            self._lifecycle.load_agreed()
        else:
            self._own.reload()

    # --- the end ---------------------------------------------------------------------------------

    def result(self, model: str | None) -> Any:
        """End the run for all and return its result, unless a kept model is asked for."""
        if model is None and not self._lifecycle.is_closed:
            self._lifecycle.end()
        return self.show(model)

    def on_stop_condition(self) -> bool:
        """End the run, but keep the swarm open: the script may still come to a barrier."""
        self._counter.end()
        return False

    @property
    def end(self) -> End:
        """See `Loop`."""
        if self.run.final is None and self.run.course.phase is not MemberPhase.DONE:
            return "unfinished" if self.run.course.has_begun else "none"
        return "partial" if self.run.sealer.departure.is_partial else "complete"

    def close(self, cause: CloseCause, *, sync: bool) -> None:
        """Seal the result with the others, or leave the run to them after a failure."""
        self._lifecycle.close(cause, sync=sync)
