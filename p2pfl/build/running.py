"""Runs a node in the background, and replaces it when the swarm agrees on another model."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.build.assembly import Assembled, TransportWrapper, assemble
from p2pfl.build.lasting import Lasting
from p2pfl.build.options import config_from_options, state_path
from p2pfl.build.personal import MINE, PersonalModel
from p2pfl.build.preparation import Prepared, prepare
from p2pfl.build.saving import check_saved
from p2pfl.errors import ConfigError, DeviceError, SaveError, lack_of_memory, memory_errors
from p2pfl.learning.task.task_loader import name_in_memory
from p2pfl.machine.worker import StartGate, background
from p2pfl.node import Node
from p2pfl.node.status import describe
from p2pfl.ports import Discovery, Learner, PeerAnnouncement
from p2pfl.support.exit_status import partial_result
from p2pfl.support.pinned import pin_package
from p2pfl.support.spool import spool_unconfigured_logging

if TYPE_CHECKING:
    from p2pfl.build.event_feed import EventFeed
    from p2pfl.build.role import Sums
    from p2pfl.build.serving import Model, Serving
    from p2pfl.events import Event, Peer

log = logging.getLogger(__name__)

_BY_PROGRAM = "stopped by the program"
_LEAVING_POLL_S = 0.05

unreported_failures: dict[RunningNode, BaseException] = {}
"""The nodes that have failed while their blocks stay open, as in a fixture; pytest reads this."""


class RunningNode:
    """Handle to a node that runs in a background task; use it only on that task's event loop.

    Attributes:
        node: the underlying `Node`; a new one after the swarm has agreed on another model.
    """

    def __init__(self, node: Node, task: asyncio.Task[str], sums: Sums | None = None) -> None:
        self.node = node
        self._sums = sums
        self._task = task
        self._is_cancelled = False
        self._resources = AsyncExitStack()
        self._feed: EventFeed | None = None
        self._serving: Serving | None = None
        self._personal: PersonalModel | None = None

    @property
    def id(self) -> str:
        """The node id, 32 hex digits; stable across restarts."""
        return self.node.id

    @property
    def address(self) -> str:
        """The listening address, as `host:port`."""
        return self.node.transport.address

    @property
    def peers(self) -> list[Peer]:
        """The other members of the swarm, sorted by name; empty once this node has stopped.

        One that has crashed stays until the failure detector gives it up, after some seconds.
        """
        return self._open_feed().peers()

    def events(self, *, buffer: int = 1024) -> AsyncIterator[Event]:
        """Subscribe to what happens from now on; see `p2pfl.events`.

        Each call returns a stream of its own. It begins with a `PeerJoined` for each present
        member, and ends with `Stopped`.

        Args:
            buffer: how many events may wait for the reader. Beyond that the oldest are dropped,
                and `Missed` counts them.
        """
        if buffer < 1:
            raise ConfigError(f"events: buffer is {buffer}, must be >= 1")
        return self._open_feed().subscribe(buffer)

    def status(self) -> dict[str, Any]:
        """The content of `/v1/status`: plain values, each with its unit in its name.

        It adds `served`, which describes what `model()` gives, and `error`. That is None unless the
        node has failed, and then its `state` is "failed", or a rule of yours fails and the
        node has never mixed.
        """
        from p2pfl.build.serving import describe_served

        node, has_stopped = self.node, self._task.done()
        served = describe_served(node.result(sealed=has_stopped))
        status = describe(node) | {"served": served, "error": node.recorder.blocking_failure}
        status["refused_reload"] = node.progress.refused_reload or None
        if not node.config.privacy.is_on:  # peers may not be told, but the program is
            status["rows"] = node.learner.samples
        if has_stopped and (error := _end_of(self._task)[1]) is not None:
            status |= {"state": "failed", "error": str(error) or repr(error)}
        return status

    def model(self, name: str | None = None) -> Model:
        """Return a whole model that is ready to predict; cheap enough to call for each request.

        Args:
            name: a name or an id that `p2pfl models` lists, such as "mean" or "best". By default,
                the node chooses. It chooses a seal only once it has stopped.
                "mine" is that choice, fine-tuned on this device's data in the background. Until
                it is ready, the call gives the choice itself, under its own name. After the node
                has stopped, the call fine-tunes, and blocks meanwhile.

        Raises:
            ConfigError: there is no such model, or the task is a table or has its own `learner`.
        """
        serving, has_stopped = self._open_serving(), self._task.done()
        if name == MINE and self._personal is not None:
            return self._personal.model(serving, has_stopped=has_stopped)
        return serving.model(name, has_stopped=has_stopped)

    def weights(self, name: str | None = None) -> dict[str, NDArray[Any]]:
        """Return a copy of that model's shared, local and frozen arrays, as `p2pfl export` does."""
        serving, has_stopped = self._open_serving(), self._task.done()
        if name == MINE and self._personal is not None:
            return serving.whole(self._personal.checkpoint(has_stopped=has_stopped))
        return serving.weights(name, has_stopped=has_stopped)

    def reload(self) -> None:
        """Say that there are new data; the node calls the task's data functions after its cycle.

        It returns at once, and many calls lead to one reload. The status then has the `rows`, or
        the reason for a `refused_reload`.

        Raises:
            ConfigError: this node cannot read its data again.
        """
        if self.node.learner.reload_every_s is None:
            raise ConfigError(
                "this node reads its data only at its start: it has no task of yours, its "
                "learner() has no method use(train), or it has a shard or a table with privacy"
            )
        self.node.progress.is_reload_wanted = True

    def pause(self) -> None:
        """Stop training after the present cycle. The node still answers, and receives models."""
        self.node.throttle.is_held = True

    def resume(self) -> None:
        """Go on training after `pause`."""
        if self.node.throttle.is_held:
            self.node.throttle.is_held = False
            self.node.rest.wake(self.node.clock())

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
        """Wait until the node has ended, and return the reason; if it has failed, raise its error.

        It ends by a stop condition (`cycles`, `minutes`, `target_accuracy`), by `stop`, or with its
        block. Any number of tasks may wait, and cancelling one leaves the node running.
        """
        await asyncio.wait([self._task])
        reason, error = _end_of(self._task)
        if error is not None:
            unreported_failures.pop(self, None)
            raise error
        return reason

    async def stop(self) -> str:
        """Save a checkpoint, leave the swarm, and free the port and the state directory.

        It returns and raises as `stopped` does, and may be called again. If the call is cancelled,
        the node still saves and leaves. `status` and `weights` can be read afterwards.
        """
        try:
            if self._sums is not None:
                await self._sums.hand_over()
        finally:
            self._cancel_once()
        reason = await self.stopped()
        await self._resources.aclose()
        return reason

    def _open_serving(self) -> Serving:
        if self._serving is None or self._serving.node is not self.node:
            from p2pfl.build.serving import Serving

            self._serving = Serving(self.node)
        return self._serving

    def _report_failure(self, task: asyncio.Task[str]) -> None:
        """The block's error may reach nobody: a server goes on when its lifespan is cancelled."""
        if (error := _end_of(task)[1]) is not None:
            log.error("the node %s has failed: %s", self.node.config.name, error)
            unreported_failures[self] = error

    def _open_feed(self) -> EventFeed:
        if self._feed is None:
            from p2pfl.build.event_feed import EventFeed  # most nodes have no reader

            self._feed = feed = EventFeed(self.node)
            if self._task.done():
                feed.end(*_end_of(self._task))
            else:
                self._task.add_done_callback(lambda task: feed.end(*_end_of(task)))
        return self._feed

    def _cancel_once(self) -> None:
        """Cancel the node, but not in a clean shutdown, which would lose the last checkpoint."""
        if self._is_cancelled or self._task.done():
            return
        if self.node.is_ending_cleanly:  # it may be replaced next, so look again
            asyncio.get_running_loop().call_later(_LEAVING_POLL_S, self._cancel_once)
        else:
            self._is_cancelled = self._task.cancel()


