"""Real nodes for an async test, in its own event loop, with sockets and mDNS on loopback.

Each swarm has a random name and key, free ports and a folder of its own, so tests can run in
parallel. Partitions are made in the nodes' transports, and so need no root.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import os
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from p2pfl.build.running import RunningNode, node_from_options, ungrouped, unreported_failures
from p2pfl.core.topology import EDGES, edges
from p2pfl.core.wire.messages import Packet
from p2pfl.errors import ConfigError, P2pflError, PeerTimeout, PeerUnreachable
from p2pfl.events import Event, Exchanged, Scored
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.learning.partition import OWNERS
from p2pfl.learning.task import BUILT_IN
from p2pfl.learning.task.task_loader import InMemory
from p2pfl.product_loader import may_be_table
from p2pfl.scenario.engine.dealing import Dealer, owners_at_start
from p2pfl.scenario.spec.graphs import topology_text
from p2pfl.scenario.spec.labels import read_labels, vertex_indices
from p2pfl.scenario.spec.selectors import ByName, NameIndex, is_reserved, resolve_names, unpadded
from p2pfl.storage.identity import OWN_STATES
from p2pfl.topology_files import is_topology_file, load_rule

log = logging.getLogger(__package__)


_POLL_S = 0.05
_EVENTS_SHOWN = 12
_FIXED_OPTIONS = {"name", "state_dir", "bind", "interface", "interfaces", "advertise"}
_ACCESS_OPTIONS = ("open", "key", "key_file", "cert", "join")


class LiveSwarm:
    """The nodes of the fixture `live_swarm`; they are called n1, n2, ..., or as in the topology.

    `nodes["n1"]` is the `RunningNode` of that node's latest start, and iterating gives those of the
    nodes that are up. As for simulated nodes, n02 means n2, and the methods for several nodes also
    take "n3-n5" and "all".

    Attributes:
        folder: holds each node's state directory, under its name.
        key: that of the nodes whose options name no other, as text for `start_node` or `--key`.
    """

    def __init__(
        self,
        tasks: asyncio.TaskGroup,
        options: Mapping[str, Any],
        folder: Path,
        beside: Path,
        labels: Mapping[str, int] | None = None,
    ) -> None:
        self.folder = folder
        self.key = SwarmKey.new().text
        self._labels = NameIndex.of(labels)
        self._paused: dict[str, ExitStack] = {}
        self._tasks = tasks
        self._beside = beside
        self._common = {"swarm": f"test-{secrets.token_hex(6)}", **options}
        self._options: dict[str, dict[str, Any]] = {}
        self._nodes: dict[str, RunningNode] = {}
        self._runs: dict[str, asyncio.Task[None]] = {}
        self._seen: dict[str, list[tuple[float, Event | str]]] = {}
        self._names_by_port: dict[str, str] = {}
        self._islands: list[set[str]] = []
        self._killed: set[str] = set()
        self._stopped: set[str] = set()
        self._began = time.monotonic()

    def __getitem__(self, name: str) -> RunningNode:
        return self._nodes[self._one(name)]

    def __iter__(self) -> Iterator[RunningNode]:
        return iter([self._nodes[name] for name in self._up()])

    async def start(self, name: str, **options: Any) -> RunningNode:
        """Start a new node, or one that is down, which then resumes from its checkpoint.

        A new node gets the whole dataset, unless it is given its own `task`, or a `shard` such as
        "1/4", which a swarm with a `partition` requires. Every node gets all rows of a table, so to
        give each its own file, begin with `nodes=0`, and start each with its `task`.

        Args:
            options: those of `start_node`, in place of the swarm's; they hold for later starts too.
        """
        name = self._name(name)
        if name in self._up():
            raise ConfigError(f"{name} is running; stop or kill it first, or call restart")
        if name not in self._nodes and _is_group(name):
            raise ConfigError(f"start takes one name, not '{name}'; call it for each node")
        options = self._options.get(name, self._common) | options
        started: asyncio.Future[RunningNode] = asyncio.get_running_loop().create_future()
        run = self._tasks.create_task(self._run(name, self._isolated(name, options), started))
        try:
            self._nodes[name] = await started
        except asyncio.CancelledError:
            run.cancel()
            raise
        self._options[name], self._runs[name] = options, run
        self._killed.discard(name)
        self._stopped.discard(name)
        return self._nodes[name]

    async def stop(self, *names: str) -> None:
        """Shut nodes down gracefully: they save a checkpoint, and tell their peers."""
        names = self._checked(*names)
        self._stopped.update(names)
        self._resume(*names)
        await asyncio.gather(*(self._nodes[name].stop() for name in names))
        await asyncio.wait([self._runs[name] for name in names])

    async def kill(self, *names: str) -> None:
        """Crash nodes: they lose what came after their last checkpoint, and tell no peer."""
        names = self._checked(*names)
        for name in names:
            self._nodes[name].node.skip_shutdown()
            self._note(name, "killed")
        self._killed.update(names)
        await self.stop(*names)

    async def restart(self, name: str, **options: Any) -> RunningNode:
        """Stop a node if it is up, and `start` it again."""
        await self.stop(self._one(name))
        return await self.start(name, **options)

    async def pause(self, *names: str) -> None:
        """Freeze nodes after their present cycle; what is sent to them waits."""
        for name in self._checked(*names):
            if name not in self._up():
                raise ConfigError(f"{name} is down, so it cannot be paused; start it first")
            if name not in self._paused:
                self._paused[name] = _frozen(self._nodes[name])
                self._note(name, "paused")

    def _resume(self, *names: str) -> None:
        for name in self._paused.keys() & names:
            self._paused.pop(name).close()
            self._note(name, "resumed")

    async def cut(self, *names: str) -> None:
        """Partition these nodes from all others; they stay connected to each other."""
        names = self._checked(*names)
        self._islands.append(set(names))
        for name in names:
            self._note(name, f"cut off, in the group {', '.join(names)}")

    async def heal(self) -> None:
        """End all pauses and partitions, and restart the killed nodes."""
        self._resume(*self._paused)
        for name in {name for island in self._islands for name in island}:
            self._note(name, "reconnected")
        self._islands.clear()
        for name in sorted(self._killed):
            await self.start(name)

    async def until[T](self, condition: Callable[[], T], timeout: float = 60.0) -> T:
        """Wait until `condition()` is true, and return its value; NaN, a missing score, is false.

        Raises:
            AssertionError: it is still false after `timeout` seconds.
        """
        __tracebackhide__ = True
        if not callable(condition):
            raise ConfigError("until needs a function, as in until(lambda: nodes.accuracy > 0.9)")
        deadline = time.monotonic() + timeout
        while not (value := condition()) or (isinstance(value, float) and math.isnan(value)):
            self._raise_failure()
            if time.monotonic() >= deadline:
                raise AssertionError(f"the condition is still false after {timeout:g} s")
            await asyncio.sleep(_POLL_S)
        if inspect.iscoroutine(value) or inspect.isgenerator(value):
            value.close()
            raise ConfigError(f"the condition gives a {type(value).__name__}, which is always true")
        return value

    @property
    def peers(self) -> dict[str, int]:
        """How many peers each node has; without the nodes that are down."""
        counts = ByName({name: len(self._nodes[name].peers) for name in self._up()})
        return counts.labelled(self._labels)

    @property
    def accuracy(self) -> float:
        """The mean test accuracy; NaN until each node has one.

        It leaves out nodes without test data, and those that are stopped, killed or paused.
        """
        away = self._stopped | self._paused.keys()
        nodes = [node for name, node in self._nodes.items() if name not in away]
        scores = [node.status()["accuracy"] for node in nodes if _is_scored(node)]
        return fmean(scores) if scores and None not in scores else math.nan

    def events[T](self, name: str, kind: type[T]) -> list[T]:
        """The events of one class of `p2pfl.events` that a node has had, over all its starts."""
        return [event for _, event in self._seen[self._one(name)] if isinstance(event, kind)]

    def report(self) -> str:
        """Describe what each node has seen; this is added to the error of a test that fails."""
        lines = [f"What each node saw (state directories in {self.folder}):"]
        for name, node in self._nodes.items():
            status = node.status()
            state = status["state"] if name in self._up() else "down"
            accuracy = "none" if status["accuracy"] is None else f"{status['accuracy']:.3f}"
            peers = ", ".join(peer.name for peer in node.peers) or "none"
            counts = Counter(event.peer.name for event in self.events(name, Exchanged))
            lines.append(
                f"{name}: {state}, {status['cycles']} cycles, accuracy {accuracy}; "
                f"peers: {peers}; exchanges: {dict(counts)}"
            )
            lines += [f"  {key}: {status[key]}" for key in ("warnings", "faults") if status[key]]
            rare = [one for one in self._seen[name] if not isinstance(one[1], Exchanged | Scored)]
            lines += [f"{at:7.1f} s  {event}" for at, event in rare[-_EVENTS_SHOWN:]]
        return "\n".join(lines) if self._nodes else "No node has started."

    def _raise_failure(self) -> None:
        """A swarm that a fixture holds has no block that a node's error could cancel."""
        for name, run in self._runs.items():
            if run.done() and not run.cancelled() and (error := run.exception()):
                unreported_failures.pop(self._nodes[name], None)
                raise error

    def _up(self) -> list[str]:
        return [name for name, run in self._runs.items() if not run.done()]

    def _name(self, name: str) -> str:
        """The name of the node that is meant; one that means none is returned as it is."""
        if name in self._nodes:
            return name
        if (index := self._labels.find(name)) is not None:
            return f"n{index + 1}"
        return next((one for one in self._nodes if unpadded(one) == unpadded(name)), name)

    def _group(self, text: str) -> list[str]:
        if text in self._nodes or not _is_group(text):
            return [self._name(text)]
        if text == "all":
            return list(self._nodes)
        numbers = (int(one[1:]) for one in self._nodes if is_reserved(one) and not _is_group(one))
        return [self._name(f"n{at + 1}") for at in resolve_names([text], max(numbers, default=0))]

    def _one(self, name: str) -> str:
        if name not in self._nodes and _is_group(name):
            raise ConfigError(f"expected the name of one node, got '{name}'")
        return self._checked(name)[0]

    def _checked(self, *names: str) -> tuple[str, ...]:
        found = tuple(dict.fromkeys(one for text in names for one in self._group(text)))
        if not found or not self._nodes.keys() >= set(found):
            known = [*self._nodes, *self._labels]
            raise ConfigError(f"expected names among {known}, got {list(names)}")
        return found

    def _note(self, name: str, event: Event | str) -> None:
        self._seen.setdefault(name, []).append((time.monotonic() - self._began, event))

    def _isolated(self, name: str, options: Mapping[str, Any]) -> dict[str, Any]:
        """Keep a node from the network, and from the user's own state, keys and privacy budgets."""
        if fixed := _FIXED_OPTIONS & options.keys():
            raise ConfigError(f"live_swarm sets {min(fixed)} itself; leave it out")
        own = {**options, "name": name, "state_dir": self.folder / name, "interface": "lo"}
        if not any(map(own.get, _ACCESS_OPTIONS)):
            own["key"] = self.key
        if own.get("epsilon") or own.get("privacy") or own.get("roster"):
            budgets = str(self.folder / f"{name}-privacy")
            own["privacy"] = {"directory": budgets, **own.get("privacy", {})}
        return own | {"task": _located(own["task"], self._beside)}

    async def _run(
        self, name: str, options: Mapping[str, Any], started: asyncio.Future[RunningNode]
    ) -> None:
        OWN_STATES.set(self.folder.absolute() / ".states")
        try:
            async with node_from_options(options, partial(self._with_partitions, name)) as node:
                self._note(name, f"started at {node.address}")
                started.set_result(node)
                async for event in node.events():
                    self._note(name, event)
        except P2pflError as error:
            if started.done():
                error.add_note(f"This is the error of node {name}.")
                if name in self._nodes:
                    unreported_failures[self._nodes[name]] = error
                raise
            started.set_exception(error)

    def _with_partitions(self, name: str, transport: HttpTransport) -> HttpTransport:
        """Make a node's requests fail across a partition; also those that it relays."""
        self._names_by_port[str(transport.port)] = name
        send = transport.request

        def is_cut(address: str) -> bool:
            other = self._names_by_port.get(address.rpartition(":")[2])
            return any((name in island) != (other in island) for island in self._islands)

        async def request(address: str, *arguments: Any, **named: Any) -> Packet:
            ends = name, self._names_by_port.get(address.rpartition(":")[2])
            while self._paused.keys() & ends:  # noqa: ASYNC110 (either end may be paused anew)
                await asyncio.sleep(_POLL_S)
            if is_cut(address):
                await asyncio.sleep(_POLL_S)  # a real failure takes time too, so no retry spins
                raise PeerUnreachable(f"the test has cut off {address}")
            reply = await send(address, *arguments, **named)
            if is_cut(address):
                raise PeerTimeout(f"the test has cut off {address}")
            return reply

        transport.request = transport.relay_request = request  # type: ignore[method-assign]
        return transport


