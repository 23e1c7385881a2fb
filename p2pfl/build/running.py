"""Runs a node in the background, and replaces it when the swarm agrees on another model."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.build.assembly import Assembled, TransportWrapper, assemble
from p2pfl.build.lasting import Lasting
from p2pfl.build.options import config_from_options
from p2pfl.build.preparation import Prepared, prepare
from p2pfl.errors import ConfigError
from p2pfl.lan.worker import background
from p2pfl.node import Node
from p2pfl.node.model_change import run_following
from p2pfl.node.status import describe
from p2pfl.ports import Learner


class RunningNode:
    """Handle to a node that runs in a background task.

    Attributes:
        node: the underlying `Node`; a new one after the swarm has agreed on another model.
    """

    def __init__(self, node: Node, task: asyncio.Task[str]) -> None:
        self.node = node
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
        """A copy of the model's shared values: float32 arrays by their names.

        Once the node has stopped, they are the swarm's result, as `p2pfl export` would give it.
        """
        node = self.node
        x = node.keeper.final_weights() if node.keeper and self._task.done() else node.state.x
        return node.layout.arrays(x.copy())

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
            file, which is executed; not needed with `no_data=True`.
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

    async with AsyncExitStack() as outer, AsyncExitStack() as stack:
        lasting = Lasting(outer.enter_context(ExitStack()))
        first = await stack.enter_async_context(assemble(ready, wrap_transport, lasting))
        running = run_following(first, ready.follower, reopen, asyncio.to_thread)
        try:
            async with background(node=running) as (task,):
                handle = RunningNode(first.node, task)
                del first  # or it would outlive its replacement
                yield handle
        except BaseExceptionGroup as group:
            if len(group.exceptions) > 1:
                raise
            raise group.exceptions[0] from None