def _end_of(task: asyncio.Task[str]) -> tuple[str, BaseException | None]:
    """Return why a node has ended, and its error if it has failed."""
    if task.cancelled():
        return _BY_PROGRAM, None
    if (error := task.exception()) is None:
        return task.result(), None
    error = ungrouped(error)
    return f"failed: {error}", error


def ungrouped(error: BaseException) -> BaseException:
    """Take a single error out of the exception groups of the task groups that it has passed."""
    while isinstance(error, BaseExceptionGroup):
        if (failed := error.subgroup(DeviceError)) is None and len(error.exceptions) > 1:
            break
        error = (failed or error).exceptions[0]  # a device fails all tasks that use it
    return lack_of_memory(error) or error


@asynccontextmanager
async def start_node(
    swarm: str | None = None,
    *,
    task: str | os.PathLike[str] | object = None,
    key: str | None = None,
    join: str | None = None,
    discovery: Discovery | Callable[[PeerAnnouncement], Discovery] | None = None,
    **options: Any,
) -> AsyncIterator[RunningNode]:
    """Run a node for the duration of the block; on exit it saves its state and leaves the swarm.

        async with p2pfl.start_node("kitchen", task="my_task.py", cycles=100) as node:
            print(await node.stopped(), node.status()["accuracy"])

    If the node fails, the block is cancelled and raises the node's error, as in a `TaskGroup`.

    Args:
        swarm: nodes of one swarm find each other and mix; "default" if None.
        task: a built-in name, the path of a table (with `label=`), or that of a Python task
            file, which is executed. Or an object or a module with the names of a task file.
            It is not needed with `no_data=True`, or with a `roster` for `sum`.
        key: the swarm key as text; use `key_file` for a file.
        join: a code from `p2pfl pair` on another device, or an invitation; supplies swarm, key and
            peers. Without any key the node makes one, unless `open=True` lets everybody in.
        discovery: finds the peers in place of mDNS. A function or class is called with this
            node's own announcement, and returns that `p2pfl.ports.Discovery`.
        options: those of `p2pfl node`, with `_` for `-` (`shard="1/3"`, `codec="int8"`), and all
            keys of its configuration file. Tables (`gossip={...}`) replace `--config` and `--set`.
            `nice` is refused, because it would affect the whole program.

    Raises:
        ConfigError: an option, the task or its data cannot be used.
        StateError: the state directory cannot be used, or another node runs in it.
        NetworkError: the port is taken.
        SaveError: at the end, if the disk refuses the last checkpoint.
        PartialResultError: at the end, if the node's run has ended with a partial result.
    """
    given = {"swarm": swarm, "task": task, "key": key, "join": join, **options}
    given["discovery"] = discovery
    async with node_from_options(given) as node:
        yield node
    if has_partial_end(node):
        raise partial_result(node.status()["progress"]["text"])