def _is_group(text: str) -> bool:
    """Whether a text is "all" or a range, such as "n3-n5"."""
    return text == "all" or ("-" in text and is_reserved(text))


def _frozen(running: RunningNode) -> ExitStack:
    """Stop a node's training and its failure detector, until the result is closed."""
    undo, members = ExitStack(), running.node.members
    if not running.node.throttle.is_held:
        running.pause()
        undo.callback(running.resume)
    members.tick = lambda *_, **__: []  # type: ignore[method-assign]
    undo.callback(delattr, members, "tick")
    return undo


def _drawn(topology: Any, nodes: int, beside: Path) -> tuple[str, Mapping[str, int]]:
    """Put a graph with a vertex for each node on n1, n2, ... as a scenario does; add its labels."""
    try:
        text = topology_text(topology)
    except ValueError as error:
        raise ConfigError(f"topology: {error}") from None
    if is_topology_file(text):
        text = str(_located(text, beside))
    elif not text.startswith(EDGES):
        return text, {}
    links = load_rule(text).links
    ours = {v: f"n{at + 1}" for v, at in vertex_indices(links, nodes).items() if at is not None}
    if not links or any(end not in ours for link in links for end in link):
        return text, {}
    labels = read_labels([text], nodes)
    for note in labels.notes:
        log.warning("live_swarm: %s", note)
    return edges([(ours[a], ours[b]) for a, b in links]).text, labels.indices


