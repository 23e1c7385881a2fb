"""What a training loop asks of its node, which runs in another thread."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import replace
from typing import Any, cast

from p2pfl.build import Prepared
from p2pfl.config import StopConfig
from p2pfl.core.parameters import Vector
from p2pfl.core.results.seal import Seal
from p2pfl.dashboard.attendance import Attendance
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.runtime import Runtime
from p2pfl.node import Node, member_status
from p2pfl.node.status import describe
from p2pfl.ports import Checkpoint, Evaluation
from p2pfl.results.keeper import Keeper
from p2pfl.runtime.privacy import Spending
from p2pfl.runtime.stop import stop_reason
from p2pfl.support.text import printable

SYNC_TIMEOUT_S = 10.0
"""How long `Swarm.sync` waits for the node, and again for its exchanges."""
LOAD_S = 120.0
"""How long a whole model may take to be copied, written or read."""
POLL_S, SILENT_S, REPEAT_S = 1.0, 3.0, 60.0
"""How often a waiting loop looks for news, when it first prints a line, and when it does again."""
WATCH_S = 0.1
_SYNC_ROUNDS = 2
"""The second about halves the distance that is left between four members."""


class NodeThread:
    """Starts a loop's node and calls into it; the constructor waits until it is up.

    Args:
        watch: is called with the node several times a second, and when it stops.
        quiet: do not print who comes and goes.

    Attributes:
        node: the node; only its own thread may change it.
        banner: describes it to the user.
        until: the program's stop conditions, which the node itself does not get.
        is_finished: a stop condition holds; the loop then closes the node, with its last steps.
        pid: of the process that it runs in.

    Raises:
        P2pflError: as `build.assemble`.
    """

    def __init__(
        self,
        runtime: Runtime,
        ready: Prepared,
        learner: LoopLearner,
        watch: Callable[[Node], None],
        *,
        quiet: bool,
    ) -> None:
        self._watch = watch
        self._quiet = quiet
        self._print = runtime.tell
        self.pid = os.getpid()
        self.is_finished = False
        self._learner = learner
        self.until = ready.config.stop
        ready = replace(ready, config=ready.config.model_copy(update={"stop": StopConfig()}))
        self._runner = runtime.start(ready, self._attend, learner.close)
        self.node = self._runner.node
        self.banner = self._runner.banner

    @property
    def is_running(self) -> bool:
        """Whether the node has not begun to stop."""
        return self._runner.is_running

    @property
    def state(self) -> GossipState:
        """The node's model, which the loop's learner reads and updates."""
        return self.node.state

    @property
    def keeper(self) -> Keeper:
        """Keeps the shared, the best and earlier models."""
        return cast(Keeper, self.node.keeper)

    @property
    def spending(self) -> Spending | None:
        """The schedule of private steps; None without privacy."""
        return self.node.mode.spending

    def status(self) -> dict[str, Any]:
        """The node's status, also after it has stopped."""

        async def status() -> dict[str, Any]:
            return describe(self.node)

        return self.call(status) or describe(self.node)

    def report(self, found: Evaluation, weights: Vector | None, kept: Checkpoint | None) -> None:
        """Record the loop's evaluation of the latest model, or of a `kept` one.

        Args:
            weights: those evaluated; needed only if they are the best so far.
        """

        async def record() -> None:
            name = self.keeper.name_of(kept)
            age = self.state.age if kept is None else kept.age
            self.node.progress.record_evaluation(found, age, name)
            if kept is None:
                self.node.progress.record_own(found)
            if kept is None or kept.provenance.has_mean:
                self.keeper.on_evaluation(name, found, age, lambda: cast(Vector, weights))
            elif self.keeper.shared is not None:
                self.keeper.shared.on_evaluation(kept, found)

        self.call(record)

    def call[T](
        self, function: Callable[[], Coroutine[Any, Any, T]], more_s: float = 0
    ) -> T | None:
        """Run a coroutine on the node's loop; None if the node has stopped, or on a timeout."""
        if self.is_running:
            with suppress(CancelledError, TimeoutError):
                return self._runner.call(function, SYNC_TIMEOUT_S + more_s)
        return None

    def post(self, function: Callable[[], None]) -> None:
        """See `Runner`."""
        self._runner.post(function)

    async def exchange(self) -> None:
        """Mix with some neighbours, and wait for the exchanges that are in flight."""
        for _ in range(_SYNC_ROUNDS):
            await self.node.initiator.wait_for_exchanges()
            await self.node.initiator.after_cycle()

    def has_stored(self, seal: Seal) -> bool:
        """Whether the model of this seal is on the node's disk."""
        stored = self.keeper.sealed
        sealed = stored.provenance.sealed if stored else None
        return sealed is not None and sealed.model_id == seal.model_id

    def stop(self) -> None:
        """Shut the node down, and wait for that."""
        self._runner.stop()

    def check_memory(self) -> None:
        """See `Runner`."""
        self._runner.check_memory()

    async def _attend(self, node: Node) -> None:
        attendance = Attendance()
        for watches in itertools.count(1):
            is_due = not self._quiet and watches % round(POLL_S / WATCH_S) == 0
            if is_due and (news := attendance.changes(member_status.rows(node), node.clock())):
                self._print(f"p2pfl: {printable(news)}")
            self._learner.has_peers = node.peers.has_partner()
            self._learner.has_met_peers |= self._learner.has_peers or node.state.mixes > 0
            self.is_finished |= _is_met(self.until, node)
            try:
                await asyncio.sleep(WATCH_S)
            finally:
                self._watch(node)


def _is_met(until: StopConfig, node: Node) -> bool:
    """The node itself gets no stop conditions, since it would end without the loop's last steps."""
    progress, seconds = node.progress, node.clock() - node.started_at
    accuracy = progress.own_evaluation.accuracy if progress.own_evaluation else None
    return bool(
        stop_reason(until, cycles=progress.cycles_of_run, seconds=seconds, accuracy=accuracy)
    )