def has_partial_end(running: RunningNode) -> bool:
    """Whether a node's own run has ended partial; one without data only relays those of others."""
    progress = running.node.mode.describe() or {}
    return bool(progress.get("is_partial")) and running.node.learner.has_data


@asynccontextmanager
async def node_from_options(
    options: Mapping[str, Any], wrap_transport: TransportWrapper | None = None
) -> AsyncIterator[RunningNode]:
    """Do what `start_node` does with these arguments; see `assemble` for `wrap_transport`."""
    given = dict(options)
    key, join, in_memory = given.pop("key", None), given.pop("join", None), None
    if not isinstance(given["task"], str | os.PathLike | None):
        in_memory, given["task"] = given["task"], name_in_memory(given["task"])
    if (discovery := given.pop("discovery", None)) is not None:
        if given.get("mdns"):
            raise ConfigError("start_node: discovery takes the place of mDNS; leave mdns=True out")
        given["mdns"], discovery = False, partial(_made_discovery, discovery)
    config = config_from_options(given, where="start_node")
    if config.nice:
        raise ConfigError(f"start_node: nice affects a whole program; call os.nice({config.nice})")
    async with AsyncExitStack() as stack:
        async with StartGate.of_this_loop().closed():
            with memory_errors():
                ready = await asyncio.to_thread(
                    prepare,
                    config,
                    key,
                    join=join,
                    allow_code=True,
                    in_memory=in_memory,
                    is_embedded=True,
                )
            ready = replace(ready, discovery=discovery)
            node = await stack.enter_async_context(run_node(ready, wrap_transport))
        is_open = True

        def report(task: asyncio.Task[str]) -> None:
            if is_open:  # a callback that is already scheduled cannot be removed
                node._report_failure(task)

        node._task.add_done_callback(report)
        try:
            yield node
        finally:
            is_open = False
            unreported_failures.pop(node, None)


