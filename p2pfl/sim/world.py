"""The simulator's composition root: builds nodes on simulated hosts and controls the hosts.

    start ──► UP ── pause ──► PAUSED ── resume ──► UP
               │ stop: graceful shutdown                    │ kill: memory is lost, the disk is not
               ▼                                            ▼
              DOWN ── start ──► UP, from its disk          DOWN

Hosts run the same `Node` class as real devices, with other ports. Killing a process disconnects its
ports before cancelling it, so its shutdown code has no effect.

For determinism, each concern has its own seeded generator and all containers are ordered. An error
in one of a node's loops ends only that node. An `Escape` fails the whole simulation, and so does an
unexpected exception that a real node would survive: simulations exist to find those.
"""

from __future__ import annotations

import asyncio
import gc
import hashlib
import logging
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import NodeConfig, PrivacyConfig, StatusConfig
from p2pfl.core.events import Event, Fault
from p2pfl.errors import P2pflError
from p2pfl.modes import choose_mode
from p2pfl.node import Node, check_config
from p2pfl.node.model_change import convert_checkpoint, run_following
from p2pfl.node.peers.documents import keep_documents
from p2pfl.node.start import after_set_aside
from p2pfl.node.training.kept_models import KeptModels
from p2pfl.ports import Learner, PeerAnnouncement, Transport, with_defaults
from p2pfl.runtime.recorder import BUG
from p2pfl.sim.disk import OpenDisk
from p2pfl.sim.faults import Conditions
from p2pfl.sim.host import Device, Host, Presence, Process, SimSigner, at_once, without_cues
from p2pfl.sim.isolation import isolated
from p2pfl.sim.loop import HostContext, VirtualLoop
from p2pfl.sim.network import MemoryDiscovery, MemoryTransport, Network
from p2pfl.sim.overhead import Overhead
from p2pfl.sim.program import Program, SimulatedNode
from p2pfl.support.groups import first_exception
from p2pfl.support.system import gc_slowed

log = logging.getLogger(__name__)

_PORT = 4000
_GC_THRESHOLDS = 100_000, 20, 50
"""Rescanning millions of long-lived objects is slow."""
EPOCH_S = 1.7e9
"""Unix time at which every world begins."""
_KEPT_MODELS_BYTES = 4e6
"""In place of a device's 1 GB, since all disks share one memory."""


class Recorder(Protocol):
    """Receives the events of all nodes and the state changes of hosts."""

    def record(self, place: int, event: Event) -> None:
        """Handle an event of node `place`."""
        ...

    def on_down(self, place: int) -> None:
        """Note that host `place` was paused or its process ended."""
        ...

    def on_resume(self, place: int) -> None:
        """Note that host `place` resumed from a pause."""
        ...


