"""What the simulator's stages of tasks and of programs share: hosts, links, time and counters."""

from __future__ import annotations

import asyncio
import logging
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, cast

import numpy as np

from p2pfl.core.exchange.mixing import consensus_distance
from p2pfl.core.topology import Rule
from p2pfl.core.wire.messages import Packet, SharedUpdates
from p2pfl.node import Node
from p2pfl.node.status import describe
from p2pfl.ports import Checkpoint, Evaluation, Transport
from p2pfl.scenario.engine.members import Status
from p2pfl.scenario.engine.node_warnings import NodeWarnings
from p2pfl.scenario.engine.observe import Recorder, Sample, by_name
from p2pfl.scenario.engine.stage import Stage, Undo
from p2pfl.scenario.spec import FaultEvent, NodeLink, Scenario
from p2pfl.scenario.trace import Floats
from p2pfl.sim.faults import Link
from p2pfl.sim.host import Host, Presence
from p2pfl.sim.loop import HOST
from p2pfl.sim.world import World

_STATES = {
    Presence.ABSENT: "waiting",
    Presence.UP: "training",
    Presence.PAUSED: "frozen",
    Presence.DOWN: "away",
}


class _WatchedTransport:
    """Tells which peer has answered a call for updates, since such calls are in no journal."""

    def __init__(self, transport: Transport, on_answer: Callable[[str], None]) -> None:
        self._transport, self._on_answer = transport, on_answer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    async def request(self, *arguments: Any, **options: Any) -> Packet:
        reply = await self._transport.request(*arguments, **options)
        if isinstance(reply.body, SharedUpdates):
            self._on_answer(reply.sender)
        return reply


