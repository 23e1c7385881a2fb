"""The stage that runs a scenario in the simulator, on the hosts of a `World`.

Samples are exact snapshots of the models. Byzantine nodes are left out of every figure.

Results depend only on the scenario and its seed. Sampling changes no state, takes no virtual time
and draws no random numbers; the real clock is read only for `wall_s`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import AUTO
from p2pfl.core.exchange.mixing import consensus_distance
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.parts import Part
from p2pfl.core.wire.messages import Flow
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.node import Node
from p2pfl.ports import Evaluation
from p2pfl.scenario.checks import known_mean
from p2pfl.scenario.engine.churn import scenario_step_times
from p2pfl.scenario.engine.observe import Recorder, Sample, by_name
from p2pfl.scenario.engine.run import Run, Show, first_exception
from p2pfl.scenario.engine.stage import Stage, Undo
from p2pfl.scenario.load import common_config, topology_rule
from p2pfl.scenario.replay import EventLog, LoggedEvent
from p2pfl.scenario.sim_engine.learners import Learners
from p2pfl.scenario.spec import FaultEvent, NodeLink, Scenario
from p2pfl.scenario.spec.scenario import SWARM
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.scenario.trace import Floats, Trace
from p2pfl.sim.byzantine import Adversary
from p2pfl.sim.faults import Conditions, Link
from p2pfl.sim.host import Host, Presence
from p2pfl.sim.isolation import outside
from p2pfl.sim.world import World

_STATES = {
    Presence.ABSENT: "waiting",
    Presence.UP: "training",
    Presence.PAUSED: "frozen",
    Presence.DOWN: "away",
}


def simulate(
    scenario: Scenario,
    show: Show | None = None,
    *,
    events: Path | None = None,
    recorded: Iterator[LoggedEvent] | None = None,
) -> Trace:
    """Run a scenario in virtual time.

    Args:
        scenario: the experiment.
        show: progress callback.
        events: file for the event log; None writes none.
        recorded: events of an earlier run of the same scenario, which these must equal.

    Raises:
        ConfigError: the task or a file of the scenario cannot be used.
        Diverged: an event differs from the recorded one.
        Deadlock, Escape: see `p2pfl.sim`.
    """
    began, log = time.monotonic(), EventLog(events, recorded)
    with one_thread(), _without_warnings(), closing(Learners(scenario)) as learners:
        simulation = Simulation(scenario, learners, log, show)
        try:
            _run_outside_loop(lambda: simulation.world.play(simulation.script))
            log.close()
        except BaseExceptionGroup as group:
            raise first_exception(group) from None
        finally:
            log.close_file()
            if log.diverged is not None:
                raise log.diverged from None  # it came through the task groups of a node
    return simulation.trace(time.monotonic() - began)


def _count_peers(node: Node) -> int:
    """The other members that a node takes for alive, first-hand or by a vouch."""
    alive, indirect = node.members.alive(), node.peers.reachability.indirect
    return len({*alive, *indirect} if indirect else alive) - 1


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Silence the warnings of simulated nodes, which are many and already in the event log.

    The log level is restored afterwards, for real nodes in the same process.
    """
    nodes = logging.getLogger("p2pfl.node")
    before = nodes.level
    if logging.getLogger().level == logging.WARNING:
        nodes.setLevel(logging.ERROR)
    try:
        yield
    finally:
        nodes.setLevel(before)


def _run_outside_loop(play: Callable[[], None]) -> None:
    """Call `play`, in a separate thread if an event loop is already running (a notebook)."""
    running = None
    with suppress(RuntimeError):
        running = asyncio.get_running_loop()
    if running is None:
        play()
    else:
        with ThreadPoolExecutor(1, "world") as thread:
            thread.submit(play).result()


