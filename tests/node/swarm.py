"""Whole nodes in virtual time for the tests of the node: a network, quadratic tasks, a journal."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from typing import Any

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.events import Event, Fault, Notice
from p2pfl.core.exchange.mixing import finish
from p2pfl.core.parameters import Entry, Layout, Vector
from p2pfl.core.trust import EquivocationProof
from p2pfl.core.wire.messages import Body, Packet
from p2pfl.errors import LearnerError
from p2pfl.gossip.rules.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.modes import choose_mode
from p2pfl.node import Node
from p2pfl.ports import (
    Checkpoint,
    DeviceMonitor,
    Discovery,
    Evaluation,
    Learner,
    ModelStore,
    PeerAnnouncement,
    Response,
    RevocationList,
    Store,
    Transport,
    Update,
)
from p2pfl.runtime.recorder import BUG
from p2pfl.sim.faults import Conditions
from p2pfl.sim.host import SimSigner
from p2pfl.sim.loop import HOST, HostContext, VirtualLoop, run
from p2pfl.sim.network import MemoryDiscovery, MemoryTransport, Network

NAMES = ["a1", "b2", "c3", "d4", "e5", "f6"]
FAST = {"cycle_min_s": 0.1}
"""Training as fast as real nodes do it, for tests that count or time cycles."""
SLOW = {"cycle_min_s": 0.5}
TWO_EXCHANGES = {"exchanges_per_cycle": 2}
"""Only tests that say how to train leave the number to the pace."""


def targets(n: int, d: int = 10) -> np.ndarray:
    return np.random.default_rng(7).normal(size=(n, d), scale=3.0).astype(np.float32)


TARGET = targets(1)[0]


@dataclass
class Quadratic(Learner):
    """f(x) = |x - target|^2 / 2: every node has its own target, the swarm's optimum is the mean."""

    target: Vector
    learning_rate: float = 0.1
    entries: str = "w"
    broken: bool = False

    @property
    def layout(self) -> Layout:
        return Layout((Entry(self.entries, self.target.shape),))

    def initial(self) -> Vector:
        return np.zeros_like(self.target)

    def step(self, weights: Vector, steps: int, drift: Vector | None) -> Update:
        if self.broken:
            raise LearnerError("loss is nan")
        z = weights.copy()
        for _ in range(steps if self.learning_rate else 0):
            z -= self.learning_rate * (z - self.target)
            if drift is not None:
                z -= self.learning_rate * drift
        loss = float(((z - self.target) ** 2).sum() / 2)
        return Update(z - weights, steps, loss, max(self.learning_rate, 1e-9))

    def evaluate(self, weights: Vector) -> Evaluation:
        return Evaluation(float(np.abs(weights - self.target).mean()), 0.5, 1)


@dataclass
class Memory:
    """An in-memory journal and store; a recorded bug fails the test unless `awaits_bugs`."""

    events: list[Event] = field(default_factory=list)
    saved: list[Checkpoint] = field(default_factory=list)
    disk_is_full: bool = False
    awaits_bugs: bool = False

    def record(self, event: Event) -> None:
        self.events.append(event)
        if isinstance(event, Fault) and event.kind == BUG and not self.awaits_bugs:
            loop = asyncio.get_running_loop()
            assert isinstance(loop, VirtualLoop)
            loop.failure = sys.exception()

    def save(self, saved: Checkpoint) -> None:
        if self.disk_is_full:
            raise OSError(28, "No space left on device")
        self.saved.append(saved)

    def of(self, kind: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]


class ManualDiscovery:
    """Discovery that yields the given announcements, then those passed to `announce`."""

    def __init__(self, *initial: PeerAnnouncement) -> None:
        self._queue = asyncio.Queue[PeerAnnouncement]()
        self.announce = self._queue.put_nowait
        for announcement in initial:
            self.announce(announcement)

    async def events(self) -> AsyncIterator[PeerAnnouncement]:
        while True:
            yield await self._queue.get()


@dataclass
class TransportProxy:
    """Delegates to another transport whatever a subclass does not override."""

    inner: Transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


@dataclass
class CountingTransport(TransportProxy):
    """Counts requests by address."""

    requests: Counter[str] = field(default_factory=Counter)

    async def request(self, address: str, *args: Any) -> Packet:
        self.requests[address] += 1
        return await self.inner.request(address, *args)


def override_reply(node: Node, kind: type[Body], body: Body, **header: Any) -> None:
    """Make a node handle requests of this kind as usual, but send a forged reply."""
    handle = node.responder.handle

    def forge(packet: Packet) -> Any:
        reply = handle(packet)
        if isinstance(packet.body, kind) and isinstance(reply, Response):
            finish(reply.mixing)
            return Response(replace(reply.packet, body=body, **header))
        return reply

    node.responder.handle = forge  # type: ignore[method-assign]


