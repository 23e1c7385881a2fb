"""A joined loop's node from its start to its close, and which `Loop` trains with it.

That is a `GossipLoop` until `begin_run` replaces it with an `EpochsLoop`, which happens at once if
`join` was given `members`. A program has one session for each identity, and closes all at its exit.
No error can reach the program then, so what would have been one gives it an exit status.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from p2pfl.build import (
    Prepared,
)
from p2pfl.core.parameters.settings import ROUNDS, RUN
from p2pfl.core.plan import Plan
from p2pfl.errors import (
    ConfigError,
    OutOfMemoryError,
    PartialResultError,
    RunError,
    SaveError,
    TaskError,
    memory_errors,
)
from p2pfl.loop.background.learner import LoopLearner, as_list
from p2pfl.loop.background.runtime import RUNTIME, Runtime
from p2pfl.loop.background.sequel import ENDED, Earlier
from p2pfl.loop.background.start import LoopStart
from p2pfl.loop.background.thread import NodeThread
from p2pfl.loop.failures import cause_of, new_error, standing_errors
from p2pfl.loop.gossip.gossip import GossipLoop
from p2pfl.loop.protocol import CloseCause, Loop
from p2pfl.loop.run.round_options import RoundOptions
from p2pfl.loop.script_model import script_model
from p2pfl.ports import pack_json
from p2pfl.support.spool import tell

if TYPE_CHECKING:
    from p2pfl.loop.run.counter import Counter
    from p2pfl.loop.run.together import Together

log = logging.getLogger(__name__)

_FAILED, _PARTIAL = 1, 3
"""Exit statuses: that of an uncaught error, and that of `p2pfl node` after a partial end."""


class Session:
    """All methods run in the program's thread; without a model, the node waits for `start`.

    Attributes:
        counter, together: of a run, once it has begun.
        harmless_errors: the `standing_errors` at the program's latest step.
    """

    def __init__(
        self,
        connect: Callable[[Any], Prepared],
        model: Any,
        identity: Hashable,
        *,
        quiet: bool,
        start: Callable[[LoopLearner, Earlier | None, tuple[int, ...]], LoopStart],
        result: str | None,
        rounds: RoundOptions | None,
    ) -> None:
        self.rounds = rounds
        self.runtime = RUNTIME.get()
        self._make_start = start
        self.choice = result
        self._connect, self.quiet = connect, quiet
        self._identity = identity
        self.thread: NodeThread | None = None
        self.loop: Loop
        self.counter: Counter | None = None
        self.together: Together | None = None
        self.is_closed = self.has_stepped = False
        self.harmless_errors = standing_errors()
        if model is not None:
            self.start(model)

    @property
    def is_running(self) -> bool:
        """See `Swarm.is_running`."""
        return not self.is_closed and (self.thread is None or self.thread.is_running)

    @memory_errors()
    def start(self, model: Any) -> None:
        """Start the node, in place of any that the program has with this identity."""
        joined = self.runtime.joined
        if self._identity in joined:
            joined[self._identity].close("replaced", sync=True)
        ready = self._connect(model)
        self.learner = cast(LoopLearner, ready.learner)
        self.weights = self.learner.weights
        earlier = self.runtime.earlier.get(self._identity)
        self._member = ready.config.swarm, ready.config.name
        self._origin = start = self._make_start(self.learner, earlier, self._ended_elsewhere())
        ready = replace(ready, choose_start=start.choose)
        thread = NodeThread(self.runtime, ready, self.learner, start.check, quiet=self.quiet)
        self.model = script_model(model, self.learner, thread.node)
        parts = self.model, thread, self.learner, self.runtime.on_steps, self.checked
        self.loop = GossipLoop(*parts, choice=self.choice, quiet=self.quiet)
        self.thread = thread
        self.state = thread.state
        joined[self._identity] = self
        self.runtime.at_exit(partial(_close_all, self.runtime))
        if not self.quiet:
            tell(thread.banner)
        if thread.node.experiments.own.place > 1:  # a crash must not hide that this fold has begun
            thread.call(thread.node.checkpointer.save_soon)
        self.loop.begin()
        if self.learner.contract is not None:
            self.learner.contract.begin()
            if self.learner.opacus is not None:
                self.learner.opacus.begin(thread.node.incarnation, thread.state.own_steps)
                self.learner.contract.steps.listeners.insert(0, self.learner.opacus)
        if (rounds := self.rounds) is not None:
            self.learner.compare_option(ROUNDS, rounds.terms)
            plan = Plan(1, rounds.steps, is_by_steps=True, is_in_rounds=True)
            try:
                # what only mixing spoils is refused now, and not after the wait for the others
                self.learner.has_met_peers |= rounds.members > 1
                assert self.learner.contract is not None
                self.learner.contract.before_call()
                self.begin_run(plan, rounds.members)
            except BaseException:  # the program has no swarm yet that it could close
                self.close("error", sync=False)
                raise

    def _ended_elsewhere(self) -> tuple[int, ...]:
        """Return the keys of this member's folds that had state directories of their own."""
        others = (one for at, one in reversed(self.runtime.earlier.items()) if at != self._identity)
        ended = (one for one in others if one.has_ended and one.member == self._member)
        return tuple(key for one in ended for key in one.experiment.keys)

    def _loop_of_run(self, counter: Counter) -> Loop:
        from p2pfl.loop.run.loop import EpochsLoop

        parts = counter, self.started(), self.learner, self.runtime.on_steps
        if self.rounds is None:
            return EpochsLoop(*parts)
        from p2pfl.loop.run.rounds import RoundsLoop  # it needs torch

        return RoundsLoop(*parts, self.rounds, partial(self.close, "error", sync=False))

    def begin_run(
        self,
        plan: Plan,
        wait_for: int | None,
        loader: Iterable[Any] = range(0),
        each_step: Any = None,
        each_epoch: Any = None,
    ) -> Counter:
        """Replace the gossip with a run, and wait for its members."""
        from p2pfl.loop.run.counter import Counter
        from p2pfl.loop.run.loop import EpochsLoop
        from p2pfl.loop.run.planned import Lifecycle
        from p2pfl.loop.run.planning import begin_run
        from p2pfl.loop.run.private_plans import follow_opacus, members_for
        from p2pfl.loop.run.step_notes import StepNotes
        from p2pfl.loop.run.together import Together
        from p2pfl.loop.schedules.schedulers import Scheduler
        from p2pfl.loop.schedules.schedules import Schedules

        thread, gossip, learner = self.started(), self.loop, self.learner
        call = f"swarm.{plan.unit}"
        if self.rounds is not None and not plan.is_in_rounds:
            raise ConfigError(f"{call} does not go in rounds; give it wait_for= for members=")
        if isinstance(gossip, EpochsLoop):
            raise ConfigError(
                f"swarm.{gossip.run.plan.unit} was called before; call p2pfl.join again for a "
                "next run"
            )
        assert isinstance(gossip, GossipLoop)
        if self.choice is not None:
            raise ConfigError(f"{call} has one result, the sealed model; leave out result=")
        by_step = [Scheduler(one, "each_step", call) for one in as_list(each_step)]
        by_epoch = [Scheduler(one, "each_epoch", call) for one in as_list(each_epoch)]
        wait_for = members_for(thread.node.config, wait_for)
        if self._origin.run:  # members that a relay connects hear of no experiment
            learner.compare_option(RUN, self._origin.run)
        gossip.settle()
        run = begin_run(thread, learner, plan, loader, 1 if self.runtime.is_alone else wait_for)
        lifecycle = Lifecycle(self.model, thread, learner, run, self.checked, quiet=self.quiet)
        schedules, notes = Schedules(plan, by_step, by_epoch), StepNotes(thread, learner, run)
        self.counter = Counter(lifecycle, learner, schedules, notes)
        self.loop = self._loop_of_run(self.counter)
        if not run.saved_run:  # a checkpoint of this run must not have an earlier one's score
            self.counter.note("best", ())
        self.loop.begin()
        self.together = None if self.rounds else Together(self.counter, thread)
        self._origin.on_run(is_resumed=run.is_resumed)
        follow_opacus(learner, lifecycle, thread.state.own_steps)
        return self.counter

    @contextmanager
    def checked(self, *, is_step: bool = False) -> Iterator[Loop]:
        """A block for writing the model; it raises if the script has made that unfit to share."""
        loop, contract = self.started_loop(), self.learner.contract
        self.check_start()
        if contract is None or not self.is_running:
            yield loop
            return
        self._leave_if_refused(partial(contract.before_call, is_step=is_step))
        yield loop
        self._leave_if_refused(contract.after_call)

    def check_start(self) -> None:
        """Leave, and raise a `RunError`, if a peer's training contests the loaded weights."""
        if self.is_running and (refusal := self.started().node.experiments.refusal):
            self.close("error", sync=False)
            raise RunError(refusal)

    def _leave_if_refused(self, check: Callable[[], None]) -> None:
        """The node saves what it has, and the program keeps its model as it is."""
        try:
            check()
        except TaskError:
            self.close("error", sync=False)
            raise

    def started_loop(self) -> Loop:
        """Return the loop, unless the node has no model yet or has run out of memory."""
        self.started().check_memory()
        return self.loop

    def started(self) -> NodeThread:
        """Return the node's thread, or raise a `ConfigError`."""
        if self.thread is None:
            raise ConfigError("the node has no model yet; give one to join(), or call swarm.mix()")
        return self.thread

    @memory_errors()
    def close(self, cause: CloseCause, *, sync: bool) -> None:
        """See `Loop.close`; a second call does nothing."""
        was_closed, self.is_closed = self.is_closed, True
        if was_closed or self.thread is None or self.thread.pid != os.getpid():
            return  # a forked DataLoader worker has no node
        del self.runtime.joined[self._identity]
        if self.counter is not None:
            cause = self.counter.cause_to_close(cause)
        has_ended, is_partial = self._comes_to_its_end(cause), False
        self.harmless_errors = ()
        if has_ended and isinstance(self.loop, GossipLoop):
            self.learner.notes = {**self.learner.notes, ENDED: pack_json(has_ended)}
            self.thread.node.rpc.first_weights.has_loop_ended = True
        # a program that joins again may well have rebuilt its model for that
        try:
            with suppress(TaskError) if cause == "replaced" else nullcontext():
                self._close_loop(cause, sync=sync)
        except RunError as failure:
            has_ended, is_partial = False, isinstance(failure, PartialResultError)
            raise
        finally:
            experiments = self.thread.node.experiments
            if not experiments.refusal:  # the next start is a second try, and not the next fold
                self.runtime.earlier[self._identity] = Earlier(
                    self._member, has_ended, experiments.own
                )
            if self.loop.end == "partial" and not is_partial:
                self.runtime.unraised[self._identity] = os.getpid()
            elif self.loop.end in ("partial", "complete"):
                self.runtime.unraised.pop(self._identity, None)
            if cause in ("call", "exit") and self.together is not None:
                self.together.scoreboard.tell_of_doubts()
        if cause in ("call", "exit"):
            self.thread.check_memory()

    def _comes_to_its_end(self, cause: CloseCause) -> bool:
        """Whether the program is done with this loop, and has not broken it off."""
        if self._origin.is_unfinished and self.counter is None and not self.has_stepped:
            return False  # it has only looked at the model
        if cause in ("call", "error"):
            return cause == "call"
        if self.counter is not None:
            return self.counter.lifecycle.has_ended
        return cause != "exception" and not new_error(self.harmless_errors, is_at_exit=True)

    def _close_loop(self, cause: CloseCause, *, sync: bool) -> None:
        contract = self.learner.contract
        if self.learner.opacus is not None:
            self.learner.opacus.close()
        try:
            if contract is not None:
                contract.close()
                if sync:
                    contract.before_call()
        except TaskError:
            sync = False  # the result no longer fits the model
            raise
        finally:
            self.loop.close(cause, sync=sync)
        if contract is not None and sync:
            contract.after_call()


