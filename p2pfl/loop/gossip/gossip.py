"""The loop's side of gossip: it hands its steps over, and shows the result.

It waits only where a task would, for slow members (`node/speeds.py`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from p2pfl.core.generations import steps_of
from p2pfl.core.parameters.arrays import HOST
from p2pfl.core.results.provenance import LATEST, MEAN, Provenance, contributors_text
from p2pfl.errors import ConfigError, DeviceError
from p2pfl.gossip.exchange.initiator import LEAVING_S
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import LOAD_S, SYNC_TIMEOUT_S, WATCH_S, NodeThread
from p2pfl.loop.gossip.norms import LoopNorms
from p2pfl.loop.protocol import Checked, CloseCause, Loop
from p2pfl.loop.script_model import ScriptModel
from p2pfl.node.config_checks import idle_in_gossip
from p2pfl.ports import Checkpoint, Evaluation
from p2pfl.support.spool import tell
from p2pfl.support.text import one_line

log = logging.getLogger(__name__)

_POLL_S = 0.1
_ASK_EVERY_S = 2.0
"""A loop that may have to wait asks its node this often, even if it has steps left."""


class GossipLoop(Loop):
    """The `Loop` of a program that gossips; once its node has stopped, it trains by itself.

    Args:
        choice: the argument `result` of `join`.
        on_steps: is told of the program's steps; see `Runtime`.

    Attributes:
        cure: names what gives this program and its peers a common end.
    """

    is_over = counts_partial_batches = False
    progress = None
    cure = "swarm.epochs()"

    def __init__(
        self,
        model: ScriptModel,
        thread: NodeThread,
        learner: LoopLearner,
        on_steps: Callable[[int], None],
        checked: Checked,
        *,
        choice: str | None,
        quiet: bool,
    ) -> None:
        self._checked = checked
        self._quiet = quiet
        self._model = model
        self._thread = thread
        self._learner = learner
        self.on_steps = on_steps
        self.choice = choice
        self._state = thread.state
        self._keeper = thread.keeper
        self._told_of_age = -1
        self._steps_left = 0
        self._ask_at = 0.0
        self._first_steps = self._told_at_steps = self._state.own_steps
        # told with the first step, since a script may still call `Swarm.epochs` until then
        self._idle_keys = idle_in_gossip(thread.node.config, learner)
        self._norms = LoopNorms(learner, self._state.rule.batch_norm)

    @property
    def provenance(self) -> Provenance:
        """See `Loop`."""
        return self._keeper.latest() if self._shown is None else self._shown.provenance

    @property
    def _shown(self) -> Checkpoint | None:
        return self._model.shown if self._model.is_showing else None

    @property
    def has_shared_result(self) -> bool:
        """See `Loop`."""
        is_kept = (self.choice or self._thread.node.result().name) not in (MEAN, LATEST)
        return is_kept or self._keeper.latest().is_shared

    def begin(self) -> None:
        """See `Loop`."""
        self._learner.load(self._state)
        self._model.is_outdated = self._state.age > 0

    def step(self, loss: Any) -> None:
        """See `Loop`."""
        with self._checked(is_step=True):
            if self._thread.is_running:
                self._model.on_step()
                self._advance(1, loss)
                self._norms.follow()
            else:
                self._norms.close()
                self.on_steps(1)

    def await_private_step(self) -> bool:
        """Wait until the node asks for a step, and load its weights; False once all is spent."""
        thread, spending, told = self._thread, self._thread.spending, ""
        while spending and thread.is_running and not (spending.is_over or thread.is_finished):
            if self._learner.await_request(WATCH_S):
                self._learner.load(self._state)
                return True
            if not (self._quiet or spending.is_stepping) and told != spending.activity:
                told = spending.activity
                tell(f"privacy: {told}")
        thread.check_memory()
        return False

    def mix(self, arrays: Any, steps: int, loss: Any) -> bool:
        """See `Loop`."""
        model = self._model.as_arrays()
        model.on_step()
        if model.is_final or not self._thread.is_running:
            model.is_outdated = False
            model.take(arrays)
            self.on_steps(steps)
            return False
        if is_training := model.take(arrays):
            self._advance(steps, loss)
        return is_training

    def settle(self) -> None:
        """Make the node's weights and the program's the same, for a run by epochs to start from."""
        self.put_back()
        self._norms.close()
        learner, edits = self._learner, self._learner.edits()
        if not (self._thread.is_running and learner.flush(self._state, SYNC_TIMEOUT_S)):
            return
        if not learner.is_loaded(self._state):
            learner.load(self._state)
            self._model.edits = edits
            self._model.redo_edits()
        if edits:  # as updates, equal edits of all members would be added up
            learner.weights.read(self._state.weights.writable())
            self._state.weights.on_written()

    def sync(self) -> Any:
        """See `Loop`."""
        latest = self._load_latest()
        self._model.redo_edits()
        return latest

    def show(self, model: str | None) -> Any:
        """See `Loop`."""
        shown = self.result(model)
        if self._shown is None and self._thread.is_running:
            self._model.show_own()
        return shown

    def result(self, model: str | None) -> Any:
        """See `Loop`."""
        if model is not None and not self._thread.is_running:
            raise ConfigError(
                f"the node has stopped; `p2pfl export NODE FILE --model {model}` gives that one"
            )
        latest = self._load_latest()
        kept = None
        if not self._learner.has_steps:
            kept = self._thread.call(partial(self._frozen_model, model), LOAD_S)
        if model is None:
            self._explain(kept)
        if kept is None:
            self._model.redo_edits()
            return latest
        return self._show(kept)

    def _name_of_result(self) -> str:
        if self.choice is None:
            return self._thread.node.result().name
        return self.choice if self._keeper.has(self.choice) else LATEST

    async def _frozen_model(self, name: str | None) -> Checkpoint | None:
        if (shared := self._keeper.shared) is not None:
            await shared.copy_if_shared()
        return await self._keeper.frozen_model(name or self._name_of_result())

    def _show(self, kept: Checkpoint) -> Any:
        self._norms.suspend()  # the script may recalibrate what it is shown
        return self._model.show(kept, is_earlier=not kept.provenance.has_mean)

    def show_to_trainer(self) -> None:
        """Show the mean until `put_back`, which keeps what the trainer's hooks write meanwhile."""
        if not self._model.keeps_edits:  # a checkpoint gets the model that was just validated
            self.result(MEAN)
            self._model.keeps_edits = self._shown is not None

    def put_back(self) -> None:
        """See `Loop`."""
        self._model.put_back()

    def discard_changes(self) -> None:
        """See `Loop`."""
        self._model.discard_changes()
        self._learner.load(self._state)

    def report(self, found: Evaluation) -> None:
        """See `Loop`."""
        weights = self._model.evaluated(is_best=self._keeper.best.is_beaten_by(found))
        self._thread.report(found, weights, self._model.shown)

    def close(self, cause: CloseCause, *, sync: bool) -> None:
        """See `Loop`."""
        self._model.is_final = True
        self._norms.close()
        try:
            if sync and self._thread.is_running:
                self.put_back()
                self._learner.flush(self._state, SYNC_TIMEOUT_S)
                self._thread.call(self._thread.node.initiator.before_leaving, LEAVING_S)
                self.sync()
                if self._learner.has_steps:
                    log.warning(
                        "the node was too busy to take the last steps; the swarm lacks them"
                    )
        finally:
            self._model.edits = {}
            has_failed = not self._thread.is_running  # then it lacks what the loop has learnt since
            self._thread.stop()
            self._leave_device()
        if not sync or has_failed or self._learner.has_steps:
            return
        # exchanges go on until the node has stopped, so only now is the result that of an export
        kept = self._keeper.model(self._name_of_result())
        self._explain(kept)
        if kept is not None:
            self._show(kept)
        elif self._state.mixes:
            self._learner.weights.write(self._state.weights.read())

    def _leave_device(self) -> None:
        """Give the script its device's memory back, although it may keep the closed swarm."""
        if self._state.arrays is not HOST:
            self._learner.stop_mixing()
            with suppress(DeviceError, MemoryError):  # the node has told of either
                self._state.place_on(HOST)
                if self._keeper.shared is not None:
                    self._keeper.shared.leave_device()

    def _load_latest(self) -> Any:
        """Hand over, exchange, and return the node's own model; edits are set aside."""
        if self._thread.is_running:
            self.put_back()
            self._model.shown = None
            edits = self._learner.edits()
            if self._learner.flush(self._state, SYNC_TIMEOUT_S):
                self._thread.call(self._thread.exchange)
                return self._model.sync(edits)
        return self._model.held()

    def _advance(self, steps: int, loss: Any) -> None:
        for warning in self._idle_keys:
            log.warning("%s", warning)
        self.on_steps(steps)
        node = self._thread.node
        self._steps_left -= steps
        must_ask = node.speeds.may_be_held and (
            self._steps_left <= 0 or node.clock() > self._ask_at
        )
        self._learner.advance(self._state, steps, loss, ends_cycle=must_ask)
        if must_ask:
            self._await_slow_members()

    def _await_slow_members(self) -> None:
        """Wait until the node has counted the steps so far, and allows more."""
        thread, speeds = self._thread, self._thread.node.speeds

        async def steps_allowed() -> int:
            if not (steps := speeds.steps_allowed()):
                await asyncio.sleep(_POLL_S)
            return steps

        self._learner.await_request(WATCH_S)
        self._steps_left = 0
        while thread.is_running and not (self._steps_left or thread.is_finished):
            self._steps_left = thread.call(steps_allowed) or 0
        self._ask_at = thread.node.clock() + _ASK_EVERY_S

    def _explain(self, result: Checkpoint | None) -> None:
        """Warn if the node has chosen a model that the program may not expect."""
        if self.choice is not None:
            return
        if result is None:
            self._tell_of_outdated()
        elif not result.provenance.has_mean:
            self._tell_of(result)

    def _tell_of_outdated(self) -> None:
        shared = self._keeper.shared
        if (
            shared is not None
            and shared.provenance is None
            and (given_up := shared.outdated)
            and given_up.age != self._told_of_age
        ):
            self._told_of_age = given_up.age
            log.warning(
                "%s last trained together over a day ago, so the result is now what this program "
                "has learnt since; `p2pfl export NODE FILE --model shared` gives their model, "
                "age %d",
                one_line(contributors_text(given_up)),
                steps_of(given_up.age),
            )

    def _tell_of(self, kept: Checkpoint) -> None:
        latest = self._keeper.latest()
        # an earlier warning, as at a validation, has not counted the steps since
        has_news = kept.age != self._told_of_age or (
            self._model.is_final and self._state.own_steps > self._told_at_steps
        )
        if latest.has_drifted and has_news:
            self._told_at_steps = self._state.own_steps
            self._told_of_age = kept.age
            steps = self._state.own_steps - self._first_steps
            left_out = min(max(self._state.own_steps - kept.own_steps, 0), steps)
            log.warning(
                "the result is the model that %s trained together, age %d, since later ones may "
                "have forgotten what some of them knew. It leaves out %d of this program's %d "
                "steps (%.0f%%). With %s all members end together, and result='mean' takes the "
                "newest model all the same",
                one_line(contributors_text(kept.provenance)),
                steps_of(kept.age),
                left_out,
                steps,
                100 * left_out / max(steps, 1),
                self.cure,
            )