class Simulation:
    """A scenario and its simulated world: call `world.play(script)`, then `trace`.

    Args:
        scenario: the experiment.
        learners: of its nodes.
        log: receives every event.
        show: progress callback.
    """

    def __init__(
        self, scenario: Scenario, learners: Learners, log: EventLog, show: Show | None = None
    ) -> None:
        self.scenario, self._log = scenario, log
        self._learners = learners
        self._at_end: dict[str, Any] = {}
        step_s = scenario_step_times(scenario)
        self.recorder = Recorder(scenario.nodes, lambda: self.world.loop.now_ns, log)
        self.world = World(
            seed=scenario.seed,
            names=scenario.names,
            config=_node_config(scenario),
            learner=outside()(learners.create),  # loading a model may take threads
            step_s=step_s,
            jitter=scenario.compute.jitter,
            conditions=conditions(scenario),
            recorder=self.recorder,
            signs=scenario.adversary.definition.equivocates,
            is_lean=scenario.lean,
            has_ordered_ids=topology_rule(scenario).follows_ids,
        )
        self._configure_hosts(learners)
        self._stage = SimulatedStage(scenario, self.world, learners, self.recorder)
        self.run = Run(scenario, self._stage, step_s, show and outside()(show))

    def _configure_hosts(self, learners: Learners) -> None:
        """Set up the adversary, and the hosts' bandwidths and disks."""
        adversary, network = self.scenario.adversary, self.scenario.network
        self.world.network.is_keyed = adversary.keyed
        self._budgets, reads = learners.budgets, adversary.definition.reads
        self._curious = learners.curious(self.world, self.scenario) if reads else None
        if adversary.attack != "none" and not reads:
            Adversary(
                self.world,
                adversary.attack,
                self.scenario.byzantine,
                strength=adversary.strength,
                begins_s=adversary.begins_s,
                ends_s=adversary.ends_s,
                adaptive=adversary.adaptive,
            )
        sites = self.scenario.sites
        for host in self.world.hosts:
            host.site = sites.get(host.place, "")
            host.up_bytes_per_s = network.up_bytes_per_s
            host.down_bytes_per_s = network.down_bytes_per_s
            host.disk.newest = learners.initial_checkpoint(host.place)

    async def script(self) -> None:
        """Run the scenario; this is the world's main coroutine."""
        async with asyncio.TaskGroup() as self._stage.stops:
            await self.run.play()
            self._measure_end()
            self.recorder.end()

    def _measure_end(self) -> None:
        """Take what the trace needs of the nodes, which end with the script."""
        learners, names, models = self._learners, self.scenario.names, self._stage.models()
        self.run.notes += learners.notes(models)
        self._at_end = {
            "models": ByName({names[at]: learners.arrays(at, one) for at, one in models.items()}),
            "latest_accuracy": self._stage.latest_accuracy(),
        }

    def trace(self, wall_s: float) -> Trace:
        """Return the trace of the finished run, which took `wall_s` real seconds."""
        ids = {one.place: self.world.id_of(one) for one in self.world.hosts}
        return self.run.trace(
            self.recorder,
            ids,
            engine="virtual",
            events=self._log.count,
            event_hash=self._log.digest(),
            wall_s=wall_s,
            records_read=self._curious and self._curious.records_read,
            epsilon=max((budget.spent for budget in self._budgets.values()), default=None),
            deaths=dict(self.world.deaths),
            notes=tuple(self.run.notes),
            **self._at_end,
        )


def _node_config(scenario: Scenario) -> NodeConfig:
    node = common_config(scenario)
    changes: dict[str, Any] = {"swarm": SWARM}
    if "rest_s" not in node.train.model_fields_set:
        changes["train"] = node.train.model_copy(update={"rest_s": 0.0})
    if scenario.byzantine and node.gossip.codec == AUTO:  # attacks forge and read whole models
        changes["gossip"] = node.gossip.model_copy(update={"codec": "float32"})
    return node.model_copy(update=changes)


def conditions(scenario: Scenario) -> Conditions:
    """The scenario's default network conditions; nodes and links may override them."""
    network, faults = scenario.network, scenario.faults
    return Conditions(
        latency_s=network.latency_s,
        latency_sigma=network.latency_sigma,
        loss_probability=network.loss_probability,
        duplicate_probability=faults.duplicate_probability,
        reorder_probability=faults.reorder_probability,
        corrupt_probability=faults.corrupt_probability,
        fifo=network.fifo,
        sees=network.sees,
    )


