"""The loop's side of a run by epochs: it waits only at the start, in a pause and for the seal.

Such a run is called *planned*, since each member has a plan: the batches that it would take alone.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.results.provenance import LATEST, SEALED, Provenance
from p2pfl.core.results.seal import model_digest
from p2pfl.errors import ConfigError, RunError
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import SYNC_TIMEOUT_S, NodeThread
from p2pfl.loop.gossip.gossip import GossipLoop
from p2pfl.loop.protocol import CloseCause
from p2pfl.loop.run.own_steps import OwnSteps
from p2pfl.ports import Evaluation
from p2pfl.results.rules import wording
from p2pfl.support.spool import tell
from p2pfl.support.text import printable
from p2pfl.updates.rules.progress import DONE
from p2pfl.updates.run import PlannedRun

log = logging.getLogger(__name__)

_POLL_S = 1.0
_PARTING_S = 2.0
_SILENT_S = 3.0
"""A shorter wait is not worth a line."""
_NEWS_MIN_S, _NEWS_MAX_S = 3.0, 60.0
_LATE = 0.05
"""A member that has missed more than this share of the run is told so."""


class PlannedLoop:
    """The `Loop` of a program from its call of `Swarm.epochs` on. Ctrl-C ends every wait.

    Args:
        gossip: the loop so far, which has settled.
        checked: gives a block in which the model may be written outside a call of `Swarm`.

    Attributes:
        has_last_batch: the program has been given all its batches.
        has_ended: it has taken its last step.
    """

    def __init__(
        self,
        gossip: GossipLoop,
        thread: NodeThread,
        learner: LoopLearner,
        run: PlannedRun,
        checked: Callable[[], AbstractContextManager[object]],
        *,
        quiet: bool,
    ) -> None:
        self.run = run
        self.checked = checked
        self.has_last_batch = self.has_ended = False
        self._gossip = gossip
        self._thread = thread
        self._learner = learner
        self._quiet = quiet
        self._weights = learner.weights
        self._clock = thread.node.clock
        self._model = b""  # the digest of the agreed model
        self._written = b""  # and of the program's copy, which its type may have rounded
        self._reported: dict[bytes, Evaluation] = {}
        self._began_at = self._clock()
        self._news_due = math.inf
        self._warned: set[str] = set()
        self._is_closed = self._has_met = False
        self._own = OwnSteps(thread, learner, run, checked)

    @property
    def is_over(self) -> bool:
        """See `Loop`."""
        return self.has_ended or self.run.is_over

    @property
    def provenance(self) -> Provenance:
        """See `Loop`."""
        sealed = self._thread.keeper.sealed
        if sealed and self._model:
            return sealed.provenance
        work = self.run.progress.work.values()
        names = {one.seat.node: one.seat.name for one in work if one.batches}
        return replace(self._thread.keeper.latest(), contributors=names if len(names) > 1 else {})

    @property
    def has_shared_result(self) -> bool:
        """See `Loop`."""
        return len(self.provenance.contributors) > 1

    @property
    def has_scheduler(self) -> bool:
        """Whether a scheduler of torch was made for one of the program's optimizers."""
        optimizers = self._learner.contract.optimizers() if self._learner.contract else ()
        return any("initial_lr" in group for one in optimizers for group in one.param_groups)

    # --- training --------------------------------------------------------------------------------

    def begin(self) -> None:
        """Wait until the members have met, and say where the run stands.

        Raises:
            RunError: they have not come.
        """
        run, wait_s = self.run, self.run.sealer.sealing.terms.wait_s
        if not self._wait(lambda: run.has_begun or run.is_over, wait_s):
            raise RunError(
                f"the run has not begun after {wait_s / 60:g} min of {run.waiting}. Start all "
                "members within that time, or raise wait_minutes"
            )
        self.wait_while_paused()
        number = run.number
        if run.is_resumed:
            self._say(f"run {number} goes on, with {1 - run.value / DONE:.0%} of it left")
        self._began_at = self._clock()
        self._news_due = self._began_at + _NEWS_MIN_S

    def wait_while_paused(self) -> None:
        """Wait while most of the swarm is away, or the node fetches the common model.

        Raises:
            RunError: the node has failed.
        """
        if not self.has_ended and (self.run.waiting or not self._thread.is_running):
            self._wait(lambda: not self.run.waiting)
        if not self.has_ended:
            self._own.follow_replacement()

    def step(self, loss: Any) -> None:
        """See `Loop`."""
        if not self.has_ended:
            self._gossip.on_steps(1)
            self._own.on_steps(1, loss)

    def take_arrays(self, arrays: Any, steps: int, loss: Any) -> bool:
        """See `GossipLoop`."""
        assert isinstance(self._weights, ArrayWeights)
        if self.has_ended:
            return True
        is_unseen, self._gossip.has_unseen_weights = self._gossip.has_unseen_weights, False
        if not is_unseen:
            self._weights.take(arrays)
            self._gossip.on_steps(steps)
            self._own.on_steps(steps, loss)
        return not is_unseen

    def after_step(self) -> None:
        """Call when a step has been counted."""
        progress = self.run.progress
        if self.has_ended:
            self.warn_once("the run is over: further steps do not enter its result")
            return
        if self._thread.is_running:
            self._own.after_step()
        if progress.others and not self._has_met:
            self._has_met = True
            self._tell_if_late()
        if not self._quiet and (now := self._clock()) >= self._news_due:
            self._news_due = now + min(max((now - self._began_at) / 2, _NEWS_MIN_S), _NEWS_MAX_S)
            self._say(self._described()["outlook"])

    def _tell_if_late(self) -> None:
        run, own = self.run, self.run.progress.own
        ahead = max(one.reached for one in (own, *run.progress.others.values()))
        if ahead / DONE - own.batches / own.plan > _LATE and not run.is_resumed:
            log.warning(
                "the others began earlier, and %.0f%% of the run is left; with "
                "wait_for=%d all begin together",
                100 * (1 - run.value / DONE),
                1 + len(run.progress.others),
            )

    def sync(self) -> Any:
        """See `Loop`."""
        return self.show(None if self.has_ended else LATEST)

    def show(self, model: str | None) -> Any:
        """See `Loop`."""
        if self.has_last_batch and model != LATEST:
            self.end()
        if not self.has_ended:
            shown = self._own.show(model)
            return self._gossip.held() if shown is None else shown
        if model not in (None, SEALED):
            raise ConfigError(
                f"the run has ended with one model; `p2pfl export --model {model}` gives another"
            )
        return self._gossip.held()

    def result(self, model: str | None) -> Any:
        """See `Loop`."""
        if model is None and not self._is_closed:
            self.end()
        return self.show(model)

    def put_back(self) -> None:
        """See `Loop`."""
        if not self.has_ended:
            self._own.put_back()

    def discard_changes(self) -> None:
        """See `Loop`."""
        if self.has_ended:
            self._load_agreed()
        else:
            self._own.reload()

    def report(self, found: Evaluation) -> None:
        """Record an evaluation; the seal gets it if the program holds the agreed model."""
        if not self._model:
            self._own.report(found)
        elif self._is_closed:
            self.warn_once(
                "this evaluation comes after the seal, so `p2pfl report` lacks it; evaluate "
                "before the swarm is closed"
            )
        elif self._digest() != self._written:
            self.warn_once("this evaluation is not of the run's result, so the seal lacks it")
        else:
            self._reported = {self._model: found}
            self._thread.call(partial(self._record, found))

    async def _record(self, found: Evaluation) -> None:
        self._thread.node.progress.record_evaluation(found, self._thread.state.age, SEALED)

    # --- the end ---------------------------------------------------------------------------------

    def end(self) -> None:
        """Send the last updates, and wait until the program's model is the agreed one.

        Raises:
            RunError: the node has failed.
        """
        if self.has_ended:
            return
        run, member = self.run, self.run.member
        self._learner.notes = {**self._learner.notes, **self._learner.describe()}
        self._thread.call(partial(run.on_last_step, is_done=False))
        is_last = False
        while not (member.has_stopped or run.last_words):
            if not self._settle(run.sealer.sealing.terms.wait_s):
                raise RunError(
                    "the others' model has not arrived, so this member leaves the run to them; "
                    "start it again, or raise wait_minutes"
                )
            if not member.has_stopped:
                self._own.close(is_last=is_last or member.is_alone)
            is_last = True
        self.has_ended = True
        self._wait(lambda: run.agreed_model() or run.last_words)
        self._load_agreed()

    def _settle(self, timeout_s: float) -> bool:
        """Wait until the common model has this member's updates; False if it has not in time."""
        return self._wait(lambda: self.run.member.is_settled, timeout_s)

    @property
    def _is_alone(self) -> bool:
        return self.run.member.is_alone

    def _load_agreed(self) -> None:
        async def agreed() -> tuple[bytes, Vector]:
            # a swarm that is too large to seal ends with its common model all the same
            return self.run.agreed_model() or (b"", (await self.run.member.freeze()).weights)

        found = None
        while found is None:
            self._check_node()
            found = self._thread.call(agreed)
        self._model, weights = found
        if not (self._is_alone and np.array_equal(self._weights.read(), weights)):
            self._weights.write(weights)
        self._written = self._digest()

    def _digest(self) -> bytes:
        return model_digest(self._weights.layout.digest, self._weights.read())

    def close(self, cause: CloseCause, *, sync: bool) -> None:
        """See `Loop`. A `break` ends the run for all, while a failure is an absence."""
        self._is_closed = True
        wants_end = cause == "call" or (cause != "error" and self.has_ended)
        try:
            if wants_end and self.run.has_begun and self._thread.is_running:
                self._seal(sync=sync)
            elif not self.has_ended:
                self._leave(sync=sync)
        finally:
            self.has_ended = True
            self._thread.stop()

    def _seal(self, *, sync: bool) -> None:
        run = self.run
        self.end()
        run.sealer.reported = self._reported
        self._wait(lambda: run.last_words)
        final = run.sealer.final
        is_changed = self._digest() != self._written
        if sync and is_changed and not self._is_alone:
            log.warning(
                "the sealed model replaces what this program has changed after its last epoch; "
                "make such changes after the swarm is closed"
            )
            self._load_agreed()
        elif sync and final is not None and final.candidate.model != self._model:
            self._load_agreed()
        if final and final.is_complete and self._thread.node.id not in final.trainers:
            raise RunError(
                f"this member has come too late, so {wording.model_of(final)} has none of its "
                "training; start all members again, with swarm.epochs(wait_for=...)"
            )
        if not run.sealer.departure.is_partial:
            self._say(run.last_words)
            return
        text = run.last_words
        if final is not None and final.is_partial:
            text += (
                ". It may have forgotten what the absent knew; start all members again to complete "
                "the run, or see `p2pfl models` for earlier models"
            )
        # no exception tells of it, so neither `quiet` nor a log in a file may hide it
        tell(f"warning: {text}")
        if log.hasHandlers():  # else logging would print it once more
            log.warning("%s", text)

    def _leave(self, *, sync: bool) -> None:
        member = self.run.member
        if sync and self._thread.is_running and self.run.has_begun:
            if not member.gossip.is_catching_up and self._settle(SYNC_TIMEOUT_S):
                self._own.close(is_last=False)
                self._wait(lambda: not member.is_under_way, _PARTING_S)
            if not self._is_alone:
                self._own.reload()
        if self.run.has_begun:
            log.warning(
                "leaving the run at %.0f%%, without a sealed model; start this program again to "
                "go on",
                100 * self.run.value / DONE,
            )

    # --- waiting and telling ---------------------------------------------------------------------

    def _wait(self, condition: Callable[[], object], timeout_s: float = math.inf) -> bool:
        began, told = self._clock(), ""
        while not self._thread.call(partial(self.run.wait, condition, _POLL_S)):
            self._check_node()
            waited_s = self._clock() - began
            if waited_s >= timeout_s:
                return False
            if waited_s >= _SILENT_S and told != (told := self._described()["text"]):
                log.warning("%s", told)
        return True

    def _check_node(self) -> None:
        if not self._thread.is_running:
            self._thread.check_memory()
            raise RunError("the node has failed; start this program again to go on with the run")

    def _described(self) -> dict[str, Any]:
        async def describe() -> dict[str, Any]:
            return self.run.describe()

        return self._thread.call(describe) or {"text": "", "outlook": ""}

    def warn_once(self, text: str) -> None:
        """Log a warning, unless it has been given before."""
        if text not in self._warned:
            self._warned.add(text)
            log.warning("%s", text)

    def _say(self, text: str) -> None:
        if text and not self._quiet:
            tell(f"p2pfl: {printable(text)}")
