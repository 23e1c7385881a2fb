"""The process stage, with one-line programs in place of nodes."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np
import psutil
import pytest
from aiohttp import web

from p2pfl.config import DeviceConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.core.codecs import encode
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Model, Packet, Pull
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.scenario.engine.observe import Recorder
from p2pfl.scenario.process_engine import stage as stage_processes
from p2pfl.scenario.process_engine.config import check_supported, needs_network, node_config
from p2pfl.scenario.process_engine.guard import Guard
from p2pfl.scenario.process_engine.poller import PULL_S
from p2pfl.scenario.process_engine.processes import UNFLUSHED_S, NodeProcess
from p2pfl.scenario.process_engine.stage import ProcessStage, run_processes, stalls_by_progress
from p2pfl.scenario.spec import Scenario
from p2pfl.support.system import send_signal
from tests.lan.transport.test_http import come_true
from tests.sim import link_faults

LIVE = (
    "import pathlib, signal, sys, time; signal.signal(signal.SIGTERM, lambda *_: sys.exit(0)); "
    "from p2pfl.support.system import receive_sigterm; receive_sigterm(); "
    "folder = pathlib.Path(sys.argv[sys.argv.index('--config') + 1]).with_suffix(''); "
    "folder.mkdir(exist_ok=True); (folder / 'up').touch(); "
    "[time.sleep(0.01) for _ in iter((folder / 'end').exists, True)]"
)
"""Ends by itself once there is a file `end`."""
STUCK = LIVE.replace("lambda *_: sys.exit(0)", "signal.SIG_IGN")
TIMEOUT_S = 60.0


def scenario(nodes: int = 3, **changes: Any) -> Scenario:
    values = {"nodes": nodes, "duration": {"seconds": 30.0}, "task": "digits-numpy"}
    return Scenario.model_validate(values | changes)


def status_reply(**changes: Any) -> dict[str, Any]:
    """The status of a training node with `alive` live peers."""
    others = [{"node": f"{other}", "status": "alive"} for other in range(changes.pop("alive", 1))]
    return {
        "node": "ab",
        "incarnation": 1,
        "state": "training",
        "age": 120,
        "cycles": 5,
        "accuracy": 0.9,
        "measured_ago_s": None,
        "bytes_out": 2000,
        "unresolved": 0,
        "parameters": 4,
        "layout": "0" * 16,
        "address": "127.0.0.1:1",
        "members": [{"node": "ab", "status": "alive"}, {"node": "x", "status": "dead"}, *others],
    } | changes


@asynccontextmanager
async def running_stage(
    folder: Path, spec: Scenario, code: str = LIVE
) -> AsyncIterator[ProcessStage]:
    """A stage whose nodes run a line of Python; all are started."""
    program = (sys.executable, "-c", code)
    guard, step_s = Guard(), np.ones(spec.nodes)
    try:
        async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as tasks:
            stage = ProcessStage(spec, folder, step_s, guard, tasks, session, program)
            try:
                for place in range(spec.nodes):
                    stage.start(place)
                yield stage
            finally:
                await stage.end()
    finally:
        guard.close()


async def begin(stage: ProcessStage, messages: list[str]) -> None:
    """Time begins: all nodes are up."""
    for node in stage.nodes:
        await come_true(lambda node=node: (node.state_dir / "up").exists())
        node.update_status(time.monotonic(), status_reply(alive=len(stage.nodes) - 1))
    await stage.begin(range(len(stage.nodes)), lambda text: messages.append(text) if text else None)


def conditions(stage: ProcessStage) -> str:
    """First letters: Running, Frozen, Killed, Stopped, Planned, Died."""
    return "".join(node.condition.name[0] for node in stage.nodes)


async def test_nodes_are_killed_stopped_and_started_again_with_or_without_their_disks(
    tmp_path: Path,
) -> None:
    async with running_stage(tmp_path, scenario()) as stage:
        messages: list[str] = []
        await begin(stage, messages)
        assert messages[-1] == "all 3 nodes train and know each other"
        assert not stage.start(0), "it runs"
        stage.kill(1)
        stage.stop(2)
        stage.kill(2)
        assert conditions(stage) == "RKS"
        assert stage.nodes[1].spans[0][1] <= time.monotonic()
        for place in (1, 2):
            (stage.nodes[place].state_dir / "up").unlink()
            assert stage.start(place, wiped=place == 2)
            assert not stage.start(place), "it is being started"
        await come_true(lambda: all((node.state_dir / "up").exists() for node in stage.nodes))
        assert conditions(stage) == "RRR"
        assert (tmp_path / "n3.lost-1").is_dir()
        assert [node.starts for node in stage.nodes] == [1, 2, 2]
        stage.sample()
        assert stage.deaths == {}


async def test_a_node_resumes_when_its_last_pause_ends(tmp_path: Path) -> None:
    spec = scenario(churn={"mode": "on-off", "state": "kept"})
    async with running_stage(tmp_path, spec) as stage:
        await begin(stage, [])
        first, second = stage.pause(0, asleep=True), stage.pause(0)
        network = stage._network
        assert network is not None
        one, two, three = map(stage.address, range(3))
        assert link_faults.is_cut(network.links, one, two)
        assert link_faults.is_cut(network.links, three, one)
        process = psutil.Process(stage.nodes[0]._process.pid)  # type: ignore[union-attr]
        if sys.platform == "win32":  # Wine does not tell that a process is suspended
            (end := stage.nodes[0].state_dir / "end").touch()
            await asyncio.sleep(2)
            assert stage.nodes[0].exit_code is None, "a running one would have seen that file"
            end.unlink()
        else:
            await come_true(lambda: process.status() == psutil.STATUS_STOPPED)
        first()
        assert conditions(stage) == "FRR"
        second()
        assert conditions(stage) == "RRR"
        assert not link_faults.is_cut(network.links, one, two)
        old = stage.pause(1)
        stage.kill(1)
        stage.start(1)
        await come_true(lambda: conditions(stage) == "RRR")
        stage.pause(1)
        old()
        assert conditions(stage) == "RFR", "a pause ends with its incarnation"


async def test_a_stall_leaves_a_node_up_and_overlaps_with_pauses_and_stops(tmp_path, monkeypatch):
    sent = []

    def send(process, name):
        sent.append(name)
        send_signal(process, name)

    monkeypatch.setattr("p2pfl.scenario.process_engine.processes.send_signal", send)
    async with running_stage(tmp_path, scenario(2)) as stage:
        await begin(stage, [])
        stall = stage.stall(0)
        assert (conditions(stage), sent) == ("RR", ["SIGSTOP"])
        stage.pause(0)()
        pause = stage.pause(0)
        stall()
        assert sent == ["SIGSTOP"], "neither ends the other"
        pause()
        stall = stage.stall(0)
        stage.stop(0)
        stall()
        stage.stall(0)
        assert sent == ["SIGSTOP", "SIGCONT", "SIGSTOP", "SIGCONT", "SIGTERM"]
        events = Recorder(2, lambda: 0)
        events.steps[:], events.training_s[:] = 1, [30, 1]
        assert stage.device_notes(events) == [], "a starved node's slow steps are not the device's"


@pytest.mark.slow
@pytest.mark.parametrize(("stop", "dies"), [({}, True), ({"stop": {"cycles": 5}}, False)])
async def test_an_exit_is_a_death_unless_a_stop_condition_is_set(
    tmp_path: Path, stop: dict[str, Any], dies: bool
) -> None:
    async with running_stage(tmp_path, scenario(node=stop)) as stage:
        messages: list[str] = []
        await begin(stage, messages)
        stage.nodes[1].log.write_text("that was it\n")
        for node in stage.nodes:
            (node.state_dir / "end").touch()
        await come_true(lambda: all(node.exit_code == 0 for node in stage.nodes))
        stage.sample()
        assert ("n2 exited unexpectedly" in messages) is dies
        assert ("that was it" in stage.deaths.get("n2", "")) is dies
        assert ("n2 reached its stop condition" in messages) is not dies


async def test_a_node_that_does_not_exit_in_time_is_killed_and_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.scenario.process_engine.processes.STOPPING_S", 0.3)
    async with running_stage(tmp_path, scenario(1), STUCK) as stage:
        await come_true(lambda: (stage.nodes[0].state_dir / "up").exists())
    assert stage.notes == ["killed, because they did not end when asked to: n1"]
    assert stage.nodes[0].exit_code == (
        signal.SIGTERM if sys.platform == "win32" else -signal.SIGKILL
    )


async def test_the_grace_period_of_a_stop_does_not_kill_the_next_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.scenario.process_engine.processes.STOPPING_S", 0.3)
    async with running_stage(tmp_path, scenario(1)) as stage:
        node = stage.nodes[0]
        await come_true(lambda: (node.state_dir / "up").exists())
        stage.stop(0)
        await asyncio.sleep(0)  # the grace period begins
        node._process.wait()  # blocks the loop, so that the restart is the first to see the exit
        assert stage.start(0)
        await asyncio.sleep(0.6)
        assert (node.starts, node.exit_code) == (2, None)


async def test_a_run_begins_when_each_has_trained_and_found_all_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stage_processes, "TIMEOUT_S", 0.3)
    async with running_stage(tmp_path, scenario(2)) as stage:
        stage.nodes[0].update_status(0.0, status_reply(alive=1))
        stage.nodes[1].update_status(0.0, status_reply(alive=1, cycles=0))
        with pytest.raises(NetworkError, match=r"^1 of 2 nodes found all others, and none made"):
            await stage.begin([0, 1], lambda text: None)
    monkeypatch.undo()  # Python may need more than 0.3 s to start
    async with running_stage(tmp_path, scenario(1), "raise SystemExit('no such task')") as stage:
        with pytest.raises(ConfigError, match="no such task"):
            await stage.begin([0], lambda text: None)


@pytest.mark.extended
def test_nothing_outlives_a_parent_that_is_killed(tmp_path: Path) -> None:
    code = f"""