class SimulatedStage(Stage):
    """A `Stage` of simulated hosts.

    Attributes:
        stops: runs graceful shutdowns; must be set before the first `stop`.
    """

    stops: asyncio.TaskGroup

    def __init__(
        self, scenario: Scenario, world: World, learners: Learners, recorder: Recorder
    ) -> None:
        self._world, self._learners, self._recorder = world, learners, recorder
        self._silently = scenario.churn.silent
        self._byzantine = frozenset(scenario.byzantine)

    def is_up(self, index: int) -> bool:
        """Whether a host runs."""
        return self._world.hosts[index].presence is Presence.UP

    def is_alive(self, index: int) -> bool:
        """Whether a host has a process that is not shutting down."""
        process = self._world.hosts[index].process
        return process is not None and not process.is_stopping

    def start(self, index: int, *, wiped: bool = False) -> bool:
        """Start a host's process, unless it has one."""
        host = self._world.hosts[index]
        if host.process is not None:
            return False
        if wiped:
            self._world.wipe(host)
        self._world.start(host)
        return True

    def kill(self, index: int) -> None:
        """Crash a host's process."""
        self._world.kill(self._world.hosts[index], silently=self._silently)

    def stop(self, index: int) -> None:
        """Begin a graceful shutdown."""
        host = self._world.hosts[index]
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

    def now(self) -> float:
        """Virtual time."""
        return self._world.loop.time()

    def at(self, seconds: float, do: Callable[[], None]) -> object:
        """Schedule a call in virtual time."""
        return self._world.loop.call_at(seconds, do)

    async def begin(self, first: Sequence[int], announce: Callable[[str], None]) -> None:
        """Return at once: virtual time starts with the nodes."""

    def cycles(self) -> float:
        """Mean training cycles, over all incarnations."""
        return float(self._recorder.cycles.mean())

    def state(self, index: int) -> str:
        """The label of the host's presence."""
        return _STATES[self._world.hosts[index].presence]

    # --- samples --------------------------------------------------------------------------------

    def sample(self) -> Sample:
        """Take an exact sample of the honest nodes."""
        hosts = self._world.hosts
        nodes = [None if h.place in self._byzantine else h.node for h in hosts]
        up = self._honest_up()
        models = _stacked([node.state.x for node in up.values()])
        handed_out = _stacked([node.result(sealed=False).weights for node in up.values()])
        scored = dict(zip(up, self._learners.evaluate_all(handed_out, list(up)), strict=False))
        scores = [scored.get(host.place) for host in hosts]
        optimum = self._learners.optimum
        known = optimum is not None and len(up) > 0
        off = models.mean(axis=0, dtype=np.float64) - optimum if known else np.nan
        pending = (
            sum(one.unresolved for one in node.state.open_exchanges) for node in nodes if node
        )
        return Sample(
            times=self._world.loop.time(),
            presence=np.array([h.presence for h in hosts], np.int8),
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
            distance=consensus_distance(models) if len(up) > 1 else np.nan,
            pending=float(max(pending, default=0)),
            drift=self._drift(),
            optimum=float(np.linalg.norm(off)) if known else np.nan,
            backdoor=self._learners.backdoor_success(handed_out),
            suspended=self._suspended() if self._byzantine else None,
        )

    def latest_accuracy(self) -> float | None:
        """Mean accuracy of the own models of the honest nodes that are up."""
        up = self._honest_up()
        found = self._learners.evaluate_all(_stacked([n.state.x for n in up.values()]), list(up))
        return known_mean(np.array([one.accuracy for one in found], np.float64))

    def models(self) -> dict[int, Vector]:
        """The model that each honest node would hand out now, if it has one."""
        found = {}
        for host in self._world.hosts:
            if host.node is not None:
                found[host.place] = host.node.result(sealed=False).weights
            elif (listing := host.disk.listing()).models:
                name = listing.choose(sealed=False).name
                found[host.place] = host.disk.choose(name).saved.weights
            elif initial := host.disk.newest:
                found[host.place] = initial.weights
        return {at: model for at, model in found.items() if at not in self._byzantine}

    def _honest_up(self) -> dict[int, Node]:
        hosts = (host for host in self._world.hosts if host.place not in self._byzantine)
        return {host.place: host.node for host in hosts if host.node and self.is_up(host.place)}

    def _honest(self, values: Sequence[int] | np.ndarray) -> Floats:
        """(n,) values with NaN for byzantine nodes."""
        found = np.array(values, np.float64)
        found[list(self._byzantine)] = np.nan
        return found

    def _suspended(self) -> float:
        """The mean share of byzantine nodes that an honest node has suspended or banned."""
        now, hosts = self._world.loop.time(), self._world.hosts
        bad = [hosts[index].disk.node for index in self._byzantine]
        shares = []
        for host in hosts:
            if host.place not in self._byzantine and host.node is not None:
                trust = host.node.trust
                held = trust.reputation
                away = [node in trust.denied or held.is_suspended(node or "", now) for node in bad]
                shares.append(np.mean(away))
        return float(np.mean(shares)) if shares else np.nan

    def _drift(self) -> float:
        """‖Σx - Σx⁰‖/n; a flow that was added at one end and is yet to be subtracted counts."""
        initial = self._learners.initial
        if initial is None:
            return np.nan
        hosts = self._world.hosts
        total = -initial.sum(axis=0, dtype=np.float64)
        by_id = {h.disk.node: h.node for h in hosts if h.node is not None}
        for host in hosts:
            total += _weights(host, initial[host.place])
            for flow in _flows_in_flight(host, by_id):
                total -= flow
        return float(np.linalg.norm(total)) / len(hosts)


def _stacked(models: Sequence[Vector]) -> Vector:
    return np.stack(models) if models else np.empty((0, 1), np.float32)


def _loss(found: Evaluation) -> float:
    """The test loss; infinite for a model that has diverged, since NaN means unknown."""
    return np.inf if found.samples and np.isnan(found.loss) else found.loss


def _weights(host: Host, initial: Vector) -> Vector:
    """A host's weights: of its running node, else of its checkpoint, else the initial ones."""
    if host.node is not None:
        return host.node.state.x
    saved = host.disk.newest or host.disk.previous
    return initial if saved is None else saved.weights


def _flows_in_flight(host: Host, by_id: dict[str, Node]) -> Iterator[Floats]:
    """Yield flows that a responder has added and this initiator has yet to subtract."""
    node = host.node
    if node is None:
        return
    for pending in node.state.open_exchanges:
        responder = by_id.get(pending.peer)
        if responder is None or pending.lineage != node.state.lineage:
            continue
        cached = responder.state.reply_cache.find(host.disk.node, pending.seq)
        if cached is not None and isinstance(cached.reply, Flow):
            payload, whole = cached.reply.payload, np.zeros_like(node.state.x)
            rest = slice(pending.settled, payload.size)
            Part(whole, payload.part)[rest] = payload.values(rest)
            yield whole.astype(np.float64)
