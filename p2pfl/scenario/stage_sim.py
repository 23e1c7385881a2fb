"""The stage of a simulated scenario: hosts of a `World`, in virtual time.

Samples are exact figures of the models as they are at one moment. Hostile nodes are left out of
every figure: what they reach is their own affair.

Rule of the file: everything depends on the scenario and its seed. Looking changes nothing, takes no
virtual time and asks no chance; clocks of the real world only tell how long the run took us.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np

from p2pfl.core.messages import Flow
from p2pfl.core.mixing import consensus_distance
from p2pfl.core.parameters import Vector
from p2pfl.learning.threads import one_thread
from p2pfl.node import Node
from p2pfl.scenario.churn import step_times
from p2pfl.scenario.learners import Learners
from p2pfl.scenario.load import topology_rule
from p2pfl.scenario.observe import Recorder, Sample, build_trace, topology_links
from p2pfl.scenario.play import Run, Show, first_exception
from p2pfl.scenario.replay import EventLog, LoggedEvent
from p2pfl.scenario.spec import FaultEvent, NodeLink, Scenario
from p2pfl.scenario.stage import Stage, Undo
from p2pfl.scenario.trace import Floats, Progress, Trace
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
        scenario: what runs.
        show: told now and then how it stands.
        events: file in which every event is kept; none if None.
        recorded: events of an earlier run of the same scenario, which these must equal.

    Raises:
        ConfigError: the task or a file of the scenario cannot be used.
        Diverged: an event was not the recorded one.
        Deadlock, Escape: see `p2pfl.sim`.
    """
    began, log = time.monotonic(), EventLog(events, recorded)
    with one_thread(), _without_warnings(), closing(Learners(scenario)) as learners:
        simulation = Simulation(scenario, learners, log, show)
        try:
            _apart(lambda: simulation.world.play(simulation.script))
            log.close()
        except BaseExceptionGroup as group:
            raise first_exception(group) from None
        finally:
            log.close_file()
            if log.diverged is not None:
                raise log.diverged from None  # it came through the task groups of a node
    return simulation.trace(time.monotonic() - began)


@contextmanager
def _without_warnings() -> Iterator[None]:
    """What a simulated node would warn its owner of stands in the event log, a thousand times.

    Real nodes in this process, before and afterwards, warn as ever.
    """
    nodes = logging.getLogger("p2pfl.node")
    before = nodes.level
    if logging.getLogger().level == logging.WARNING:
        nodes.setLevel(logging.ERROR)
    try:
        yield
    finally:
        nodes.setLevel(before)


