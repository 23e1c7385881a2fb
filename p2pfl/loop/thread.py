"""The background thread in which the node of a training loop runs."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar, cast

from p2pfl.build import Prepared, RunningNode, banner, run_node
from p2pfl.config import StopConfig
from p2pfl.core.exchange import GossipState
from p2pfl.core.parameters import LARGE_VALUES, Vector
from p2pfl.loop.learner import LoopLearner
from p2pfl.node import Node
from p2pfl.node.training.keeper import Keeper
from p2pfl.node.training.privacy import Spending
from p2pfl.ports import Checkpoint, Evaluation
from p2pfl.support import system

log = logging.getLogger(__name__)

T = TypeVar("T")
SYNC_TIMEOUT_S = 10.0
"""How long `Swarm.sync` waits for the node, and again for its exchanges."""
WATCH_S = 0.1
_SYNC_ROUNDS = 2
_LAST_UPDATES_S = 30.0
_LULL_S = 0.3


class NodeThread:
    """Runs a node on an event loop in its own thread; the constructor waits until it is up.

    Args:
        watch: is called with the node several times a second, and before it stops.

    Attributes:
        running: the node.
        banner: describes it to the user.
        is_running: it has not begun to stop.
        is_finished: a stop condition holds; the loop then closes the node, with its last steps.
        pid: of the process that it runs in.

    Raises:
        P2pflError: as `build.assemble`.
    """

    running: RunningNode
    banner: str

    def __init__(
        self, ready: Prepared, learner: LoopLearner, watch: Callable[[Node], None]
    ) -> None:
        self._watch = watch
        self.is_running = False
        self.pid = os.getpid()
        self.is_finished = False
        self._learner = learner
        self._until = ready.config.stop
        self._ready = replace(ready, config=ready.config.model_copy(update={"stop": StopConfig()}))
        self._up = Future[None]()
        self._stop = Future[None]()
        self._thread = threading.Thread(target=self._main, name="p2pfl-node", daemon=True)
        self._thread.start()
        try:
            self._up.result()
        except BaseException:
            self.stop()
            raise

    @property
    def state(self) -> GossipState:
        """The node's model, which the loop's learner reads and updates."""
        return self.running.node.state

    @property
    def keeper(self) -> Keeper:
        """Keeps the shared, the best and earlier models."""
        return cast(Keeper, self.running.node.keeper)

    @property
    def spending(self) -> Spending | None:
        """The schedule of private steps; None without privacy."""
        return self.running.node.trainer.spending

    def status(self) -> dict[str, Any]:
        """The node's status, also after it has stopped."""

        async def describe() -> dict[str, Any]:
            return self.running.status()

        return self.call(describe) or self.running.status()

    def report(self, found: Evaluation, weights: Vector | None, kept: Checkpoint | None) -> None:
        """Record the loop's evaluation of the latest model, or of a `kept` one.

        Args:
            weights: those evaluated; needed only if the latest model is the best so far.
        """

        async def record() -> None:
            age = self.state.age
            self.running.node.trainer.record_evaluation(found, age)
            if kept is None:
                self.keeper.on_evaluation(found, age, lambda: cast(Vector, weights))
            else:
                self.keeper.on_shared_evaluation(kept, found)

        self.call(record)

    def mix_whole(self) -> None:
        """Mix whole models if exchanges are compressed, for at most `gossip.last_mix_s`."""
        node = self.running.node
        self.call(node.initiator.mix_whole, node.config.gossip.last_mix_s)

    def call(self, function: Callable[[], Coroutine[Any, Any, T]], more_s: float = 0) -> T | None:
        """Run a coroutine on the node's loop; None if the node has stopped, or on a timeout."""
        if self.is_running:
            with suppress(CancelledError, TimeoutError):
                return asyncio.run_coroutine_threadsafe(function(), self._loop).result(
                    SYNC_TIMEOUT_S + more_s
                )
        return None

    async def exchange(self) -> None:
        """Mix with some neighbours, and wait for the exchanges that are in flight."""
        node = self.running.node
        for _ in range(_SYNC_ROUNDS):
            while node.state.open_exchanges.in_flight:  # noqa: ASYNC110 (the core has no events)
                await asyncio.sleep(0.005)
            await node.initiator.after_cycle()

    @property
    def last_updates_s(self) -> float:
        """How long a loop that ends waits for its peers' next updates.

        Only a large model's updates are so rare that the lack of a peer's last one matters.
        """
        if self.state.x.size > LARGE_VALUES and self._learner.has_peers:
            return min(2 * self.state.cycle_s, _LAST_UPDATES_S)
        return 0.0

    def await_updates(self, limit_s: float) -> None:
        """Wait so long at most for an update of each peer, and as long again for its exchange."""
        self.call(partial(self._await_updates, limit_s), 2 * limit_s)

    async def _await_updates(self, limit_s: float) -> None:
        node = self.running.node
        self.keeper.after_last_update()
        members = node.members
        peers = [peer for peer in node.initiator.neighbours() if node.peers.has_data(peer)]
        steps = {peer: members.steps_of(peer) for peer in peers}
        deadline = node.clock() + limit_s
        while node.clock() < deadline and any(  # noqa: ASYNC110 (the core has no events)
            members.steps_of(peer) == steps[peer] for peer in members.alive() if peer in steps
        ):
            await asyncio.sleep(WATCH_S)
        mixes = -1
        while mixes != self.state.mixes or self.state.reply_cache.arriving_bytes:
            mixes = self.state.mixes
            await asyncio.sleep(_LULL_S)
            if node.clock() > deadline + limit_s:
                return

    def stop(self) -> None:
        """Shut the node down, and wait for that."""
        self._stop.cancel()
        self._thread.join()

    def _main(self) -> None:
        try:
            with suppress(asyncio.CancelledError):
                system.run(self._run())
        except Exception as error:
            if self._up.done():
                log.exception("the node has failed; training goes on alone")
            else:
                self._up.set_exception(error)
        finally:
            self._learner.close()

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        stop = asyncio.wrap_future(self._stop)
        async with run_node(self._ready) as self.running:
            self.banner = banner(self.running, self._ready)
            self.is_running = True
            self._up.set_result(None)
            node = self.running.node
            first_cycle = node.trainer.cycles
            try:
                while not stop.done():
                    self._learner.has_peers = len(node.members.verified()) > 1
                    self.is_finished |= _is_met(self._until, node, first_cycle)
                    await asyncio.wait([stop], timeout=WATCH_S)
                    self._watch(node)
            finally:
                self.is_running = False


def _is_met(until: StopConfig, node: Node, first_cycle: int) -> bool:
    """The node itself gets no stop conditions, since it would end without the loop's last steps."""
    accuracy = getattr(node.trainer.evaluation, "accuracy", None) or 0.0
    return (
        node.trainer.cycles - first_cycle >= (until.cycles or math.inf)
        or node.clock() - node.started_at >= 60 * (until.minutes or math.inf)
        or accuracy >= (until.target_accuracy or math.inf)
    )