class World:
    """A set of simulated hosts with their network and event loop.

    Args:
        seed: determines all randomness.
        names: the n host names.
        config: shared by all nodes, except for the name. Status gossip is off unless `status` is
            set: it costs time and memory, and the simulator can inspect nodes directly.
        learner: (place, starts so far) -> the node's learner, or a whole `Program`; None if
            `start` is always given one.
        step_s: (n,) median seconds of a local step.
        jitter: sigma of its lognormal spread from job to job.
        overhead: multiplies the CPU time that gossip takes besides the steps; see `overhead.py`.
        conditions: of the network.
        recorder: takes every event.
        signs: every node signs its snapshots and checks those of others.
        is_lean: nodes keep no models besides their checkpoints, and gossip no documents.
        has_ordered_ids: the nodes' ids sort as `names` are listed.
        is_stepwise: learners keep their cues, as on devices; see `stepwise.py`.

    Raises:
        ConfigError: `config` names an unknown rule, or its window is too small for the rule.

    Attributes:
        deaths: host name -> error, for nodes that ended unexpectedly.
        on_finished: is told of each host whose node has stopped by itself, without an error.
        wrap_transport: optionally wraps the transport of each new process; see `byzantine.py`.
        on_node: is called with each new node before it runs.
    """

    def __init__(
        self,
        *,
        seed: int,
        names: Sequence[str],
        config: NodeConfig,
        learner: Callable[[int, int], Learner | Program] | None,
        step_s: Sequence[float] | NDArray[np.float64],
        jitter: float = 0.0,
        overhead: float | None = None,
        conditions: Conditions | None = None,
        recorder: Recorder,
        signs: bool = False,
        is_lean: bool = False,
        has_ordered_ids: bool = False,
        is_stepwise: bool = False,
    ) -> None:
        check_config(config)
        self.seed = seed
        self.loop = VirtualLoop()
        self.network = Network(self.rng("network"), conditions)
        self.hosts: list[Host] = []
        for place, name in enumerate(names):
            self.add_host(name, float(step_s[place]))
        self.deaths: dict[str, str] = {}
        self.on_node: Callable[[Host, Node], None] = lambda host, node: None
        self.wrap_transport: Callable[[Host, MemoryTransport], Transport] | None = None
        self._signs = signs
        self._is_lean = is_lean
        self._is_stepwise = is_stepwise
        self._may_seal = config.seal
        self.on_finished: Callable[[Host], None] = lambda host: None
        self._has_ordered_ids = has_ordered_ids
        self._config = config
        if "status" not in config.model_fields_set:
            self._config = config.model_copy(update={"status": StatusConfig(enabled=False)})
        if "seal" not in config.model_fields_set and not config.stop.members:
            self._config = self._config.model_copy(update={"seal": False})
        self._learner = learner
        self._jitter = jitter
        self._overhead = overhead
        self._recorder = recorder
        self._tasks: asyncio.TaskGroup | None = None

    def add_host(self, name: str, step_s: float) -> Host:
        """Add a host that is not started, at any time."""
        place = len(self.hosts)
        self.hosts.append(Host(place, name, _address(place), step_s, HostContext(name)))
        return self.hosts[place]

    def rng(self, concern: str, *numbers: int) -> np.random.Generator:
        """Return an independent generator for one concern."""
        return rng_for(self.seed, concern, *numbers)

    def id_of(self, host: Host) -> str:
        """Return the node id that a host has, or gets at its next start."""
        prefix = f"{host.place:05x}" if self._has_ordered_ids else ""
        drawn = _identity(self.seed, host.place, host.wiped)
        return host.disk.node or prefix + drawn[len(prefix) :]

    def signer(self, node: str) -> SimSigner:
        """Return the signer for a node id."""
        return SimSigner(node, f"secret {self.seed}".encode())

    def play[T](self, script: Callable[[], Awaitable[T]]) -> T:
        """Run a script, then kill the remaining hosts. A world can be played only once.

        Raises:
            Deadlock: all tasks wait and no timer is scheduled.
            Escape: simulated code accessed the real world.
            Exception: any unexpected exception in a node.
        """
        gc.collect()  # frees the previous world
        with (
            asyncio.Runner(loop_factory=lambda: self.loop) as runner,
            gc_slowed(*_GC_THRESHOLDS),
            isolated(self.loop),
        ):
            return runner.run(self._play(script))

    def begin[T](self, script: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        """In place of `play`: make the task of a script that runs only within `play_until`."""
        gc.collect()
        return self.loop.create_task(self._play(script))

    def play_until(self, reached: asyncio.Future[Any]) -> None:
        """Run until a future is done; raises as `play`.

        It makes no task, whose number would change the order in which others are cancelled.
        """
        with gc_slowed(*_GC_THRESHOLDS), isolated(self.loop):
            self.loop.run_until_complete(reached)

    def close(self, script: asyncio.Task[Any]) -> None:
        """End a script that has begun, and kill the remaining hosts."""
        with asyncio.Runner(loop_factory=lambda: self.loop), suppress(asyncio.CancelledError):
            if script.cancel():
                self.play_until(script)

    async def _play[T](self, script: Callable[[], Awaitable[T]]) -> T:
        async with asyncio.TaskGroup() as self._tasks:
            try:
                return await script()
            finally:
                for host in self.hosts:
                    self.kill(host)

    # --- host operations ------------------------------------------------------------------------

    def start(self, host: Host, program: Program | None = None) -> None:
        """Start a host's process, resuming from its checkpoint if there is one.

        Args:
            program: in place of what the world's `learner` gives.

        Raises:
            ConfigError: its task or its disk cannot be used.
        """
        if host.process is not None or self._tasks is None:
            return
        disk = host.disk
        disk.node = self.id_of(host)
        if program is None:
            assert self._learner is not None
            given = self._learner(host.place, host.starts)
            program = given if isinstance(given, Program) else Program(given)
        transport = self.network.attach(host.address, host.context)
        transport.latency_s = host.latency_s
        transport.loss_probability = host.loss_probability
        transport.up_bytes_per_s = host.up_bytes_per_s
        transport.down_bytes_per_s = host.down_bytes_per_s
        transport.site = host.site
        transport.owner = disk.node
        process = Process(transport, partial(self._on_event, host.place))
        is_torn, disk.is_torn = disk.is_torn, False  # there is no process yet that could be cut
        first = self._open(host, process, program)
        disk.is_torn = is_torn
        host.presence, host.process = Presence.UP, process
        disk.cut = lambda: self.kill(host)

        async def reopen(learner: Learner) -> SimulatedNode:
            if transport.is_unplugged:
                raise asyncio.CancelledError
            return self._open(host, process, replace(program, learner=learner))

        running = run_following(first, program.follower, reopen, at_once)
        process.task = self._tasks.create_task(
            self._run_process(host, process, running),
            name=f"process of {host.name}",
            context=host.context.variables,
        )
        # a task that is cancelled before it starts never awaits the coroutine
        process.task.add_done_callback(lambda _: running.close())

    def _open(self, host: Host, process: Process, program: Program) -> SimulatedNode:
        """Build a node from a host's disk, as `build.assemble` does from a state directory.

        Raises:
            StateError: the checkpoint is of another model, and cannot be converted.
        """
        disk = host.disk
        disk.incarnation += 1
        transport = process.transport
        learner = with_defaults(program.learner)
        config = (program.config or self._config).model_copy(update={"name": host.name})
        if not learner.has_data:
            config = config.model_copy(update={"privacy": PrivacyConfig()})
        if learner.plan is not None and program.config is None:  # its epochs end with a seal
            config = config.model_copy(update={"seal": self._may_seal})
        if program.learner_executor is None and not self._is_stepwise:
            without_cues(learner)
        device_rng = self.rng("device", host.place, host.starts)
        device = process.device = Device(
            learner,
            host.step_s,
            self._jitter,
            device_rng,
            learner_executor=program.learner_executor,
        )
        clock = self.clock(host)
        files = OpenDisk(disk, learner.layout, lambda: transport.is_unplugged)
        former = disk.set_aside(learner.layout) if program.replaces_model else None
        saved = None
        if program.follower is not None:
            saved = convert_checkpoint(files, learner, program.follower)
        saved = saved or files.resume()
        models = KeptModels(
            files, host.kept_models_bytes, lambda: EPOCH_S + clock(), _KEPT_MODELS_BYTES
        )
        if program.choose_start is not None:
            saved = program.choose_start(saved, models)
        if former is not None:
            saved = after_set_aside(former.provenance, saved, learner, files)
        announcement = PeerAnnouncement(
            (host.address,), disk.node, config.swarm, learner.layout.digest, name=host.name
        )
        node = process.node = Node(
            node_id=disk.node,
            incarnation=disk.incarnation,
            config=config,
            learner=learner,
            transport=transport
            if self.wrap_transport is None
            else self.wrap_transport(host, transport),
            discovery=MemoryDiscovery(self.network, announcement),
            journal=process,
            store=files if program.keeps_models else None,
            clock=clock,
            executor=device,
            rng=self.rng("node", host.place, host.starts),
            first_seq=host.first_seq,
            saved=saved,
            models=models if program.keeps_models and not self._is_lean else None,
            mode=choose_mode,
            signer=self.signer(disk.node) if self._signs else None,
        )
        device.overhead = Overhead(node, self._overhead)
        transport.on_exchange = device.overhead.on_exchange
        host.starts += 1
        self.on_node(host, node)
        services = dict(program.services)
        if not self._is_lean:
            store = node.documents.store
            node.documents.activate(disk.documents)
            services["documents"] = lambda _: keep_documents(store, files.save_documents, at_once)
        return SimulatedNode(node, services)

    def _on_event(self, place: int, event: Event) -> None:
        if type(event) is Fault and event.kind in (BUG, "rule"):
            # recorded inside the except block, so the traceback is still available
            self.loop.failure = sys.exception() or RuntimeError(event.detail)
        else:
            self._recorder.record(place, event)

    def clock(self, host: Host) -> Callable[[], float]:
        """Return the monotonic clock of a host."""
        loop = self.loop
        return lambda: loop.now_s + host.clock_ahead_s

    def kill(self, host: Host, *, silently: bool = False) -> None:
        """Crash a host's process, without a checkpoint or a leave message.

        Args:
            silently: the device is gone too, so connections time out instead of being refused.
        """
        process = host.process
        if process is None:
            return
        process.transport.is_unplugged = process.device.is_off = True
        process.transport.is_asleep = silently
        self._mark_down(host, process)
        self.loop.release(host.context)
        if process.task is not None:
            process.task.cancel()

    async def stop(self, host: Host) -> None:
        """Shut a host's node down gracefully and wait for it to finish."""
        process = host.process
        if process is None or process.task is None or process.is_stopping:
            return
        process.is_stopping = True
        process.pauses = 1
        self.resume(host)
        self.loop.release(host.context)
        self._recorder.on_down(host.place)
        process.task.cancel()
        await asyncio.wait([process.task])
        self._mark_down(host, process)  # in case the task was cancelled before it started

    def pause(self, host: Host) -> None:
        """Freeze a host, keeping its connections open. Pauses nest: each needs a `resume`."""
        if host.process is None:
            return
        host.process.pauses += 1
        if host.presence is Presence.UP:
            host.presence = Presence.PAUSED
            self._recorder.on_down(host.place)
            self.loop.pause(host.context)

    def resume(self, host: Host, process: Process | None = None) -> None:
        """End one pause; the host continues after the last one.

        Args:
            process: resume only if this process is still the current one.
        """
        if host.process is None or process not in (None, host.process):
            return
        host.process.pauses = max(host.process.pauses - 1, 0)
        if host.presence is Presence.PAUSED and host.process.pauses == 0:
            host.process.transport.is_asleep = False
            host.presence = Presence.UP
            self._recorder.on_resume(host.place)
            self.loop.resume(host.context)

    def sleep(self, host: Host) -> None:
        """Suspend a host like a closed laptop: pause it and drop messages to it."""
        if host.presence is Presence.UP and host.process is not None:
            host.process.transport.is_asleep = True
            self.pause(host)

    def wipe(self, host: Host) -> None:
        """Erase the disk and identity of a host that is down."""
        host.disk.wipe()
        host.wiped += 1

    # --- processes ------------------------------------------------------------------------------

    async def _run_process(self, host: Host, process: Process, running: Awaitable[str]) -> None:
        try:
            await running
            if host.process is process:
                self.on_finished(host)
        except asyncio.CancelledError:
            pass
        except (P2pflError, ExceptionGroup, ValueError, ArithmeticError, LookupError) as error:
            if not process.transport.is_unplugged:
                first = first_exception(error)
                self.deaths[host.name] = f"{type(first).__name__}: {first}"
                log.warning("%s died: %s", host.name, self.deaths[host.name])
                log.debug("%s died", host.name, exc_info=error)
        self._mark_down(host, process)

    def _mark_down(self, host: Host, process: Process) -> None:
        if host.process is not process:
            return
        host.bytes_out += process.transport.traffic.bytes_out
        host.messages += process.transport.messages
        host.presence, host.process = Presence.DOWN, None
        self._recorder.on_down(host.place)


def _address(place: int) -> str:
    return f"10.{place >> 16 & 255}.{place >> 8 & 255}.{place & 255}:{_PORT}"


def _identity(seed: int, place: int, wiped: int) -> str:
    return hashlib.blake2b(f"{seed} {place} {wiped}".encode(), digest_size=16).hexdigest()


def rng_for(seed: int, concern: str, *numbers: int) -> np.random.Generator:
    """Derive the generator of one concern from a seed; runs of real processes use it too."""
    digest = hashlib.blake2b(concern.encode(), digest_size=8).digest()
    return np.random.default_rng([seed, int.from_bytes(digest, "big"), *numbers])