def _shards(
    nodes: int, options: Mapping[str, Any], labels: Mapping[str, int], beside: Path
) -> list[str]:
    """The shard of each node; with the partition `owners`, that of the owner with its name."""
    dealer = Dealer(NameIndex.of(labels), nodes)
    owners = None
    if nodes and options.get("partition") == OWNERS and "shard" not in options:
        source = _located(options["task"], beside)
        name = os.fspath(source) if isinstance(source, str | os.PathLike) else InMemory.of(source)
        owners = owners_at_start(name, options.get("data_seed", 0))
    indices = dealer.shards(owners)
    for note in dealer.notes:
        log.warning("live_swarm: %s", note)
    return [f"{index + 1}/{nodes}" for index in indices]


def _is_scored(node: RunningNode) -> bool:
    return node.node.learner.evaluation_steps is not None


def _located(task: Any, folder: Path) -> Any:
    """Return the path of a task in this folder if it is there, and otherwise the task itself."""
    is_path = isinstance(task, str | os.PathLike) and task not in BUILT_IN
    return folder / task if is_path and (folder / task).exists() else task


@asynccontextmanager
async def running_swarm(
    nodes: int, options: Mapping[str, Any], folder: Path, beside: Path
) -> AsyncIterator[LiveSwarm]:
    """Run so many nodes during the block, each on its shard of the data; a table is not split.

    Args:
        options: those of `start_node`, for all nodes.
        folder: for their state directories.
        beside: the folder in which a task's file is looked for first.
    """
    __tracebackhide__ = True
    report, task = "", options["task"]
    is_table = isinstance(task, str | os.PathLike) and may_be_table(_located(task, beside))
    labels: Mapping[str, int] = {}
    if options.get("topology") is not None:
        topology, labels = _drawn(options["topology"], nodes, beside)
        options = {**options, "topology": topology}
    shards = [None] * nodes if is_table else _shards(nodes, options, labels, beside)
    try:
        async with asyncio.TaskGroup() as tasks:
            swarm = LiveSwarm(tasks, options, folder, beside, labels)
            try:
                for number, shard in enumerate(shards, 1):
                    await swarm.start(f"n{number}", shard=options.get("shard", shard))
                yield swarm
            finally:
                report = swarm.report()
                swarm._resume(*swarm._paused)
                # Each run ends with its node. A second cancellation of a run would cut its shutdown
                # short, and `Task.cancelling` cannot tell a first one from a timeout within it.
                for node in swarm._nodes.values():
                    node._cancel_once()
    except BaseException as raised:  # also the cancellation by a test's own timeout
        error = ungrouped(raised)
        error.add_note(report)
        raise error from error.__cause__
    finally:
        for node in swarm._nodes.values():
            unreported_failures.pop(node, None)
