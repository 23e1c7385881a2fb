"""The stage that runs a scenario with real node processes on this device.

    begin    wait until all initial nodes train and see each other; the clock starts here
    play     run scheduled calls when due, and sample the swarm
    end      stop all processes, then read their journals

Nodes serve on loopback and find each other by mDNS there, under a key that is made for the run and
lies in its folder. Network faults are injected by `faulty_transport`, once the clock has started.

Every value in the trace is measured: from status replies, pulled models or journals. Deviations
from the scenario become notes; unsupported keys are rejected before anything starts.
"""

from __future__ import annotations

import asyncio
import logging
import sched
import secrets
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp
import numpy as np
import tomli_w

from p2pfl.config import StopConfig
from p2pfl.core.exchange.mixing import consensus_distance
from p2pfl.core.topology import Rule
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.ports import Checkpoint, Evaluation
from p2pfl.scenario.checks import known_mean
from p2pfl.scenario.engine.churn import scenario_step_times
from p2pfl.scenario.engine.dealing import Dealer
from p2pfl.scenario.engine.epochs import partial_seals
from p2pfl.scenario.engine.members import Status, are_stuck, have_unlike_models
from p2pfl.scenario.engine.node_warnings import NodeWarnings
from p2pfl.scenario.engine.observe import Recorder, Sample, by_name, from_journals
from p2pfl.scenario.engine.run import Run, Show
from p2pfl.scenario.engine.stage import Stage, Undo
from p2pfl.scenario.engine.tables import products
from p2pfl.scenario.load import topology_rules
from p2pfl.scenario.process_engine import rewiring, with_code
from p2pfl.scenario.process_engine.config import (
    LOOPBACK_S,
    STATUS_S,
    as_simulated,
    check_supported,
    needs_network,
    node_config,
    task_owners,
)
from p2pfl.scenario.process_engine.faulty_transport import HOST, FaultyNetwork, free_ports
from p2pfl.scenario.process_engine.guard import Guard
from p2pfl.scenario.process_engine.own_rules import check_rules_worked
from p2pfl.scenario.process_engine.poller import PULL_VALUES_MAX, Poller, fresh_status
from p2pfl.scenario.process_engine.processes import TICK_S, Condition, NodeProcess
from p2pfl.scenario.process_engine.state_dirs import final_models, order_ids
from p2pfl.scenario.sim_engine.stage_sim import conditions
from p2pfl.scenario.spec import FaultEvent, NodeLink, Scenario
from p2pfl.scenario.trace import Floats, Presence, Trace
from p2pfl.sim.faults import Conditions, Link
from p2pfl.storage.kept_models import choose_model
from p2pfl.support.atomic_write import write_private
from p2pfl.support.groups import first_exception

log = logging.getLogger(__name__)

TIMEOUT_S, STARTING_S = 90.0, 600.0
"""Start-up timeouts without progress: once all nodes reply, and while some are still starting."""
CATCH_UP_S = 20.0
"""How long the end of a run waits for a node that has come up to catch up."""
SAMPLE_S = 0.25
"""Minimum interval between samples."""
SLOW = 1.25
"""Local steps slower than this multiple of the scenario's step time get a note."""
BEHIND = 0.05
"""A node has caught up when its accuracy is within this of the median."""

PROGRAM = (sys.executable, "-P", "-m", "p2pfl", "-v")
"""The command line of p2pfl, without a subcommand."""


