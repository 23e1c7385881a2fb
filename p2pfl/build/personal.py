"""The personal model of a node in a program, and its answer to `p2pfl stats`.

Both are trained in the learner's thread, in short pieces between its cycles, since a task's code
draws from global generators. They have a learner of their own, and the model stays in memory:
nothing of it reaches the node's weights, its checkpoints or a peer.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Generator, Hashable, Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.core.durations import CostPause
from p2pfl.core.generations import generation_of, steps_of
from p2pfl.errors import ConfigError, LearnerError
from p2pfl.gossip.training.between_cycles import GUEST_SHARE
from p2pfl.node import Node
from p2pfl.ports import Checkpoint, Executor

if TYPE_CHECKING:
    from p2pfl.build.serving import Model, Serving
    from p2pfl.learning.task.device_data import DeviceData

log = logging.getLogger(__name__)

MINE = "mine"

_NOT_READY = "the personal model is not ready yet"
_PAUSED_POLL_S = 0.2


class PersonalModel:
    """Fine-tunes the served model once a program asks for that, and again when it has changed.

    Args:
        executor: of the node's learner, which must have `present_data`.
        request: the file of `p2pfl stats`, which removes it when it is interrupted.
    """

    def __init__(self, node: Node, executor: Executor, request: Path) -> None:
        self._node, self._executor, self._request = node, executor, request
        self._is_wanted = asyncio.Event()
        self._tuned: tuple[Checkpoint, str] | None = None
        self._model: Model | None = None
        self._made_from: Hashable = None
        self._why_not = _NOT_READY

    def model(self, serving: Serving, *, has_stopped: bool) -> Model:
        """See `RunningNode.model`."""
        if self._node.learner.predictor is not None:
            self._ask(has_stopped=has_stopped)
        if self._tuned is None or self._node.learner.predictor is None:  # that raises
            return replace(serving.model(None, has_stopped=has_stopped), reason=self._why_not)
        self._model = self._model or serving.copy(MINE, self._tuned[1], self._tuned[0])
        return self._model

    def checkpoint(self, *, has_stopped: bool) -> Checkpoint:
        """Return the model that `model` gives, before it is copied."""
        self._ask(has_stopped=has_stopped)
        return self._serving.served(has_stopped)[1] if self._tuned is None else self._tuned[0]

    async def run(self) -> None:
        """Renew the model whenever it is wanted, until cancelled."""
        pause = CostPause(1 / GUEST_SHARE - 1)
        while True:
            await self._is_wanted.wait()
            began, version = time.monotonic(), self._version(has_stopped=False)
            try:
                self._take(await self._in_pieces(self._tuning(has_stopped=False), is_guest=True))
            except (ConfigError, LearnerError) as error:
                self._note(error)
            self._made_from = version
            pause_s = pause.record((time.monotonic() - began) / 2)  # it has rested half of that
            if not (self._tuned and self._is_outdated(self._tuned[0], has_stopped=False)):
                await asyncio.sleep(pause_s)
            self._is_wanted.clear()

    async def answer(self, question: str) -> Mapping[str, object]:
        """Compare the served model with this device's own; the question is a limit of steps, or 0.

        Raises:
            ConfigError: that is not possible.
        """
        from p2pfl.learning.comparison.device import compare

        if not (question.isascii() and question.isdigit() and len(question) < 12):
            raise ConfigError("this node does not know that question; upgrade and restart it")
        try:
            name, start = self._start(has_stopped=False)
            work = compare(self._data(), start, self._node.layout.digest, int(question) or None)
            return {"model": name, **await self._in_pieces(work, is_guest=False)}
        except LearnerError as error:
            raise ConfigError(f"training on this device's data has failed: {error}") from None

    @cached_property
    def _serving(self) -> Serving:
        from p2pfl.build.serving import Serving

        return Serving(self._node)

    def _ask(self, *, has_stopped: bool) -> None:
        if self._tuned and self._is_outdated(self._tuned[0], has_stopped=has_stopped):
            self._tuned, self._model, self._why_not = None, None, _NOT_READY
        if (version := self._version(has_stopped=has_stopped)) == self._made_from:
            return
        if not has_stopped:
            self._is_wanted.set()
            return
        from p2pfl.learning.comparison.device import finished

        try:
            self._take(finished(self._tuning(has_stopped=True)))
        except (ConfigError, LearnerError) as error:
            self._note(error)
        self._made_from = version

    def _is_outdated(self, tuned: Checkpoint, *, has_stopped: bool) -> bool:
        """Whether a restore has discarded its origin, or a young swarm has left that far behind."""
        age = self._serving.result(has_stopped).age
        is_restored = generation_of(age) != generation_of(tuned.age)
        return is_restored or steps_of(age) > 2 * steps_of(tuned.age)

    def _version(self, *, has_stopped: bool) -> Hashable:
        """What changes with the served model and with the data."""
        learner, result = self._node.learner, self._serving.result(has_stopped)
        test_mark = getattr(learner, "test_mark", None)
        return result.name, result.age, learner.samples, learner.data_digest, test_mark

    def _data(self) -> DeviceData:
        from p2pfl.learning.task.device_data import DeviceData

        assert self._node.learner.present_data is not None
        return DeviceData(*self._node.learner.present_data(), is_in_use=True)

    def _start(self, *, has_stopped: bool) -> tuple[str, Checkpoint]:
        name, served = self._serving.served(has_stopped)
        if not steps_of(served.age):
            raise _UntrainedError("the swarm has not trained its model yet")
        return name, replace(served, weights=served.weights.copy())

    def _tuning(self, *, has_stopped: bool) -> Generator[str, None, tuple[Checkpoint, str]]:
        """Take the served model and the data now, and return the work on them."""
        from p2pfl.learning.comparison.device import fine_tune

        name, start = self._start(has_stopped=has_stopped)
        data, layout, now = self._data(), self._node.layout.digest, time.time()

        def work() -> Generator[str, None, tuple[Checkpoint, str]]:
            best = (yield from fine_tune(data, start, layout)).run.best
            reason = f"it is '{name}' after {best.steps:,} steps on this device's data"
            if not best.steps:
                reason = f"it is '{name}', since fine-tuning brings no gain on this device"
            provenance = start.provenance
            if not provenance.date:
                provenance = replace(provenance, at=now)
            tuned = replace(start, weights=best.weights, learner=best.state, provenance=provenance)
            return tuned, reason

        return work()

    def _take(self, tuned: tuple[Checkpoint, str]) -> None:
        self._tuned, self._model = tuned, None

    def _note(self, error: Exception) -> None:
        """Serve the swarm's model again, since an old personal one would fall behind for good."""
        why = f"there is no personal model: {error}"
        if isinstance(error, _UntrainedError):
            why = _NOT_READY
        elif why != self._why_not:
            log.warning("%s", why)
        self._why_not, self._tuned, self._model = why, None, None

    async def _in_pieces[T](self, work: Generator[str, None, T], *, is_guest: bool) -> T:
        """Do the work; a guest rests as long as each piece has taken, and while the node pauses."""

        def piece() -> tuple[list[T], float]:
            began = time.monotonic()
            try:
                next(work)
            except StopIteration as end:
                return [end.value], 0.0
            return [], time.monotonic() - began

        while True:
            while is_guest and self._node.throttle.is_paused:  # noqa: ASYNC110 (it has no event)
                await asyncio.sleep(_PAUSED_POLL_S)
            if not (is_guest or os.access(self._request, os.F_OK)):
                raise ConfigError("the comparison was interrupted; repeat the command")
            results, took_s = await self._executor(piece)
            if results:
                return results[0]
            await asyncio.sleep(took_s * is_guest)


class _UntrainedError(ConfigError):
    """Nothing is wrong, so it gets no warning."""