def _close_all(runtime: Runtime) -> None:
    """A forked worker runs this too, and none of its parent's runs is its own."""
    own = [one for one in runtime.joined.values() if one.started().pid == os.getpid()]
    statuses = [_close_at_exit(session) for session in own]
    statuses += [_PARTIAL for pid in runtime.unraised.values() if pid == os.getpid()]
    runtime.unraised.clear()
    # an error that has ended the program has given it a status already
    if any(statuses) and new_error((), is_at_exit=True) is None:
        runtime.exit_with(max(statuses))


def _close_at_exit(session: Session) -> int:
    """Close a swarm that the program has left open, and return the status that this calls for."""
    has_failed = cause_of(new_error(session.harmless_errors, is_at_exit=True)) == "error"
    try:
        session.close("error" if has_failed else "exit", sync=True)
    except OutOfMemoryError as error:
        log.error("the last steps may not be saved: %s", error)
    except SaveError:
        pass  # the node has logged it
    except (TaskError, RunError) as refusal:
        log.error("%s", refusal)
        return _PARTIAL if isinstance(refusal, PartialResultError) else _FAILED
    except Exception:  # the loop may have died of a broken accelerator
        log.exception("the last steps could not be saved")
    else:
        return _PARTIAL if session.loop.end == "unfinished" else 0
    return _FAILED