async def run_processes(
    scenario: Scenario,
    folder: Path,
    show: Show | None = None,
    make_stage: Callable[..., ProcessStage] | None = None,
) -> Trace:
    """Run a scenario with real nodes; whatever happens, no process is left.

    Args:
        scenario: the experiment.
        folder: state directories, logs and configuration files of the nodes go there.
        show: progress callback.
        make_stage: in place of `ProcessStage`.

    Raises:
        ConfigError: the scenario is unsupported, or a node failed to start; its log is quoted.
        NetworkError: the nodes did not find each other.
    """
    check_supported(scenario)
    played, notes = as_simulated(scenario)
    step_s = scenario_step_times(scenario)
    program: Sequence[str] = PROGRAM
    if scenario.code is not None:
        program = (sys.executable, "-P", "-m", with_code.__name__, scenario.code, "-v")
    began, guard = time.monotonic(), Guard()
    try:
        timeout = aiohttp.ClientTimeout(total=10)
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            asyncio.TaskGroup() as tasks,
        ):
            make_stage = make_stage or ProcessStage
            stage = make_stage(played, folder, step_s, guard, tasks, session, program)
            run = Run(scenario, stage, step_s, show)
            try:
                await run.play()
                unready = tuple(stage.unready())
                own = [fresh_status(node).get("own_accuracy") for node in stage.nodes]
            finally:
                await stage.end()
    except BaseExceptionGroup as group:
        raise first_exception(group) from None
    finally:
        guard.close()
    if not stage.update_calls:  # which no journal records
        check_rules_worked([journal for node in stage.nodes for journal in node.journals])
    events = stage.count_events()
    if scenario.duration.settle_steps is not None:
        stage.notes += stalls_by_progress(events, scenario.node.train.cycle_target_s)
    ids = {index: node.status["node"] for index, node in enumerate(stage.nodes) if node.status}
    return run.trace(
        events,
        ids,
        engine="processes",
        folder=folder,
        wall_s=time.monotonic() - began,
        deaths=stage.deaths,
        unready=unready,
        shared_bytes=stage.shared_bytes,
        models=final_models((node.state_dir for node in stage.nodes), sealed=stage.may_end),
        latest_accuracy=known_mean(np.array(own, np.float64)),
        epsilon=max(node.status.get("epsilon_spent") or 0 for node in stage.nodes) or None,
        node_data=stage.dealer.node_data,
        notes=(*stage.dealer.notes, *notes, *stage.notes, *run.notes, *stage.device_notes(events)),
    )


def stalls_by_progress(events: Recorder, cycle_s: float) -> list[str]:
    """Shorten the stalls by as much as this device lengthens a cycle's steps; return a note if so.

    Only the time of the steps themselves sets the factor, so a node that waits is still found.

    Args:
        cycle_s: how long the steps of a cycle are meant to take.
    """
    trained = events.cycles > 0
    took_s = events.training_s[trained] / events.cycles[trained]
    times = float(np.median(took_s)) / cycle_s if len(took_s) else 1.0
    if times <= SLOW:
        return []
    longest_s = np.nanmax(events.stalls)
    events.stalls /= times
    return [
        f"a cycle's steps took {times:.1f} x their time here, so stalls are divided by that; "
        f"by the clock the longest was {longest_s:.3g} s"
    ]


def _alive_peers(status: Mapping[str, Any]) -> int:
    """How many others a node believes alive."""
    me = status["node"]
    return sum(one["status"] == "alive" for one in status["members"] if one["node"] != me)