class HostStage(Stage):
    """A `Stage` of simulated hosts.

    Attributes:
        stops: runs programs and graceful shutdowns; must be set before the first `start`.
    """

    stops: asyncio.TaskGroup

    def __init__(self, scenario: Scenario, world: World, recorder: Recorder) -> None:
        self.ended = {}
        self.warnings = NodeWarnings()
        self._by_context = {host.context: host for host in world.hosts}
        self._last_nodes: dict[int, Node] = {}  # for the statuses of those that are down
        self._scenario, self._world, self._recorder = scenario, world, recorder
        self._silently = scenario.churn.silent
        self._byzantine = frozenset(scenario.byzantine)
        self._final: dict[int, Checkpoint] = {}  # the results of those that have ended
        self._rewire: Callable[[Node], None] = lambda node: None
        world.on_node = self._on_node
        sites = scenario.sites
        for host in world.hosts:
            host.site = sites.get(host.place, "")
            host.up_bytes_per_s = scenario.network.up_bytes_per_s
            host.down_bytes_per_s = scenario.network.down_bytes_per_s

    def is_up(self, index: int) -> bool:
        """Whether a host runs."""
        return self._presence(self._world.hosts[index]) is Presence.UP

    def is_alive(self, index: int) -> bool:
        """Whether a host has a process that is not shutting down."""
        process = self._world.hosts[index].process
        return process is not None and not process.is_stopping

    def start(self, index: int, *, wiped: bool = False) -> bool:
        """Start a host's process, unless it has one."""
        host = self._world.hosts[index]
        if host.process is not None or index in self.ended:
            return False
        if wiped:
            self._world.wipe(host)
        self._world.start(host)
        return True

    def kill(self, index: int) -> None:
        """Crash a host's process."""
        self._keep_node(self._world.hosts[index])
        self._world.kill(self._world.hosts[index], silently=self._silently)

    def stop(self, index: int) -> None:
        """Begin a graceful shutdown."""
        host = self._world.hosts[index]
        self._keep_node(host)
        self.stops.create_task(self._world.stop(host), name=f"stop {host.name}")

    def wipe(self, index: int) -> None:
        """Empty its disk."""
        self._world.wipe(self._world.hosts[index])

    def pause(self, index: int, *, asleep: bool = False) -> Undo:
        """Freeze a host, or put it to sleep."""
        world, host = self._world, self._world.hosts[index]
        process = host.process
        (world.sleep if asleep else world.pause)(host)
        return lambda: world.resume(host, process)

    def stall(self, index: int) -> Undo:
        """See `Stage`."""
        if not self.is_alive(index):
            return lambda: None
        return self._world.loop.stall(self._world.hosts[index].context)

    def damage(self, index: int, event: FaultEvent) -> Undo:
        """Fill a host's disk, tear its next checkpoint, or advance its clock."""
        host = self._world.hosts[index]
        if event.kind == "disk_full":
            host.disk.is_full = True
            return lambda: setattr(host.disk, "is_full", False)
        if event.kind == "torn":
            host.disk.is_torn = True
        else:
            host.clock_ahead_s += event.by_s
        return lambda: None

    def connect(self, index: int, link: NodeLink) -> None:
        """Override the settings of a host's connection."""
        for key, value in link.model_dump(exclude={"who"}, exclude_none=True).items():
            setattr(self._world.hosts[index], key, value)

    def address(self, index: int) -> str:
        """The host's address."""
        return self._world.hosts[index].address

    def change(self, link: Link) -> Undo:
        """Add a link override to the simulated network."""
        links = self._world.network.links
        links.open(link)
        return lambda: links.repair(link)

    def rewire(self, rule: Rule, *, repairs: bool) -> None:
        """See `Stage`."""
        self._rewire = lambda node: node.partners.follow(rule, repairs=repairs)
        for host in self._world.hosts:
            if host.node is not None:
                self._rewire(host.node)

    def _on_node(self, host: Host, node: Node) -> None:
        self._rewire(node)
        if self.may_end:
            on_answer = partial(self._recorder.on_exchange, host.place)
            node.rpc.transport = cast("Transport", _WatchedTransport(node.rpc.transport, on_answer))

    def now(self) -> float:
        """Virtual time."""
        return self._world.loop.time()

    def at(self, seconds: float, do: Callable[[], object]) -> object:
        """Schedule a call in virtual time."""
        return self._world.loop.call_at(seconds, do)

    async def begin(self, first: Sequence[int], announce: Callable[[str], None]) -> None:
        """Return at once: virtual time starts with the nodes."""

    def cycles(self) -> float:
        """Mean training cycles, over all incarnations."""
        return float(self._recorder.cycles.mean())

    def progress(self) -> float:
        """See `Stage`."""
        plans = (node.learner.plan for node in self._honest_up().values())
        shares = (plan.position(0) / plan.batches for plan in plans if plan and plan.position)
        return max(shares, default=0.0)

    def state(self, index: int) -> str:
        """The label of the host's presence."""
        return "ended" if index in self.ended else _STATES[self._presence(self._world.hosts[index])]

    def statuses(self) -> Mapping[int, Status]:
        """See `Stage`."""
        nodes = {h.place: h.node or self._last_nodes.get(h.place) for h in self._world.hosts}
        return {at: describe(one) for at, one in nodes.items() if one and at not in self._byzantine}

    def speaker(self, record: logging.LogRecord) -> str | None:
        """The name of the node that logs, if any; None if it was killed, and only unwinds."""
        if (context := HOST.get()) is None or context not in self._by_context:
            return ""
        return None if self._presence(self._by_context[context]) is Presence.DOWN else context.name

    def end(self) -> None:
        """End what runs in `stops` and would not end by itself."""
        for host in self._world.hosts:
            self._keep_node(host)

    def on_resume(self) -> None:
        """Note that a halted simulation goes on, after other code has run."""

    def finish_work(self) -> None:
        """Wait for what other threads compute, before the process gets its BLAS threads back."""

    def _presence(self, host: Host) -> Presence:
        return host.presence

    def _keep_node(self, host: Host) -> None:
        if self.may_end and host.node is not None:
            self._last_nodes[host.place] = host.node

    def _on_end(self, host: Host) -> None:
        """Note that a node has come to its own end."""
        self.ended[host.place] = self.now()
        self._keep_node(host)
        if host.place not in self._byzantine and host.disk.listing().models:
            self._final[host.place] = host.disk.choose().saved

    # --- samples --------------------------------------------------------------------------------

    @abstractmethod
    def facts(self) -> dict[str, Any]:
        """The fields of `Trace` that need the nodes, with the stage's `notes`; before `end`."""

    def _sample(self, scored: Mapping[int, Evaluation]) -> Sample:
        """Take an exact sample of the honest nodes, which have these scores by index."""
        hosts = self._world.hosts
        nodes = [None if h.place in self._byzantine else h.node for h in hosts]
        scores = [scored.get(host.place) for host in hosts]
        models = [node.state.weights.read() for node in self._honest_up().values()]
        models += [final.weights for final in self._final.values()]
        are_comparable = len(models) > 1 and len({model.size for model in models}) == 1
        pending = (
            sum(one.unresolved for one in node.state.open_exchanges) for node in nodes if node
        )
        return Sample(
            times=self._world.loop.time(),
            presence=np.array([self._presence(h) for h in hosts], np.int8),
            accuracy=np.array([one and one.accuracy for one in scores], np.float64),
            loss=np.array([one and _loss(one) for one in scores], np.float64),
            metrics=by_name([one.metrics if one else {} for one in scores]),
            cycles=self._honest(self._recorder.cycles),
            age=np.array([np.nan if node is None else node.state.age for node in nodes]),
            peers=np.array([np.nan if node is None else _count_peers(node) for node in nodes]),
            sent=self._honest(
                [
                    h.bytes_out + (h.process.transport.traffic.bytes_out if h.process else 0)
                    for h in hosts
                ]
            ),
            messages=self._honest(
                [h.messages + (h.process.transport.messages if h.process else 0) for h in hosts]
            ),
            distance=consensus_distance(np.stack(models)) if are_comparable else np.nan,
            pending=float(max(pending, default=0)),
        )

    def _honest_up(self) -> dict[int, Node]:
        hosts = (host for host in self._world.hosts if host.place not in self._byzantine)
        return {host.place: host.node for host in hosts if host.node and self.is_up(host.place)}

    def _honest(self, values: Sequence[int] | np.ndarray) -> Floats:
        """(n,) values with NaN for byzantine nodes."""
        found = np.array(values, np.float64)
        found[list(self._byzantine)] = np.nan
        return found


def _count_peers(node: Node) -> int:
    """The other members that a node takes for alive, first-hand or by a vouch."""
    alive, indirect = node.members.alive(), node.peers.reachability.indirect
    return len({*alive, *indirect} if indirect else alive) - 1


def _loss(found: Evaluation) -> float:
    """The test loss; infinite for a model that has diverged, since NaN means unknown."""
    return np.inf if found.samples and np.isnan(found.loss) else found.loss