def _made_discovery(given: Any, own: PeerAnnouncement) -> Discovery:
    is_made = hasattr(given, "events") and not isinstance(given, type)
    made: Discovery = given(own) if callable(given) and not is_made else given
    if not hasattr(made, "events"):
        raise ConfigError(
            f"start_node: discovery gives a {type(made).__name__}, expected an object with "
            "events(); give fixed addresses as peers=[...]"
        )
    return made


@asynccontextmanager
async def run_node(
    ready: Prepared, wrap_transport: TransportWrapper | None = None
) -> AsyncIterator[RunningNode]:
    """Run a node in the background; if it fails, cancel the block and raise its exception.

    Args:
        ready: the result of `prepare`.
        wrap_transport: see `assemble`.

    Raises:
        as `assemble`; and `SaveError` if the disk refuses the last checkpoint.
    """

    async def reopen(learner: Learner) -> Assembled:
        nonlocal ready
        await stack.aclose()
        ready = ready.with_learner(learner)
        parts = await stack.enter_async_context(assemble(ready, wrap_transport, lasting))
        parts.node.throttle.is_held = handle.node.throttle.is_held
        handle.node, handle._personal = parts.node, parts.personal
        if handle._feed is not None:
            handle._feed.follow(parts.node)
        return parts

    async def run_and_save() -> str:
        try:
            if ready.role.follower is None:
                reason = await unstarted.pop().run()
            else:
                from p2pfl.node.model_change import run_following  # most nodes keep their model

                follower = ready.role.follower
                reason = await run_following(unstarted.pop(), follower, reopen, asyncio.to_thread)
        except asyncio.CancelledError:
            try:
                check_saved(handle.node, state_path(ready.config))
            except SaveError as error:
                if not has_block_failed:
                    raise
                log.error("%s", error)  # raising it would hide the program's own error
            raise
        check_saved(handle.node, state_path(ready.config))
        return reason

    has_block_failed = False
    pin_package()
    spool_unconfigured_logging()
    async with AsyncExitStack() as outer:
        lasting = Lasting(outer.enter_context(ExitStack()))
        stack = await outer.enter_async_context(AsyncExitStack())
        with memory_errors():
            # it is popped, since a variable would keep the node alive beside its replacement
            unstarted = [await stack.enter_async_context(assemble(ready, wrap_transport, lasting))]
        try:
            async with background(node=run_and_save()) as (task,):
                handle = RunningNode(unstarted[0].node, task, ready.role.sums)
                handle._resources, handle._personal = outer, unstarted[0].personal
                try:
                    yield handle
                    if ready.role.sums is not None:
                        await ready.role.sums.hand_over()
                except Exception:
                    has_block_failed = True
                    raise
                finally:
                    handle._cancel_once()
                    await asyncio.wait([task])
        except BaseExceptionGroup as group:
            error = ungrouped(group)
            raise error from error.__cause__