class Swarm:
    """Nodes in one network; `start` and `stop` them inside `play`."""

    def __init__(self, seed: int = 0, **network: Any) -> None:
        self.network = Network(np.random.default_rng(seed), Conditions(**network))
        self.seed = seed
        self.nodes: dict[str, Node] = {}
        self.memories: dict[str, Memory] = {}
        self.ended: dict[str, str] = {}
        self.evidence: list[EquivocationProof] = []
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup

    def start(
        self,
        name: str,
        learner: Any,
        *,
        incarnation: int = 1,
        saved: Checkpoint | None = None,
        step_s: float = 0.005,
        discovery: Discovery | None = None,
        store: Store | None = None,
        models: ModelStore | None = None,
        signer: bool = False,
        revocations: RevocationList | None = None,
        monitor: DeviceMonitor | None = None,
        around: Callable[[MemoryTransport], Transport] = lambda transport: transport,
        evidence: Callable[[EquivocationProof], None] | None = None,
        awaits_bugs: bool = False,
        copy_of: str = "",
        **config: Any,
    ) -> Node:
        """Put one node on the network; `name` is hex digits and part of its id.

        It trains at a fifth of the usual pace, which costs a fifth, unless `train` says more.
        `copy_of` names the node whose identity it copies.
        """
        loop = asyncio.get_running_loop()
        node_id, address = (copy_of or name).rjust(8, "0"), f"10.0.0.{len(self.nodes) + 1}:1"
        if name in self.nodes:
            address = self.nodes[name].transport.address
        memory = self.memories.setdefault(name, Memory(awaits_bugs=awaits_bugs))
        if "train" not in config:
            config["gossip"] = TWO_EXCHANGES | config.get("gossip", {})
        train = SLOW | config.pop("train", {})
        settings = NodeConfig.model_validate({"name": name, "train": train, **config})

        async def modelled(function: Callable[..., Any], /, *args: Any) -> Any:
            result = function(*args)
            await asyncio.sleep(step_s)
            return result

        announcement = PeerAnnouncement(
            (address,), node_id, settings.swarm, learner.layout.digest, name=name
        )
        node = self.nodes[name] = Node(
            node_id=node_id,
            incarnation=incarnation,
            config=settings,
            learner=learner,
            transport=around(self.network.attach(address)),
            discovery=discovery or MemoryDiscovery(self.network, announcement),
            journal=memory,
            store=store or memory,
            clock=loop.time,
            executor=modelled,
            rng=np.random.default_rng([self.seed, len(self.nodes), incarnation]),
            saved=saved,
            models=models,
            mode=choose_mode,
            signer=SimSigner(node_id, b"the world's") if signer else None,
            revocations=revocations,
            monitor=monitor,
            evidence=evidence or self.evidence.append,
            first_seq=len(self.nodes) * SEQS_PER_INCARNATION if copy_of else 0,
            home=f"{name}/identity.json",
        )
        context = self.network.hosts[address].context
        self._tasks[name] = self._group.create_task(self._run(name, node, context), name=name)
        return node

    def start_averaging(self, name: str, model: Vector, **options: Any) -> Node:
        """Start a node that resumes from a trained `model` and only averages."""
        saved = Checkpoint(model.copy(), None, None, 1000, 1000, 10)
        train = {"momentum": 0.0} | options.pop("train", {})
        return self.start(name, Quadratic(model, 0.0), saved=saved, train=train, **options)

    def start_all(self, count: int, learner: Any, **options: Any) -> list[Node]:
        """Start `count` equal nodes, named a1, b2, ..."""
        return [self.start(name, learner, **options) for name in NAMES[:count]]

    def start_all_averaging(self, models: Iterable[Vector], **options: Any) -> list[Node]:
        """Start one averaging node per model, named a1, b2, ..."""
        return [self.start_averaging(NAMES[i], x, **options) for i, x in enumerate(models)]

    async def _run(self, name: str, node: Node, context: HostContext) -> None:
        HOST.set(context)  # so that it can be stalled
        self.ended[name] = await node.run()

    async def stop(self, name: str) -> None:
        """Ctrl-C: cancel the node and wait for its shutdown."""
        task = self._tasks.pop(name)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

    async def stop_all(self) -> None:
        """Stop the running nodes one after the other."""
        for name, task in list(self._tasks.items()):
            if not task.done():
                await self.stop(name)

    def details(self, name: str, kind: str, of: Any = Fault | Notice) -> list[str]:
        """The texts of a node's faults and notices of one kind."""
        return [event.detail for event in self.memories[name].of(of) if event.kind == kind]

    def addresses(self) -> set[str]:
        """Addresses of all nodes."""
        return {node.transport.address for node in self.nodes.values()}

    def vectors(self) -> np.ndarray:
        """(n, d) float32, the present models."""
        return np.stack([node.state.x for node in self.nodes.values()])

    def play(self, script: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a script in a virtual world; nodes that still live at its end are stopped."""

        async def world() -> None:
            async with asyncio.TaskGroup() as self._group:
                await script()
                await self.stop_all()

        run(world())


def in_virtual_time(make: Callable[..., Any], test: Any = None, **options: Any) -> Any:
    """Decorate a coroutine test: its first argument is `make(**options)`, whose `play` runs it."""
    if test is None:
        return partial(in_virtual_time, make, **options)

    @wraps(test)
    def play(**given: Any) -> None:
        subject = make(**options)
        subject.play(lambda: test(subject, **given))

    signature = inspect.signature(test)
    _, *others = signature.parameters.values()
    play.__signature__ = signature.replace(parameters=others)  # type: ignore[attr-defined]
    del play.__wrapped__  # type: ignore[attr-defined]
    return play


virtual = partial(in_virtual_time, Swarm)
"""Runs a coroutine test with a new `Swarm`; keyword arguments are network conditions."""