import sys, time
from pathlib import Path
from p2pfl.scenario.process_engine.guard import Guard
from p2pfl.scenario.process_engine.processes import Condition, NodeProcess
guard = Guard()
for name in ("a", "b"):
    command = [sys.executable, "-c", {STUCK!r}, "--name", name, "--config", sys.argv[1] + "/x"]
    node = NodeProcess(name, command, Path(sys.argv[1]), guard)
    node.start(0.0)
node.signal('SIGSTOP', Condition.FROZEN, 0.0)
print("ready", flush=True)
time.sleep(600)
"""
    command = [sys.executable, "-c", code, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline().strip() == b"ready"
        children = psutil.Process(parent.pid).children(recursive=True)
        parent.kill()
    # Windows needs no watchdog, but has launchers in a virtual environment
    assert len(children) in ((2, 3, 4, 5) if sys.platform == "win32" else (3,))
    _, alive = psutil.wait_procs(children, timeout=TIMEOUT_S)
    assert alive == []


# --- measurements --------------------------------------------------------------------------------


def test_counters_add_up_over_incarnations(tmp_path: Path) -> None:
    node = NodeProcess("n1", ["x"], tmp_path, None)  # type: ignore[arg-type]
    for incarnation, name, cycles, sent, expected in (
        (1, "aa", 2, 100, (2, 100)),
        (1, "aa", 10, 500, (10, 500)),
        (2, "aa", 7, 50, (10, 550)),  # from a checkpoint three cycles old
        (2, "aa", 9, 80, (12, 580)),
        (1, "bb", 4, 30, (16, 610)),  # its disk was lost: another node to others
    ):
        node.update_status(
            0.0, status_reply(incarnation=incarnation, node=name, cycles=cycles, bytes_out=sent)
        )
        assert (node.cycles, node.sent) == expected


def test_the_unflushed_end_of_a_journal_is_not_uptime(tmp_path: Path) -> None:
    node = NodeProcess("n1", ["x"], tmp_path, None)  # type: ignore[arg-type]
    node.mark_down(5.0)
    assert node.spans == []
    for since, until in ((5.0, 5.1 - UNFLUSHED_S), (6.0, 8.0)):
        node.up_since = since
        node.mark_down(until)
    assert node.spans == [(5.0, 5.0), (6.0, 8.0)]


async def test_pulling_models_for_their_distance_is_not_counted_as_traffic(tmp_path: Path) -> None:
    """Two nodes serve as real ones do; the second is two away from the first.

    They are as slow as on an overloaded device: a pull outlasts the interval between two.
    """
    moved = dict.fromkeys(("n1", "n2"), 2000)
    ports: dict[int | None, str] = {}

    async def status(request: web.Request) -> web.Response:
        name = ports[request.url.port]
        messages = status_reply(node=name, name=name, swarm=stage._name, bytes_out=moved[name])
        return web.json_response(messages)

    async def pull(request: web.Request) -> web.Response:
        name = ports[request.url.port]
        assert wire.decode(await request.read()).body == Pull()
        await asyncio.sleep(1.1 * PULL_S)
        weights = np.array([2.0 * (name == "n2"), 0, 0, 0], np.float32)
        payload = encode("float32", weights, np.random.default_rng(0))
        reply = wire.encode(Packet("r", "0" * 16, "ab" * 8, "127.0.0.1:1", 1, Model(120, payload)))
        moved[name] += len(reply)
        return web.Response(body=reply)

    app = web.Application()
    app.add_routes([web.get("/v1/status", status), web.post("/v1/pull", pull)])
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    async with running_stage(tmp_path, scenario(2)) as stage:
        tls = Credentials.observer(SwarmKey.load(tmp_path / "swarm.key")).server_context()
        for place, name in enumerate(moved):
            await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
            stage._ports[name] = runner.addresses[place][1]
            ports[stage._ports[name]] = name
        await come_true(lambda: np.isfinite(stage.sample().distance))
        assert stage.sample().distance == 1.0
        status = [node.status_at for node in stage.nodes]
        await come_true(
            lambda: all(n.status_at > at for n, at in zip(stage.nodes, status, strict=True))
        )
        assert [node.sent for node in stage.nodes] == [2000, 2000]
        assert stage.sample().accuracy.tolist() == [0.9, 0.9]
        stage.kill(1)
        await come_true(lambda: np.isnan(stage.sample().distance))
    await runner.cleanup()


# --- supported features and configuration --------------------------------------------------------


def event(**what: Any) -> dict[str, Any]:
    return {"faults": {"events": [{"at": 1.0, **what}]}}


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"task": "quadratic"}, "task.name is 'quadratic': the engine 'processes' supports tasks"),
        ({"network": {"sees": 3}}, "network.sees is 3: .* cannot limit discovery"),
        ({"churn": {"silent": True}}, "churn.silent is True: .* whose ports then refuse"),
        ({"expect": {"mass_drift": "< 1"}}, "expect.mass_drift is '< 1': .* from outside"),
        ({"adversary": {"attack": "alie"}}, "adversary.attack is 'alie': .* no byzantine nodes"),
        (
            event(disk_full=["n1"]),
            r"faults\.events\.0\.disk_full is \('n1',\): .* cannot fill the disk",
        ),
        (event(torn=0.5), "torn is 0.5: .* cannot cut the power"),
        (event(clock_jump=1), "clock_jump is 1: .* cannot change this device's clock"),
    ],
)
async def test_unsupported_features_are_refused_before_anything_starts(
    tmp_path: Path, changes: dict[str, Any], words: str
) -> None:
    with pytest.raises(ConfigError, match=words + ".*use --engine virtual"):
        await run_processes(scenario(**changes), tmp_path / "run", lambda _: None)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"topology": "rings"}, "did you mean 'ring'"),
        ({"task": {"name": "digits-numpy", "partition": "dirichlet:x"}}, "dirichlet:x"),
        ({"churn": {"absent": ["all"]}}, "at least one must be there"),
    ],
)
def test_invalid_node_configuration_is_refused_too(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        check_supported(scenario(**changes))


@pytest.mark.parametrize(
    ("changes", "needs"),
    [
        ({"network": {"latency_s": 0.01}}, True),
        ({"network": {"nodes": [{"who": 1, "latency_s": 0.1}]}}, True),
        ({"faults": {"corrupt_probability": 0.1}}, True),
        (event(partition=0.5), True),
        ({"churn": {"mode": "on-off", "state": "kept"}}, True),
        ({"network": {"latency_s": 0.002}}, False),
        (event(pause=0.5, until=2.0), False),
        ({"churn": {"mode": "on-off", "state": "lost"}}, False),
    ],
)
def test_the_faulty_network_is_used_only_if_needed(changes: dict[str, Any], needs: bool) -> None:
    assert needs_network(scenario(**changes)) is needs


def test_a_nodes_config_has_its_shard_and_the_given_values() -> None:
    node = {"gossip": {"codec": "int8", "mixing_weight": 0.5}, "train": {"momentum": 0.0}}
    task = {"name": "digits-numpy", "learning_rate": 0.03, "partition": "classes:3", "minimum": 5}
    spec = scenario(12, node=node, task=task, seed=7, topology="ring")
    found = [node_config(spec, place, 0.25) for place in range(12)]
    assert len({one.pop("seed") for one in found}) == 12
    assert found[2] == {
        "bind": "127.0.0.1",
        "interfaces": ["127.0.0.1"],
        "shard": "3/12",
        "partition": "classes:3:min=5",
        "data_seed": 7,
        "topology": "ring",
        "learning_rate": 0.03,
        "step_s": 0.25,
        "gossip": {"codec": "int8", "mixing_weight": 0.5},
        "train": {"momentum": 0.0, "evaluate_every_s": 0.5},
    }
    assert from_mapping({"task": "digits", **found[2]}, DeviceConfig).gossip.codec == "int8"
    rare = scenario(node={"train": {"evaluate_every_s": 7.0}})
    assert node_config(rare, 0, 0.25)["train"] == {"evaluate_every_s": 7.0}


def test_real_nodes_get_the_keys_that_are_set_to_their_usual_values() -> None:
    node = {
        "train": {"cycle_target_s": 0.1, "share_schedule": True, "evaluate_every_s": 2.0},
        "gossip": {"exchanges_per_cycle": 2},
    }
    found = node_config(scenario(node=node), 0, 0.25)
    assert {table: found.get(table) for table in node} == node


async def test_a_restarted_node_is_waited_for_until_it_has_caught_up(tmp_path: Path) -> None:
    async with running_stage(tmp_path, scenario()) as stage:
        await begin(stage, [])
        stage.kill(1)
        assert stage.starting() == []
        stage.start(1)
        assert stage.starting() == ["n2"]
        await come_true(lambda: stage.is_up(1))
        stage.nodes[1].update_status(time.monotonic(), status_reply(measured_ago_s=0.0))
        stage.sample()
        assert stage.starting() == []


async def test_a_node_that_is_paused_while_it_starts_is_still_starting_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stage_processes, "CATCH_UP_S", 0.0)
    async with running_stage(tmp_path, scenario()) as stage:
        await begin(stage, [])
        stage.kill(1)
        stage.start(1)
        assert stage.starting() == ["n2"]
        await come_true(lambda: stage.is_up(1))
        resume = stage.pause(1)
        resume()
        assert (stage.starting(), stage.state(1)) == (["n2"], "starting")


async def test_a_node_that_answers_is_waited_for_until_it_trains_and_else_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stage_processes, "CATCH_UP_S", 0.0)
    async with running_stage(tmp_path, scenario()) as stage:
        await begin(stage, [])
        stage.kill(1)
        stage.start(1)
        await come_true(lambda: stage.is_up(1))
        stage.nodes[1].update_status(time.monotonic(), status_reply(state="starting", cycles=0))
        stage.sample()
        assert stage.starting() == ["n2"]
        monkeypatch.setattr(stage_processes, "STARTING_S", 0.0)
        assert (stage.starting(), stage.unready()) == ([], ["n2"])
        stage.nodes[1].update_status(time.monotonic(), status_reply())
        assert stage.unready() == []


async def test_a_missing_trace_leaves_no_guard_process(tmp_path: Path) -> None:
    before = set(psutil.Process().children())
    with pytest.raises(ConfigError, match="cannot be read"):
        await run_processes(scenario(compute={"distribution": "trace", "trace": "no"}), tmp_path)
    assert set(psutil.Process().children()) <= before


@pytest.mark.parametrize(("steps_s", "stalls"), [(0.1, [2, 20]), (0.4, [0.5, 5])])
def test_slow_steps_excuse_a_stall_in_proportion_and_waiting_does_not(steps_s, stalls):
    events = Recorder(2, lambda: 0)
    events.cycles[:] = 10
    events.training_s[:] = 10 * steps_s
    events.stalls[:] = 2, 20
    assert bool(stalls_by_progress(events, 0.1)) == (steps_s > 0.1)
    assert events.stalls == pytest.approx(stalls)
