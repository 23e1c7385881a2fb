"""Runs a node in the background, and replaces it when the swarm agrees on another model."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.build.assembly import Assembled, TransportWrapper, assemble
from p2pfl.build.lasting import Lasting
from p2pfl.build.options import config_from_options
from p2pfl.build.preparation import Prepared, prepare
from p2pfl.errors import ConfigError, lack_of_memory, memory_errors
from p2pfl.lan.worker import background
from p2pfl.node import Node
from p2pfl.node.model_change import run_following
from p2pfl.node.status import describe
from p2pfl.ports import Learner
from p2pfl.support.pinned import pin_package
from p2pfl.support.spool import spool_unconfigured_logging

if TYPE_CHECKING:
    from p2pfl.products import Sums


class RunningNode:
    """Handle to a node that runs in a background task.

    Attributes:
        node: the underlying `Node`; a new one after the swarm has agreed on another model.
    """

    def __init__(self, node: Node, task: asyncio.Task[str], sums: Sums | None = None) -> None:
        self.node = node
        self._sums = sums
        self._task = task

    @property
    def id(self) -> str:
        """The node id, 32 hex digits; stable across restarts."""
        return self.node.id

    @property
    def address(self) -> str:
        """The listening address, as `host:port`."""
        return self.node.transport.address

    def status(self) -> dict[str, Any]:
        """The content of `/v1/status`: plain values, each with its unit in its name."""
        return describe(self.node)

    def weights(self) -> dict[str, NDArray[np.float32]]:
        """A copy of the node's result: float32 arrays by their names.

        A seal counts only once the node has stopped; then they are what `p2pfl export` gives.
        """
        result = self.node.result(sealed=self._task.done())
        return self.node.layout.arrays(result.weights.copy())

    async def sum(self, name: str, array: ArrayLike) -> NDArray[np.float64]:
        """The total of an array over all sites of the roster, none of which sees another's.

        Every site calls this with the same name and shape; the call is its approval, and waits for
        the others. The n-th call with a name meets their n-th. After a timeout or a restart, a call
        with the same values gets the same total, unless the first call has returned. A loop that
        may be restarted should put its round into the name, or it could meet the others' next one.
        Totals are exact and no privacy guarantee: the difference of two shows what has changed.

        Args:
            name: every member of the swarm can read it.
            array: at most 60,000 finite values below 2^30, which are rounded to multiples of 2^-28.

        Raises:
            ConfigError: the node has no roster.
            SumError: the values cannot be summed, or the sum ends without a result.
        """
        if self._sums is None:
            raise ConfigError("node.sum needs a roster; give start_node(roster=FILE)")
        return await self._sums.sum(name, array)

    async def stopped(self) -> str:
        """Wait for a stop condition (`cycles`, `minutes`, `target_accuracy`); return the reason."""
        return await self._task


@asynccontextmanager
async def start_node(
    swarm: str | None = None,
    *,
    task: str | None = None,
    key: str | None = None,
    join: str | None = None,
    **options: Any,
) -> AsyncIterator[RunningNode]:
    """Run a node for the duration of the block; on exit it saves its state and leaves the swarm.

        async with p2pfl.start_node("kitchen", task="my_task.py", cycles=100) as node:
            print(await node.stopped(), node.status()["accuracy"])

    Args:
        swarm: nodes of one swarm find each other and mix; "default" if None.
        task: a built-in name, the path of a table (with `label=`), or that of a Python task
            file, which is executed; not needed with `no_data=True`, or with a `roster` for `sum`.
        key: the swarm key as text; use `key_file` for a file.
        join: the output of `p2pfl invite` on another device; supplies swarm, key and peers.
        options: those of `p2pfl node`, with `_` for `-` (`shard="1/3"`, `codec="int8"`), and all
            keys of its configuration file. Tables (`gossip={...}`) replace `--config` and `--set`.
            `nice` is refused, because it would affect the whole program.

    Raises:
        ConfigError: an option, the task or its data cannot be used.
        StateError: the state directory cannot be used, or another node runs in it.
        NetworkError: the port is taken.
    """
    given = {"swarm": swarm, "task": task, **options}
    config = config_from_options(given, where="start_node")
    if config.nice:
        raise ConfigError(f"start_node: nice affects a whole program; call os.nice({config.nice})")
    with memory_errors():
        ready = await asyncio.to_thread(prepare, config, key, join=join, allow_code=True)
    async with run_node(ready) as node:
        yield node


@asynccontextmanager
async def run_node(
    ready: Prepared, wrap_transport: TransportWrapper | None = None
) -> AsyncIterator[RunningNode]:
    """Run a node in the background; if it fails, cancel the block and raise its exception.

    Args:
        ready: the result of `prepare`.
        wrap_transport: see `assemble`.

    Raises:
        as `assemble`.
    """

    async def reopen(learner: Learner) -> Assembled:
        nonlocal ready
        await stack.aclose()
        ready = ready.with_learner(learner)
        parts = await stack.enter_async_context(assemble(ready, wrap_transport, lasting))
        handle.node = parts.node
        return parts

    pin_package()
    spool_unconfigured_logging()
    async with AsyncExitStack() as outer, AsyncExitStack() as stack:
        lasting = Lasting(outer.enter_context(ExitStack()))
        with memory_errors():
            first = await stack.enter_async_context(assemble(ready, wrap_transport, lasting))
        running = run_following(first, ready.role.follower, reopen, asyncio.to_thread)
        try:
            async with background(node=running) as (task,):
                handle = RunningNode(first.node, task, ready.role.sums)
                del first  # or it would outlive its replacement
                yield handle
                if ready.role.sums is not None:
                    await ready.role.sums.hand_over()
        except BaseExceptionGroup as group:
            error: BaseException = group  # that of a service lies in two groups
            while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
                error = error.exceptions[0]
            raise lack_of_memory(error) or error from None
