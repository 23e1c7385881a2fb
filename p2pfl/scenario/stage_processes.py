"""The stage of a scenario with real nodes: processes on this device.

    begin    all first nodes train and believe all others alive; time begins here
    play     what is planned is done when it is due; the swarm is sampled now and then
    end      all processes stop; journals are read when nobody writes any more

Nodes serve on loopback and find each other by mDNS there. Where the scenario wants a network that
loopback is not, their transports make it (`faulty_transport`); it is a quiet one until time begins.

Rule of the file: what a trace says was measured: by nodes of themselves, by us from outside, or
from journals. Where that cannot be what the scenario means, a note says so; what cannot be done to
real processes at all is refused before anything starts.
"""

from __future__ import annotations

import asyncio
import heapq
import secrets
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp
import numpy as np
import tomli_w

from p2pfl.config import StopConfig
from p2pfl.core import wire
from p2pfl.core.messages import Model, Packet, Pull
from p2pfl.core.mixing import consensus_distance
from p2pfl.core.parameters import Vector
from p2pfl.errors import ConfigError, NetworkError, WireError
from p2pfl.scenario.churn import step_times
from p2pfl.scenario.faulty_transport import HOST, FaultyNetwork, free_ports
from p2pfl.scenario.guard import Guard
from p2pfl.scenario.load import topology_rule
from p2pfl.scenario.observe import Sample, build_trace, from_journals, topology_links
from p2pfl.scenario.play import Run, Show, first_exception, rng_for
from p2pfl.scenario.process_config import (
    LOOPBACK_S,
    STATUS_S,
    check_supported,
    needs_network,
    node_config,
)
from p2pfl.scenario.processes import TICK_S, Condition, NodeProcess
from p2pfl.scenario.spec import FaultEvent, NodeLink, Scenario
from p2pfl.scenario.stage import Stage, Undo
from p2pfl.scenario.stage_sim import conditions
from p2pfl.scenario.trace import Floats, Presence, Trace
from p2pfl.sim.faults import Link

PATIENCE_S, STARTING_S = 90.0, 600.0
"""The nodes are given up when none found another for so long; and when one has not yet answered."""
PULL_VALUES_MAX = 1 << 20
"""Above so many weights pulling every model every second would itself be a load."""
SAMPLE_S, PULL_S = 0.25, 1.0
"""Pauses between samples at least, and between pulls of all models."""
FRESH_S = 2.0
"""What a node said longer ago says nothing of now."""
SLOW = 1.25
"""Local steps that took so many times what the scenario says are worth a note."""
BEHIND = 0.05
"""A node has caught up when its accuracy is at most so far below the others'."""

PROGRAM = (sys.executable, "-P", "-m", "p2pfl", "-v")
"""Runs p2pfl; a command follows."""

_FAILURES = (aiohttp.ClientError, OSError, TimeoutError, KeyError, ValueError, WireError)


async def run_processes(scenario: Scenario, folder: Path, show: Show | None = None) -> Trace:
    """Run a scenario with real nodes; whatever happens, no process is left.

    Args:
        scenario: what runs.
        folder: state directories, logs and configuration files of the nodes go there.
        show: told now and then how it stands.

    Raises:
        ConfigError: real processes cannot do what the scenario says, or a node did not start; its
            own words are passed on.
        NetworkError: the nodes did not find each other.
    """
    check_supported(scenario)
    began, guard = time.monotonic(), Guard()
    # the same chance as the simulator's, so that the same nodes are slow
    chance = np.random.default_rng([scenario.seed, 0x57E9])
    step_s = step_times(scenario.compute, scenario.names, chance)
    try:
        timeout = aiohttp.ClientTimeout(total=10)
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            asyncio.TaskGroup() as tasks,
        ):
            stage = ProcessStage(scenario, folder, step_s, guard, tasks, session)
            run = Run(scenario, stage, step_s, show)
            try:
                await run.play()
            finally:
                await stage.end()
    except BaseExceptionGroup as group:
        raise first_exception(group) from None
    finally:
        guard.close()
    events = from_journals(*stage.lived())
    return build_trace(
        scenario,
        "processes",
        run.samples,
        events,
        links=stage.links(),
        marks=tuple(run.director.marks),
        done=dict(run.director.done),
        events=None,
        event_hash=None,
        wall_s=time.monotonic() - began,
        deaths=stage.deaths,
        notes=(*stage.notes, *run.notes, *stage.remarks(events.training_s, events.steps)),
    )


