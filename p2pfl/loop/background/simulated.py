"""The `Runtime` in which a program calls `p2pfl.join` on a simulated host, in virtual time.

Each step takes the host's `step_s`. Gossip is charged by `sim/overhead.py`; in a run by epochs, a
hand-over is taken to cost one pass over the model. The node uses the host's address and disk,
whatever the program says of peers and directories. A program that is started again resumes.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from functools import partial
from typing import Any

from p2pfl.build import Prepared
from p2pfl.config import DeviceConfig
from p2pfl.errors import StateError
from p2pfl.loop.background.runtime import Attend, Runtime
from p2pfl.loop.background.timing import Timing
from p2pfl.node.gossip_mode import GossipMode
from p2pfl.sim.host import Host, Process
from p2pfl.sim.loop import compute
from p2pfl.sim.program import Program
from p2pfl.sim.threads import VirtualQueue, in_thread, wait
from p2pfl.sim.world import World

_PASS_S = 1e-4
_PASS_S_PER_VALUE = 3e-9


def runtime_of(
    world: World, host: Host, exits: ExitStack, kill: Callable[[], object] = lambda: None
) -> Runtime:
    """What `join` uses on a host, in a thread of `sim/threads.py`.

    Args:
        exits: is closed when the program ends.
        kill: ends the program; called if the host is killed.
    """
    readings = itertools.count()

    def cpu_clock() -> float:
        node = host.node
        if node is not None and type(node.mode) is GossipMode:
            return 0.0
        size = node.layout.size if node else 0
        return next(readings) * (_PASS_S + _PASS_S_PER_VALUE * size)

    def take_steps(steps: int) -> None:
        if host.process is None:
            wait(partial(compute, steps * host.step_s))
        else:
            wait(partial(host.process.device.pass_steps, steps))

    def queued_s() -> float:
        overhead = host.process.device.overhead if host.process else None
        return 0.0 if overhead is None else overhead.queued_s

    return Runtime(
        timing=Timing(world.clock(host), cpu_clock, VirtualQueue, queued_s),
        start=partial(SimulatedRunner, world, host, kill),
        at_exit=exits.callback,
        exit_with=lambda status: None,
        on_steps=take_steps,
        random_bytes=world.rng("secrets", host.place, host.starts).bytes,
        configure=_without_new_key,
        resume=lambda: True,
    )


def _without_new_key(
    config: DeviceConfig, key: str | None, invitation: str | None
) -> tuple[DeviceConfig, str | None, str | None]:
    """A simulated node has no TLS, and must make no key among the user's own."""
    if not (key or invitation or config.key_file or config.cert):
        config = config.model_copy(update={"open": True})
    return config, key, invitation


class SimulatedRunner:
    """The `Runner` of a simulated host.

    Args:
        kill: see `runtime_of`.
        ready, attend, on_end: as for `ThreadRunner`.

    Raises:
        StateError: the host runs a node already, or its disk has another model.
    """

    def __init__(
        self,
        world: World,
        host: Host,
        kill: Callable[[], object],
        ready: Prepared,
        attend: Attend,
        on_end: Callable[[], None],
    ) -> None:
        def end(_: object) -> None:
            on_end()
            if ready.budget is not None:
                ready.budget.close()
            if self._process.transport.is_unplugged:
                kill()

        async def start() -> Process | None:
            if host.node is not None:
                raise StateError(f"a node runs on the simulated host {host.name} already")
            host.kept_models_bytes = ready.config.kept_models_bytes
            program = Program(
                ready.learner,
                ready.config,
                choose_start=ready.choose_start,
                replaces_model=ready.replaces_model,
                services={"attend": attend},
                learner_executor=in_thread,
            )
            world.start(host, program)
            return host.process

        process = wait(start)
        assert process is not None
        assert process.task is not None
        self._process: Process = process
        process.task.add_done_callback(end)
        self.node = process.node
        self.banner = f"{host.name} is simulated at {host.address}"
        self._world = world
        self._host = host

    @property
    def is_running(self) -> bool:
        """See `Runner`."""
        return self._host.process is self._process and not self._process.is_stopping

    def call[T](self, function: Callable[[], Coroutine[Any, Any, T]], timeout_s: float) -> T:
        """See `Runner`."""

        async def call() -> T:
            async with asyncio.timeout(timeout_s):
                return await function()

        return wait(call)

    def post(self, function: Callable[[], None]) -> None:
        """See `Runner`; the node stands still while its program runs."""
        function()

    def stop(self) -> None:
        """See `Runner`."""
        if self.is_running:
            wait(partial(self._world.stop, self._host))

    def check_memory(self) -> None:
        """A simulated host has enough."""