def _apart(play: Callable[[], None]) -> None:
    """Run a world, in a thread of its own where an event loop runs already (a notebook)."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        play()
        return
    with ThreadPoolExecutor(1, "world") as thread:
        thread.submit(play).result()


class Simulation:
    """A scenario, and the world in which it is played: `world.play(script)`, then `trace`.

    Args:
        scenario: what runs.
        learners: of its nodes.
        log: takes every event.
        show: told now and then how it stands.
    """

    def __init__(
        self, scenario: Scenario, learners: Learners, log: EventLog, show: Show | None = None
    ) -> None:
        self.scenario, self._log = scenario, log
        self._rule = topology_rule(scenario)
        rng = np.random.default_rng([scenario.seed, 0x57E9])
        step_s = step_times(scenario.compute, scenario.names, rng)
        self.recorder = Recorder(scenario.nodes, lambda: self.world.loop.now_ns, log)
        self.world = World(
            seed=scenario.seed,
            names=scenario.names,
            config=scenario.node.model_copy(
                update={"swarm": scenario.name, "topology": self._rule.text}
            ),
            learner=learners.create,
            step_s=step_s,
            jitter=scenario.compute.jitter,
            conditions=conditions(scenario),
            recorder=self.recorder,
            signs=scenario.adversary.attack == "equivocation",
        )
        self._inhabit(learners)
        self._stage = SimulatedStage(scenario, self.world, learners, self.recorder)
        self.run = Run(scenario, self._stage, step_s, show and _shown(show))

    def _inhabit(self, learners: Learners) -> None:
        """Give the hosts their connections and disks, and make the hostile ones hostile."""
        adversary, network = self.scenario.adversary, self.scenario.network
        self.world.network.is_keyed = adversary.keyed
        if adversary.attack != "none":
            Adversary(
                self.world,
                adversary.attack,
                self.scenario.byzantine,
                strength=adversary.strength,
                begins_s=adversary.begins_s,
                ends_s=adversary.ends_s,
                adaptive=adversary.adaptive,
            )
        for machine in self.world.hosts:
            machine.up_bytes_per_s = network.up_bytes_per_s
            machine.down_bytes_per_s = network.down_bytes_per_s
            machine.disk.newest = learners.initial_checkpoint(machine.place)

    async def script(self) -> None:
        """The whole run."""
        async with asyncio.TaskGroup() as self._stage.stops:
            await self.run.play()
            self.recorder.end()

    def trace(self, wall_s: float) -> Trace:
        """All that was measured; it took us `wall_s` seconds."""
        ids = {one.place: one.disk.node or one.name for one in self.world.hosts}
        return build_trace(
            self.scenario,
            "virtual",
            self.run.samples,
            self.recorder,
            links=topology_links(self._rule, ids, self.scenario.names, self.world.rng("links")),
            marks=tuple(self.run.director.marks),
            done=dict(self.run.director.done),
            events=self._log.count,
            event_hash=self._log.digest(),
            wall_s=wall_s,
            deaths=dict(self.world.deaths),
            notes=tuple(self.run.notes),
        )


def _shown(show: Show) -> Show:
    def outside_of_it(progress: Progress) -> None:
        with outside():
            show(progress)

    return outside_of_it


def conditions(scenario: Scenario) -> Conditions:
    """What a scenario's network is like for all messages; some nodes or ways may differ."""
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
    """See `stage.Stage`.

    Attributes:
        stops: in which nodes that are asked to stop are waited for; to be set before any is.
    """

    stops: asyncio.TaskGroup

    def __init__(
        self, scenario: Scenario, world: World, learners: Learners, recorder: Recorder
    ) -> None:
        self._world, self._learners, self._recorder = world, learners, recorder
        self._silently = scenario.churn.silent
        self._byzantine = frozenset(scenario.byzantine)

    def is_up(self, place: int) -> bool:
        """Whether a host runs."""
        return self._world.hosts[place].presence is Presence.UP

    def is_alive(self, place: int) -> bool:
        """Whether it runs or is frozen, and does not end."""
        life = self._world.hosts[place].process
        return life is not None and not life.is_stopping

    def start(self, place: int, *, wiped: bool = False) -> bool:
        """Start a host's process, unless it has one."""
        machine = self._world.hosts[place]
        if machine.process is not None:
            return False
        if wiped:
            self._world.wipe(machine)
        self._world.start(machine)
        return True

    def kill(self, place: int) -> None:
        """End it at once."""
        self._world.kill(self._world.hosts[place], silently=self._silently)

    def stop(self, place: int) -> None:
        """Ask it to end."""
        machine = self._world.hosts[place]
        self.stops.create_task(self._world.stop(machine), name=f"stop {machine.name}")

    def wipe(self, place: int) -> None:
        """Empty its disk."""
        self._world.wipe(self._world.hosts[place])

    def pause(self, place: int, *, asleep: bool = False) -> Undo:
        """Freeze it, or close its lid."""
        world, machine = self._world, self._world.hosts[place]
        life = machine.process
        (world.sleep if asleep else world.pause)(machine)
        return lambda: world.resume(machine, life)

    def damage(self, place: int, event: FaultEvent) -> Undo:
        """Fill its disk, cut its power or let its clock leap."""
        machine = self._world.hosts[place]
        if event.kind == "disk_full":
            machine.disk.is_full = True
            return lambda: setattr(machine.disk, "is_full", False)
        if event.kind == "torn":
            machine.disk.is_torn = True
        else:
            machine.clock_ahead_s += event.by_s
        return lambda: None

    def connect(self, place: int, link: NodeLink) -> None:
        """Give it a connection of its own."""
        for key, value in link.model_dump(exclude={"who"}, exclude_none=True).items():
            setattr(self._world.hosts[place], key, value)

    def address(self, place: int) -> str:
        """Of a host."""
        return self._world.hosts[place].address

    def change(self, way: Link) -> Undo:
        """Open a way in the simulated network."""
        ways = self._world.network.links
        ways.open(way)
        return lambda: ways.repair(way)

    def now(self) -> float:
        """Virtual time."""
        return self._world.loop.time()

    def at(self, seconds: float, do: Callable[[], None]) -> object:
        """Plan a call in virtual time."""
        return self._world.loop.call_at(seconds, do)

    async def begin(self, first: Sequence[int], say: Callable[[str], None]) -> None:
        """Time begins when the nodes start."""

    def cycles(self) -> float:
        """Of all lives."""
        return float(self._recorder.cycles.mean())

    def state(self, place: int) -> str:
        """By its presence."""
        return _STATES[self._world.hosts[place].presence]

    # --- samples --------------------------------------------------------------------------------

    def look(self) -> Sample:
        """Exact figures of this moment."""
        machines = self._world.hosts
        nodes = [None if m.place in self._byzantine else m.node for m in machines]
        up = {at: node for at, node in enumerate(nodes) if node is not None and self.is_up(at)}
        models = np.empty((0, 1), np.float32)
        if up:
            models = np.stack([node.state.x for node in up.values()])
        accuracy = np.full(len(machines), np.nan)
        accuracy[list(up)] = self._learners.accuracy(models)
        optimum = self._learners.optimum
        known = optimum is not None and len(up) > 0
        off = models.mean(axis=0, dtype=np.float64) - optimum if known else np.nan
        pending = (
            sum(one.unresolved for one in node.state.open_exchanges) for node in nodes if node
        )
        return Sample(
            times=self._world.loop.time(),
            presence=np.array([m.presence for m in machines], np.int8),
            accuracy=accuracy,
            cycles=self._honest(self._recorder.cycles),
            age=np.array([np.nan if node is None else node.state.age for node in nodes]),
            peers=np.array(
                [np.nan if node is None else len(node.members.alive()) - 1 for node in nodes]
            ),
            sent=self._honest(
                [
                    m.bytes_out + (m.process.transport.traffic.bytes_out if m.process else 0)
                    for m in machines
                ]
            ),
            messages=self._honest(
                [m.messages + (m.process.transport.messages if m.process else 0) for m in machines]
            ),
            distance=consensus_distance(models) if len(up) > 1 else np.nan,
            pending=float(max(pending, default=0)),
            drift=self._drift(),
            optimum=float(np.linalg.norm(off)) if known else np.nan,
            backdoor=self._learners.backdoor_success(models) if up else None,
            suspended=self._suspended() if self._byzantine else None,
        )

    def _honest(self, values: Sequence[int] | np.ndarray) -> Floats:
        """(n,) values, unknown for hostile nodes."""
        found = np.array(values, np.float64)
        found[list(self._byzantine)] = np.nan
        return found

    def _suspended(self) -> float:
        """The share of hostile nodes that honest ones keep away from, mean over those."""
        now, machines = self._world.loop.time(), self._world.hosts
        bad = [machines[place].disk.node for place in self._byzantine]
        shares = []
        for machine in machines:
            if machine.place not in self._byzantine and machine.node is not None:
                trust = machine.node.trust
                held = trust.reputation
                away = [node in trust.denied or held.is_suspended(node or "", now) for node in bad]
                shares.append(np.mean(away))
        return float(np.mean(shares)) if shares else np.nan

    def _drift(self) -> float:
        """‖Σx - Σx⁰‖/n; a flow that was added at one end and is yet to be subtracted counts."""
        initial = self._learners.initial
        if initial is None:
            return np.nan
        machines = self._world.hosts
        total = -initial.sum(axis=0, dtype=np.float64)
        by_id = {m.disk.node: m.node for m in machines if m.node is not None}
        for machine in machines:
            total += _weights(machine, initial[machine.place])
            for flow in _under_way(machine, by_id):
                total -= flow
        return float(np.linalg.norm(total)) / len(machines)


def _weights(machine: Host, initial: Vector) -> Vector:
    """Of its node, on its disk, or what it will begin with."""
    if machine.node is not None:
        return machine.node.state.x
    saved = machine.disk.newest or machine.disk.previous
    return initial if saved is None else saved.weights


def _under_way(machine: Host, by_id: dict[str, Node]) -> Iterator[Floats]:
    """Flows that the answerer has added and this asker is yet to subtract."""
    node = machine.node
    if node is None:
        return
    for pending in node.state.open_exchanges:
        answerer = by_id.get(pending.peer)
        if answerer is None or pending.lineage != node.state.lineage:
            continue
        kept = answerer.state.reply_cache.find(machine.disk.node, pending.seq)
        if kept is not None and isinstance(kept.reply, Flow):
            values = kept.reply.payload.values().astype(np.float64)
            values[: pending.settled] = 0
            yield values