def _others(status: Mapping[str, Any]) -> int:
    """How many others a node believes alive."""
    me = status["node"]
    return sum(one["status"] == "alive" for one in status["members"] if one["node"] != me)


class ProcessStage(Stage):
    """See `stage.Stage`.

    Args:
        scenario: what runs.
        folder: of the run.
        step_s: (n,) seconds of a local step of each node.
        guard: starts processes.
        tasks: in which starts, stops and our watching take their time.
        session: asks nodes.
        program: runs p2pfl.

    Attributes:
        nodes: by place.
        deaths: names of those who ended by themselves, and their last words.
        notes: what was otherwise than the scenario says.
    """

    glance_s = SAMPLE_S

    def __init__(
        self,
        scenario: Scenario,
        folder: Path,
        step_s: Floats,
        guard: Guard,
        tasks: asyncio.TaskGroup,
        session: aiohttp.ClientSession,
        program: Sequence[str] = PROGRAM,
    ) -> None:
        self.deaths: dict[str, str] = {}
        self.notes: list[str] = []
        self.sample_s = SAMPLE_S if scenario.duration.cycles is None else STATUS_S
        self._scenario, self._tasks, self._session = scenario, tasks, session
        self._rule, self._step_s = topology_rule(scenario), step_s
        self._name = f"{scenario.name}-{secrets.token_hex(4)}"
        folder.mkdir(parents=True, exist_ok=True)
        ports = dict(zip(scenario.names, free_ports(scenario.nodes), strict=True))
        self._ports, self._pulled = ports, Counter[tuple[str, int]]()
        self._network: FaultyNetwork | None = None
        if needs_network(scenario):
            self._network = FaultyNetwork(folder / "network.npy", list(ports.values()))
            for key in ("up_bytes_per_s", "down_bytes_per_s"):
                self._network.lines[key] = getattr(scenario.network, key) or np.nan
        self.nodes = [
            self._planned(place, port, folder, guard, program)
            for place, port in enumerate(ports.values())
        ]
        self._zero, self._wall_zero, self._end = time.monotonic(), time.time(), 0.0
        self._has_begun = asyncio.Event()
        self._due: set[int] = set()
        self._back: dict[int, tuple[float, str]] = {}
        self._frozen = [0] * scenario.nodes
        self._asleep: dict[int, list[Undo]] = {}
        self._late: list[str] = []
        self._distance = -FRESH_S, float("nan")
        self._say: Callable[[str], None] = lambda text: None
        self._due_calls: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        loops = [*map(self._watch, self.nodes), self._measure(), self._keep_time()]
        self._loops = [tasks.create_task(loop) for loop in loops]

    def _planned(
        self, place: int, port: int, folder: Path, guard: Guard, program: Sequence[str]
    ) -> NodeProcess:
        name = self._scenario.names[place]
        values = node_config(self._scenario, place, float(self._step_s[place]))
        values |= {"swarm": self._name, "port": port, "state_dir": str(folder / name)}
        file = folder / f"{name}.toml"
        file.write_text(tomli_w.dumps(values), encoding="utf-8")
        command = [*program, "node", self._scenario.task.name]
        command += ["--name", name, "--config", str(file), "--quiet"]
        if self._network is not None:
            command += ["--network", str(self._network.path)]
        return NodeProcess(name, command, folder, guard)

    # --- what is done to nodes ------------------------------------------------------------------

    def is_up(self, place: int) -> bool:
        """Whether its process runs."""
        return self.nodes[place].condition is Condition.RUNNING

    def is_alive(self, place: int) -> bool:
        """Whether it has a process that was not asked to end."""
        return self.nodes[place].is_alive

    def start(self, place: int, *, wiped: bool = False) -> bool:
        """Start a process for a node that has none, as soon as its earlier one has ended."""
        if self.is_alive(place) or place in self._due:
            return False
        if self.nodes[place].starts:
            self._due.add(place)
            self._tasks.create_task(self._restart(place, wiped))
        else:
            self._start(place)
        return True

    async def _restart(self, place: int, wiped: bool) -> None:
        await self._gone(place)
        if wiped:
            self.nodes[place].wipe()
        self._start(place)
        self._due.discard(place)

    def _start(self, place: int) -> None:
        node, now = self.nodes[place], time.monotonic()
        self._wake(place)
        self._frozen[place] = 0
        has_model = node.state_dir.exists()
        how = (
            "is back from its checkpoint"
            if has_model
            else "began with an empty model and has caught up"
        )
        node.start(now)
        if self._has_begun.is_set():
            self._back[place] = now, how

    def kill(self, place: int) -> None:
        """SIGKILL."""
        if self.is_alive(place):
            self.nodes[place].signal(signal.SIGKILL, Condition.KILLED, time.monotonic())

    def stop(self, place: int) -> None:
        """SIGTERM, frozen or not, and SIGKILL if that does not help in time."""
        if self.is_alive(place):
            self.nodes[place].signal(signal.SIGCONT, Condition.STOPPED, time.monotonic())
            self.nodes[place].signal(signal.SIGTERM, Condition.STOPPED, time.monotonic())
            self._tasks.create_task(self._gone(place))

    async def _gone(self, place: int) -> None:
        node = self.nodes[place]
        if not await node.ended() and node.name not in self._late:
            self._late.append(node.name)

    def wipe(self, place: int) -> None:
        """Move aside what is on its disk."""
        if not self.is_alive(place):
            self.nodes[place].wipe()

    def pause(self, place: int, *, asleep: bool = False) -> Undo:
        """SIGSTOP; gives what ends this pause."""
        node, life = self.nodes[place], self.nodes[place].starts
        self._frozen[place] += 1
        if node.condition is Condition.RUNNING:
            node.signal(signal.SIGSTOP, Condition.FROZEN, time.monotonic())
        if asleep:
            others = [other for other in range(len(self.nodes)) if other != place]
            ways = [self.cut([place], others), self.cut(others, [place])]
            self._asleep.setdefault(place, []).extend(ways)

        def over() -> None:
            if node.starts != life:
                return
            self._frozen[place] -= 1
            if not self._frozen[place] and node.condition is Condition.FROZEN:
                self._wake(place)
                node.signal(signal.SIGCONT, Condition.RUNNING, time.monotonic())
                node.up_since = time.monotonic()
                self._back[place] = node.up_since, "goes on where it was"

        return over

    def _wake(self, place: int) -> None:
        """Messages get to it again, and from it."""
        for undo in self._asleep.pop(place, ()):
            undo()

    def damage(self, place: int, event: FaultEvent) -> Undo:
        """Nothing of this device is damaged: `check_supported` has said so before the run."""
        raise ConfigError(f"{event.kind}: real processes run on a device that is whole")

    # --- what is done between them --------------------------------------------------------------

    def connect(self, place: int, link: NodeLink) -> None:
        """Give a node a connection of its own."""
        assert self._network is not None
        for key, value in link.model_dump(exclude={"who"}, exclude_none=True).items():
            self._network.lines[key][place] = value

    def address(self, place: int) -> str:
        """Where a node serves."""
        return f"{HOST}:{self._ports[self.nodes[place].name]}"

    def change(self, way: Link) -> Undo:
        """Tell the nodes' transports."""
        network = self._network
        if network is None:
            return lambda: None
        network.links.open(way)
        self._tell()

        def undo() -> None:
            network.links.repair(way)
            self._tell()

        return undo

    def _tell(self) -> None:
        if self._network is not None and self._has_begun.is_set():
            self._network.tell()

    # --- time -----------------------------------------------------------------------------------

    def now(self) -> float:
        """Real time."""
        return time.monotonic() - self._zero

    def at(self, seconds: float, do: Callable[[], None]) -> object:
        """Plan a call; what is due at the same time is done in this order."""
        heapq.heappush(self._due_calls, (seconds, next(self._numbers), do))
        return None

    async def _keep_time(self) -> None:
        """Make the calls that are due; what fails in one ends the run."""
        await self._has_begun.wait()
        while True:
            while self._due_calls and self._due_calls[0][0] <= self.now():
                heapq.heappop(self._due_calls)[2]()
            await asyncio.sleep(TICK_S)

    async def begin(self, first: Sequence[int], say: Callable[[str], None]) -> None:
        """Wait until each of the first nodes has trained and found all others.

        Raises:
            ConfigError: a node ended by itself; its own words are passed on.
            NetworkError: none made progress for too long.
        """
        nodes, best, progressed_at = [self.nodes[place] for place in first], -1, time.monotonic()
        say(f"{len(nodes)} nodes start and look for each other")
        while True:
            for node in nodes:
                if node.has_died(time.monotonic()):
                    raise ConfigError(node.last_words())
            answering = [node for node in nodes if node.heard]
            others = [_others(node.heard) for node in answering]
            ready = sum(
                found == len(nodes) - 1 and node.heard["cycles"] > 0
                for node, found in zip(answering, others, strict=True)
            )
            if ready == len(nodes):
                break
            if (progress := len(answering) + ready + sum(others)) > best:
                best, progressed_at = progress, time.monotonic()
            patience_s = PATIENCE_S if len(answering) == len(nodes) else STARTING_S
            if time.monotonic() - progressed_at > patience_s:
                raise NetworkError(
                    f"{ready} of {len(nodes)} nodes found all others, and none made progress for "
                    f"{patience_s:g} s; see their logs in {nodes[0].log.parent}"
                )
            await asyncio.sleep(SAMPLE_S)
            say("")
        self.notes.append(
            f"time begins when all nodes know each other, {self.now():.1f} s and "
            f"{self.cycles():.0f} cycles after the first was started"
        )
        self._zero, self._wall_zero = time.monotonic(), time.time()
        for node in nodes:
            node.cycles, node.sent, node.up_since = 0, 0, self._zero
        self._say = say
        self._has_begun.set()
        if self._network is not None:
            self._network.conditions = conditions(self._scenario)
            if self._scenario.network.latency_s <= LOOPBACK_S:
                self._network.conditions.latency_s = 0.0
            self._tell()
        say(f"all {len(nodes)} nodes train and know each other")

    async def end(self) -> None:
        """Stop everything, in order; the run is over."""
        self._end = self.now()
        for loop in self._loops:
            loop.cancel()
        for place, node in enumerate(self.nodes):
            node.is_away(time.monotonic())
            self.stop(place)
        await asyncio.gather(*(self._gone(place) for place in range(len(self.nodes))))
        if self._late:
            self.notes.append(
                f"killed, because they did not end when asked to: {', '.join(self._late)}"
            )

    # --- how they stand -------------------------------------------------------------------------

    async def _watch(self, node: NodeProcess) -> None:
        """Hear of one node; each has its own loop, so that a frozen one delays nobody."""
        while True:
            if node.condition is Condition.RUNNING:
                with suppress(*_FAILURES):
                    async with self._session.get(self._url(node, "status")) as response:
                        told = await response.json()
                    # an address may be another program's by now
                    if (told["name"], told["swarm"]) == (node.name, self._name):
                        told["bytes_out"] -= self._pulled[told["node"], told["incarnation"]]
                        node.hear(time.monotonic(), told)
            await asyncio.sleep(STATUS_S)

    async def _measure(self) -> None:
        """Pull the models of all who answer, where they are small, for their distance."""
        while True:
            nodes, at = [node for node in self.nodes if self._heard(node)], time.monotonic()
            if nodes and nodes[0].heard["parameters"] <= PULL_VALUES_MAX:
                pulled = await asyncio.gather(*map(self._pull, nodes))
                models = [model for model in pulled if model is not None]
                if len(models) > 1 and len({model.size for model in models}) == 1:
                    stacked = np.stack(models)
                    self._distance = at, await asyncio.to_thread(consensus_distance, stacked)
            await asyncio.sleep(PULL_S)

    async def _pull(self, node: NodeProcess) -> Vector | None:
        """A node's weights, or None if it has none yet or does not answer in time."""
        about, us = node.heard, "0" * 32
        question = Packet(self._name, about["layout"], us, about["address"], 1, Pull())
        with suppress(*_FAILURES):
            async with (
                asyncio.timeout(PULL_S),
                self._session.post(self._url(node, "pull"), data=wire.encode(question)) as response,
            ):
                answer = await response.read()
            self._pulled[about["node"], about["incarnation"]] += len(answer)
            body = wire.decode(answer).body
            if isinstance(body, Model) and body.payload is not None:
                return body.payload.values()
        return None

    def _url(self, node: NodeProcess, what: str) -> str:
        return f"http://{HOST}:{self._ports[node.name]}/v1/{what}"

    def _heard(self, node: NodeProcess) -> Mapping[str, Any]:
        """What a node said last in its present life, if it runs and that was not long ago."""
        is_fresh = node.heard_at > max(node.began, time.monotonic() - FRESH_S)
        return node.heard if is_fresh and node.condition is Condition.RUNNING else {}

    def look(self) -> Sample:
        """As the nodes said last; also notices who has ended, and who is back."""
        self._notice()
        heard = [self._heard(node) for node in self.nodes]
        was_there = np.where([node.starts > 0 for node in self.nodes], 1.0, np.nan)
        at, distance = self._distance
        first = next((node for node in self.nodes if node.is_alive), None)
        is_there = first is not None and first.heard_at > first.began
        self.page = self._url(first, "").removesuffix("v1/") if first and is_there else ""
        return Sample(
            times=self.now(),
            presence=np.array([self._presence(node) for node in self.nodes], np.int8),
            accuracy=np.array([told.get("accuracy") for told in heard], np.float64),
            age=np.array([told.get("age") for told in heard], np.float64),
            peers=np.array([_others(told) if told else np.nan for told in heard]),
            cycles=was_there * [node.cycles for node in self.nodes],
            sent=was_there * [node.sent for node in self.nodes],
            messages=np.full(len(heard), np.nan),
            distance=distance if time.monotonic() - at < FRESH_S else np.nan,
            pending=float(max((told["unresolved"] for told in heard if told), default=np.nan)),
        )

    @staticmethod
    def _presence(node: NodeProcess) -> Presence:
        """A node is up from its first word on."""
        if node.condition is Condition.FROZEN:
            return Presence.PAUSED
        if node.up_since is not None:
            return Presence.UP
        is_new = node.starts == 0 or (node.starts == 1 and node.is_alive)
        return Presence.ABSENT if is_new else Presence.DOWN

    def _notice(self) -> None:
        """Who has ended, who is up, and who is as good as the others again."""
        may_end = self._scenario.node.stop != StopConfig()
        for place, node in enumerate(self.nodes):
            if self._has_begun.is_set() and node.has_died(time.monotonic()):
                if may_end and node.exit_code == 0:
                    self._say(f"{node.name} ended as it was told to")
                else:
                    self.deaths[node.name] = node.last_words()
                    self._say(f"{node.name} ended by itself")
            if heard := self._heard(node):
                node.up_since = node.up_since or time.monotonic()
                if place in self._back and heard["state"] == "training":
                    self._welcome(place, heard)

    def _welcome(self, place: int, heard: Mapping[str, Any]) -> None:
        """Tell that a node is back, once it has measured that it is about as good as the others."""
        (since, how), ago, accuracy = self._back[place], heard["measured_ago_s"], heard["accuracy"]
        others = (self._heard(node).get("accuracy") for node in self.nodes)
        known = [other for other in others if other is not None]
        is_behind = accuracy is not None and accuracy < median(known) - BEHIND
        if ago is None or time.monotonic() - ago <= since or is_behind:
            return
        del self._back[place]
        if self._scenario.churn.mode == "none":  # else too many come and go
            good = "" if accuracy is None else f", accuracy {accuracy:.3f}"
            self._say(f"{self.nodes[place].name} {how}: age {heard['age']:,}{good}")

    def cycles(self) -> float:
        """As the nodes say."""
        return float(np.mean([node.cycles for node in self.nodes]))

    def state(self, place: int) -> str:
        """As the node says, or what became of its process."""
        node, heard = self.nodes[place], self._heard(self.nodes[place])
        if node.condition is not Condition.RUNNING:
            return node.condition.value
        return str(heard["state"]) if heard else "silent" if node.up_since else "starting"

    # --- afterwards -----------------------------------------------------------------------------

    def lived(self) -> tuple[Any, float, float]:
        """What `from_journals` takes."""
        shift = self._wall_zero - self._zero
        nodes = [
            (node.journals, [(since + shift, until + shift) for since, until in node.spans])
            for node in self.nodes
        ]
        return nodes, self._wall_zero, self._wall_zero + self._end

    def links(self) -> tuple[tuple[int, int], ...]:
        """Who is whose neighbour, as far as they were heard of."""
        ids = {place: node.heard["node"] for place, node in enumerate(self.nodes) if node.heard}
        rng = rng_for(self._scenario.seed, "links")
        return topology_links(self._rule, ids, self._scenario.names, rng)

    def remarks(self, training_s: Floats, steps: Any) -> list[str]:
        """What the device could not do, in words."""
        found = []
        did = steps > 0
        slowness = training_s[did] / steps[did] / self._step_s[did]
        if len(slowness) and (times := float(np.median(slowness))) > SLOW:
            found.append(
                f"a local step took {times:.1f} x what [compute] says: this device is too slow for "
                f"{self._scenario.nodes} nodes at once"
            )
        if any(node.heard.get("parameters", 0) > PULL_VALUES_MAX for node in self.nodes):
            found.append("the models are too large to be pulled: no consensus distance")
        return found