class ProcessStage(Stage):
    """A `Stage` of child processes.

    Args:
        scenario: the experiment.
        folder: of the run.
        step_s: (n,) seconds of a local step of each node.
        guard: starts processes.
        tasks: runs restarts, shutdowns and polling.
        session: the HTTP client for polling.
        program: runs p2pfl.

    Attributes:
        nodes: by index.
        deaths: exit reports of nodes that exited unexpectedly, by name.
        notes: deviations from the scenario.
        shared_bytes: as in `Trace`, once it has ended.
        dealer: has matched the data to the nodes.
    """

    refresh_s = SAMPLE_S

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
        self.shared_bytes = 0.0
        self.ended = {}
        self.warnings = NodeWarnings()
        self._final: dict[int, Checkpoint] = {}  # the results of those that have ended
        self.sample_s = SAMPLE_S if scenario.duration.cycles is None else STATUS_S
        self._scenario = scenario
        self._tasks = tasks
        self._step_s = step_s
        self._name = f"{scenario.name}-{secrets.token_hex(4)}"
        folder.mkdir(parents=True, exist_ok=True)
        key, self._key_file = SwarmKey.new(), str(folder / "swarm.key")
        write_private(Path(self._key_file), f"{key.text}\n")
        ports = dict(zip(scenario.names, free_ports(scenario.nodes), strict=True))
        self._ports = ports
        self._network: FaultyNetwork | None = None
        self.update_calls: list[tuple[float, int, int]] = []
        if needs_network(scenario) or self.may_end:  # it also counts the calls for updates
            self._network = FaultyNetwork(folder / "network.npy", list(ports.values()))
            for rate in ("up_bytes_per_s", "down_bytes_per_s"):
                self._network.lines[rate] = getattr(scenario.network, rate) or np.nan
        self._tables = None
        self.dealer = Dealer.of(scenario)
        self._shards = self.dealer.shards(task_owners(scenario))
        if scenario.task.has_tables:
            self._tables = products.node_tables(scenario, folder).with_spec(folder / "spec.toml")
            self.dealer = self._tables.dealer
            self.notes.append("each node is scored on its own held-out rows")
        self.nodes = [
            self._create_node(index, port, folder, guard, program)
            for index, port in enumerate(ports.values())
        ]
        if any(rule.follows_ids for rule in topology_rules(scenario)):
            order_ids([node.state_dir for node in self.nodes], self._name)
        self._zero, self._wall_zero, self._end = time.monotonic(), time.time(), 0.0
        self._launched = self._wall_zero
        self._has_begun = asyncio.Event()
        self._restarting: set[int] = set()
        self._recovering: dict[int, tuple[float, str]] = {}
        self._frozen = [0] * scenario.nodes
        self._starved = set[int]()
        self._asleep: dict[int, list[Undo]] = {}
        self._late: list[str] = []
        self._announce: Callable[[str], None] = lambda text: None
        self._scheduler = sched.scheduler(self.now, lambda seconds: None)
        credentials = Credentials.observer(key)
        self._poller = poller = Poller(self._name, self.nodes, ports, session, credentials)
        loops = [
            poller.serve_pages(),
            *map(poller.poll_status, self.nodes),
            poller.poll_distance(),
            self._run_scheduled(),
        ]
        self._loops = [tasks.create_task(loop) for loop in loops]

    def _create_node(
        self, index: int, port: int, folder: Path, guard: Guard, program: Sequence[str]
    ) -> NodeProcess:
        name = self._scenario.names[index]
        values = node_config(self._scenario, index, float(self._step_s[index]))
        values |= {"swarm": self._name, "port": port, "state_dir": str(folder / name)}
        values["key_file"] = self._key_file
        values["shard"] = f"{self._shards[index] + 1}/{self._scenario.nodes}"
        if "privacy" in values:  # an experiment on this device spends no real budget
            values["privacy"] |= {"directory": str(folder / f"{name}.privacy"), "test": "public"}
            values["privacy"]["data"] = name
        task = self._scenario.task.name
        if self._tables is not None:
            task = str(self._tables.files[index])
            values["table"] = self._tables.config.model_dump(mode="json", exclude_defaults=True)
            del values["shard"], values["partition"], values["data_seed"]
        file = folder / f"{name}.toml"
        file.write_text(tomli_w.dumps(values), encoding="utf-8")
        command = [*program, "node", task]
        command += ["--name", name, "--config", str(file), "--quiet"]
        if self._network is not None:
            command += ["--network", str(self._network.path)]
        return NodeProcess(name, command, folder, guard)

    # --- nodes ------------------------------------------------------------------------------------

    def is_up(self, index: int) -> bool:
        """Whether its process runs."""
        return self.nodes[index].condition is Condition.RUNNING

    def is_alive(self, index: int) -> bool:
        """Whether it has a process that was not asked to end."""
        return self.nodes[index].is_alive

    def is_busy(self, index: int) -> bool:
        """Whether its process runs, or is about to be started."""
        return self.is_up(index) or index in self._restarting

    def start(self, index: int, *, wiped: bool = False) -> bool:
        """Start a process for a node that has none, as soon as its earlier one has ended."""
        if self.is_alive(index) or index in self._restarting or index in self.ended:
            return False
        if self.nodes[index].starts:
            self._restarting.add(index)
            self._tasks.create_task(self._restart(index, wiped))
        else:
            self._start(index)
        return True

    async def _restart(self, index: int, wiped: bool) -> None:
        await self._reap(index)
        if wiped:
            self.nodes[index].wipe()
        self._start(index)
        self._restarting.discard(index)

    def _start(self, index: int) -> None:
        node, now = self.nodes[index], time.monotonic()
        self._wake(index)
        self._frozen[index] = 0
        has_model = node.starts and node.state_dir.exists()
        how = (
            "is back from its checkpoint"
            if has_model
            else "began with an empty model and has caught up"
        )
        node.start(now)
        if self._has_begun.is_set():
            self._recovering[index] = now, how

    def kill(self, index: int) -> None:
        """Send SIGKILL."""
        if self.is_alive(index):
            self.nodes[index].signal("SIGKILL", Condition.KILLED, time.monotonic())

    def stop(self, index: int) -> None:
        """Send SIGTERM, even to a frozen node, and SIGKILL after the grace period."""
        if self.is_alive(index):
            self.nodes[index].signal("SIGCONT", Condition.STOPPED, time.monotonic())
            self.nodes[index].signal("SIGTERM", Condition.STOPPED, time.monotonic())
            self._tasks.create_task(self._reap(index))

    async def _reap(self, index: int) -> None:
        node = self.nodes[index]
        if not await node.wait_for_exit() and node.name not in self._late:
            self._late.append(node.name)

    def wipe(self, index: int) -> None:
        """Move the state directory aside."""
        if not self.is_alive(index):
            self.nodes[index].wipe()

    def pause(self, index: int, *, asleep: bool = False) -> Undo:
        """Send SIGSTOP; return a function that ends this pause."""
        node, incarnation = self.nodes[index], self.nodes[index].starts
        self._frozen[index] += 1
        if node.condition is Condition.RUNNING:
            node.signal("SIGSTOP", Condition.FROZEN, time.monotonic())
        if asleep:
            others = [other for other in range(len(self.nodes)) if other != index]
            links = [self.cut([index], others), self.cut(others, [index])]
            self._asleep.setdefault(index, []).extend(links)

        def resume() -> None:
            if node.starts != incarnation:
                return
            self._frozen[index] -= 1
            if not self._frozen[index] and node.condition is Condition.FROZEN:
                self._wake(index)
                node.signal("SIGCONT", Condition.RUNNING, time.monotonic())
                if node.status_at > node.began:  # otherwise it is still starting
                    node.up_since = time.monotonic()
                    self._recovering[index] = node.up_since, "has resumed"

        return resume

    def stall(self, index: int) -> Undo:
        """See `Stage`; it sends SIGSTOP."""
        self._starved.add(index)
        return self.nodes[index].stall()

    def _wake(self, index: int) -> None:
        """Restore the links of a sleeping node."""
        for undo in self._asleep.pop(index, ()):
            undo()

    def damage(self, index: int, event: FaultEvent) -> Undo:
        """Unsupported; `check_supported` rejects the built-in device faults before the run."""
        raise ConfigError(f"{event.kind}: real processes do not support device faults")

    # --- network ----------------------------------------------------------------------------------

    def connect(self, index: int, link: NodeLink) -> None:
        """Override the settings of a node's connection."""
        assert self._network is not None
        for key, value in link.model_dump(exclude={"who"}, exclude_none=True).items():
            self._network.lines[key][index] = value

    def address(self, index: int) -> str:
        """The address on which a node listens."""
        return f"{HOST}:{self._ports[self.nodes[index].name]}"

    def change(self, link: Link) -> Undo:
        """Add a link override and publish it to the nodes' transports."""
        network = self._network
        if network is None:
            return lambda: None
        network.links.open(link)
        self._publish()

        def undo() -> None:
            network.links.repair(link)
            self._publish()

        return undo

    def rewire(self, rule: Rule, *, repairs: bool) -> None:
        """See `Stage`. A scenario that changes its topology has a network."""
        if self._network is not None:
            rewiring.publish(self._network.path, rule, repairs=repairs)

    def _publish(self) -> None:
        if self._network is not None and self._has_begun.is_set():
            self._network.publish()

    # --- time -----------------------------------------------------------------------------------

    def now(self) -> float:
        """Real time."""
        return time.monotonic() - self._zero

    def at(self, seconds: float, do: Callable[[], object]) -> object:
        """Schedule a call; calls due at the same time run in the order of scheduling."""
        return self._scheduler.enterabs(seconds, 0, do)

    async def _run_scheduled(self) -> None:
        """Run scheduled calls when due; an exception in one ends the run."""
        await self._has_begun.wait()
        while True:
            next_s = self._scheduler.run(blocking=False)
            if self._network is not None:
                calls = self._network.take_update_calls()
                self.update_calls += [(self.now(), *ends) for ends in calls]
            await asyncio.sleep(TICK_S if next_s is None else min(next_s, TICK_S))

    async def begin(self, first: Sequence[int], announce: Callable[[str], None]) -> None:
        """Wait until each of the first nodes has trained and found all others.

        Raises:
            ConfigError: a node exited; its log is quoted.
            NetworkError: none made progress for too long.
        """
        nodes, best, progressed_at = [self.nodes[index] for index in first], -1, time.monotonic()
        if self._network is not None and self.may_end:  # too short a run to unlearn a fast line
            self._network.publish_speeds(self._conditions())
        announce(f"{len(nodes)} nodes start and look for each other")
        while True:
            for index, node in zip(first, nodes, strict=True):
                if node.has_died(time.monotonic()) and not (
                    self.may_end and self._is_planned_exit(index)
                ):
                    raise ConfigError(node.exit_report())
            answering = [node for node in nodes if node.status]
            others = [_alive_peers(node.status) for node in answering]
            ready = sum(
                self._has_met(node.status, found, len(nodes)) and self._is_ready(node.status)
                for node, found in zip(answering, others, strict=True)
            )
            if ready == len(nodes) or self.ended or self._cannot_meet(nodes):
                break
            if (progress := len(answering) + ready + sum(others)) > best:
                best, progressed_at = progress, time.monotonic()
            timeout_s = TIMEOUT_S if len(answering) == len(nodes) else STARTING_S
            if time.monotonic() - progressed_at > timeout_s:
                raise NetworkError(
                    f"{ready} of {len(nodes)} nodes found all others, and none made progress for "
                    f"{timeout_s:g} s; see their logs in {nodes[0].log.parent}"
                )
            await asyncio.sleep(SAMPLE_S)
            announce("")
        self.notes.append(
            f"time begins when all nodes know each other, {self.now():.1f} s and "
            f"{self.cycles():.0f} cycles after the first was started"
        )
        self._zero, self._wall_zero = time.monotonic(), time.time()
        for node in nodes:
            node.cycles, node.sent, node.up_since = 0, 0, self._zero if node.is_alive else None
        self._announce = announce
        self._has_begun.set()
        if self._network is not None:
            self._network.conditions = self._conditions()
            self._network.take_shared_bytes()
            self._publish()
        if not self._cannot_meet(nodes):
            announce(f"all {len(nodes)} nodes train and know each other")

    def _has_met(self, status: Mapping[str, Any], found: int, nodes: int) -> bool:
        """Whether a node knows all others; one without room for them, a neighbour."""
        limit = self._scenario.node.limits.max_peers
        if limit >= nodes - 1:
            return found == nodes - 1
        may_be_alone = nodes < self._scenario.nodes  # all its neighbours may be absent
        return found >= limit and bool(status["neighbours"] or may_be_alone)

    def _cannot_meet(self, nodes: Sequence[NodeProcess]) -> bool:
        statuses = [node.status for node in nodes]
        return self.may_end and all(statuses) and have_unlike_models(statuses)

    def _conditions(self) -> Conditions:
        found = conditions(self._scenario)
        if found.latency_s <= LOOPBACK_S:
            found.latency_s = 0.0
        return found

    def _is_ready(self, status: Mapping[str, Any]) -> bool:
        return bool(status["cycles"] > 0 or status["state"] == "waiting")

    def starting(self) -> list[str]:
        """Nodes that an event started, until they have caught up or had the time to."""
        if self._scenario.churn.mode != "none":
            return []  # random churn always has some
        now = time.monotonic()
        unready = self.unready()

        def deadline(node: NodeProcess) -> float:
            if node.name in unready or node.up_since is None:
                return node.began + STARTING_S
            return node.up_since + CATCH_UP_S

        return [
            node.name
            for index, node in enumerate(self.nodes)
            if index in self._restarting
            or (index in self._recovering and self.is_up(index) and now < deadline(node))
        ]

    def unready(self) -> list[str]:
        """Nodes that were started during the run, and have not yet begun to train."""
        return [
            node.name
            for index, node in enumerate(self.nodes)
            if index in self._restarting
            or (
                index in self._recovering
                and self.is_up(index)
                and (node.status_at <= node.began or node.status["state"] == "starting")
            )
        ]

    async def end(self) -> None:
        """Stop polling and shut all nodes down."""
        self._end = self.now()
        self.shared_bytes = self._network.take_shared_bytes() if self._network else 0.0
        for loop in self._loops:
            loop.cancel()
        for index, node in enumerate(self.nodes):
            node.mark_down(time.monotonic())
            self.stop(index)
        await asyncio.gather(*(self._reap(index) for index in range(len(self.nodes))))
        self.notes += partial_seals(self._final, self._scenario.names)
        if self._late:
            self.notes.append(
                f"killed, because they did not end when asked to: {', '.join(self._late)}"
            )

    # --- sampling ---------------------------------------------------------------------------------

    def sample(self) -> Sample:
        """Build a sample from the latest statuses, after checking for exits and recoveries."""
        self._detect_changes()
        status = [fresh_status(node) for node in self.nodes]
        scores = [self._score(index) for index in range(len(self.nodes))]
        started = np.where([node.starts > 0 for node in self.nodes], 1.0, np.nan)
        first = next((node for node in self.nodes if node.is_alive), None)
        is_there = first is not None and first.status_at > first.began
        page = self._poller.page(first) if first and is_there else ""
        if page != self.page:
            self.page, self.page_once = page, self._poller.single_use(page)
        return Sample(
            times=self.now(),
            presence=np.array([self._presence(node) for node in self.nodes], np.int8),
            accuracy=np.array([one and one.accuracy for one in scores], np.float64),
            loss=np.array([one and one.loss for one in scores], np.float64),
            metrics=by_name([one.metrics if one else {} for one in scores]),
            age=np.array([reply.get("age") for reply in status], np.float64),
            peers=np.array([_alive_peers(reply) if reply else np.nan for reply in status]),
            cycles=started * [node.cycles for node in self.nodes],
            sent=started * [node.sent for node in self.nodes],
            messages=np.full(len(status), np.nan),
            distance=self._distance(),
            pending=float(max((reply["unresolved"] for reply in status if reply), default=np.nan)),
        )

    def statuses(self) -> Mapping[int, Status]:
        """See `Stage`."""
        return {index: node.status for index, node in enumerate(self.nodes) if node.status}

    def is_stuck(self) -> bool:
        """See `Stage`."""
        statuses = [fresh_status(node) for node in self.nodes if node.is_alive]
        return all(statuses) and are_stuck(statuses)

    def _warn(self, index: int, text: str) -> None:
        if self.warnings.add(self.nodes[index].name, text):
            log.warning("%s: %s", self.nodes[index].name, text)

    def _score(self, index: int) -> Evaluation | None:
        status = fresh_status(self.nodes[index])
        prefix = "own_" if self._scenario.measure.model == "own" else ""
        loss, accuracy = status.get(f"{prefix}test_loss"), status.get(f"{prefix}accuracy")
        metrics = status.get(f"{prefix}metrics", {})
        return Evaluation(np.nan if loss is None else loss, accuracy, 0, metrics)

    def _distance(self) -> float:
        """That of the running nodes; once there are none, that of the results."""
        results = [final.weights for final in self._final.values()]
        are_comparable = len(results) > 1 and len({one.size for one in results}) == 1
        if are_comparable and not any(map(self.is_up, range(len(self.nodes)))):
            return consensus_distance(np.stack(results))
        return self._poller.distance

    @staticmethod
    def _presence(node: NodeProcess) -> Presence:
        """A node's presence; it counts as up from its first status reply."""
        if node.condition is Condition.FROZEN:
            return Presence.PAUSED
        if node.up_since is not None:
            return Presence.UP
        is_new = node.starts == 0 or (node.starts == 1 and node.is_alive)
        return Presence.ABSENT if is_new else Presence.DOWN

    def _detect_changes(self) -> None:
        """Detect nodes that have exited, come up or recovered."""
        for index, node in enumerate(self.nodes):
            has_exited = self._has_begun.is_set() and node.has_died(time.monotonic())
            if has_exited and not self._is_planned_exit(index):
                self.deaths[node.name] = node.exit_report()
                self._announce(f"{node.name} exited unexpectedly")
            if status := fresh_status(node):
                node.up_since = node.up_since or time.monotonic()
                for text in status.get("warnings", ()) if self.reports is None else ():
                    self._warn(index, text)  # a program tells its own
                if index in self._recovering and status["state"] == "training":
                    self._announce_recovery(index, status)

    def _is_planned_exit(self, index: int) -> bool:
        """Whether a node's exit is no fault; it is announced if so."""
        node = self.nodes[index]
        if self._scenario.node.stop == StopConfig() or node.exit_code != 0:
            return False
        self._announce(f"{node.name} reached its stop condition")
        return True

    def _on_end(self, index: int, seconds: float) -> None:
        """Note that a node has come to its own end; its process may take a moment to exit."""
        node = self.nodes[index]
        self.ended[index] = seconds
        node.condition = Condition.ENDED
        node.mark_down(self._zero + seconds)
        with suppress(ConfigError):  # it has kept no model
            self._final[index] = choose_model(node.state_dir, None).saved
        self._announce(f"{node.name} has ended")

    def _announce_recovery(self, index: int, status: Mapping[str, Any]) -> None:
        """Announce a node's return once a new evaluation is close to the others'."""
        since, how = self._recovering[index]
        ago, accuracy = status["measured_ago_s"], status["accuracy"]
        others = (fresh_status(node).get("accuracy") for node in self.nodes)
        known = [other for other in others if other is not None]
        is_behind = accuracy is not None and accuracy < median(known) - BEHIND
        if ago is None or time.monotonic() - ago <= since or is_behind:
            return
        del self._recovering[index]
        if self._scenario.churn.mode == "none":  # random churn would flood the display
            good = "" if accuracy is None else f", accuracy {accuracy:.3f}"
            self._announce(f"{self.nodes[index].name} {how}: age {status['age']:,}{good}")

    def cycles(self) -> float:
        """Mean training cycles, as reported by the nodes."""
        return float(np.mean([node.cycles for node in self.nodes]))

    def progress(self) -> float:
        """See `Stage`."""
        return max(
            float((node.status.get("progress") or {}).get("share", 0)) for node in self.nodes
        )

    def state(self, index: int) -> str:
        """The state that the node reports, or else that of its process."""
        node, status = self.nodes[index], fresh_status(self.nodes[index])
        if node.condition is not Condition.RUNNING:
            return node.condition.value
        return str(status["state"]) if status else "silent" if node.up_since else "starting"

    # --- results ----------------------------------------------------------------------------------

    def count_events(self) -> Recorder:
        """Count the events in the nodes' journals; call it after `end`."""
        shift = self._wall_zero - self._zero
        nodes = [
            (node.journals, [(since + shift, until + shift) for since, until in node.spans])
            for node in self.nodes
        ]
        events = from_journals(nodes, self._wall_zero, self._wall_zero + self._end, self._launched)
        events.add_exchanges(self.update_calls)
        return events

    def device_notes(self, events: Recorder) -> list[str]:
        """Notes on the limits of this device: slow steps, models too large to pull."""
        found = []
        trained = events.steps > 0
        trained[list(self._starved)] = False  # the scenario has slowed those
        slowness = events.training_s[trained] / events.steps[trained] / self._step_s[trained]
        if len(slowness) and (times := float(np.median(slowness))) > SLOW:
            found.append(
                f"a local step took {times:.1f} x what [compute] says: this device is too slow for "
                f"{self._scenario.nodes} nodes at once"
            )
        if any(node.status.get("parameters", 0) > PULL_VALUES_MAX for node in self.nodes):
            found.append("the models are too large to be pulled: no consensus distance")
        return found
