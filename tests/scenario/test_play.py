"""The director applies churn and faults at the right time to the right nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.scenario.engine.stage import Stage, Undo
from p2pfl.scenario.play import expected_s, fault
from p2pfl.scenario.replay import EventLog
from p2pfl.scenario.sim_engine.learners import Learners
from p2pfl.scenario.sim_engine.stage_sim import SimulatedStage, Simulation
from p2pfl.scenario.spec import FAULTS, FaultEvent, FaultKind, Scenario
from p2pfl.scenario.trace import Presence, Trace
from p2pfl.sim.world import World
from tests.tiers import extended_case

SECONDS = 20
Probe = Callable[[World], Any]


def scenario(nodes: int = 5, **values: Any) -> Scenario:
    whole = {
        "nodes": nodes,
        "seed": 3,
        "task": {"name": "averaging", "size": 3},
        "duration": {"seconds": float(SECONDS)},
        "node": {"train": {"cycle_min_s": 1.0}, "checkpoint_every_s": 1.0},
        "measure": {"samples": SECONDS},  # one sample a second
    }
    return Scenario.model_validate(whole | values)


def run(spec: Scenario, probes: dict[float, Probe] | None = None) -> tuple[Trace, list[Any]]:
    """The trace, and the results of the probes in order of time."""
    simulation, found = Simulation(spec, Learners(spec), EventLog()), []

    async def script() -> None:
        for at, probe in sorted((probes or {}).items()):
            simulation.world.loop.call_at(at, lambda g=probe: found.append(g(simulation.world)))
        await simulation.script()

    simulation.world.play(script)
    trace = simulation.trace(0.0)
    assert trace.deaths == {}
    return trace, found


def presence(trace: Trace, node: int) -> str:
    """A letter a second: A(bsent), U(p), P(aused), D(own)."""
    return "".join(Presence(value).name[0] for value in trace.presence[:, node])


def marks(trace: Trace) -> list[tuple[float, float | None, str, tuple[int, ...], str]]:
    return [(mark.at, mark.until, mark.text, mark.nodes, mark.kind) for mark in trace.marks]


# --- churn ---------------------------------------------------------------------------------------


def test_nodes_are_killed_stopped_and_started_when_the_scenario_says_so() -> None:
    churn = {
        "absent": 2,
        "events": [
            {"at": 3.5, "kill": ["n1"]},
            {"at": 3.5, "stop": ["n2"]},
            {"at": 8.5, "start": ["n1", "n2", "n5"]},
        ],
    }
    at_once: dict[float, Probe] = {3.5001: lambda w: [m.presence.name for m in w.hosts[:2]]}
    trace, found = run(scenario(churn=churn), at_once)
    assert found == [["DOWN", "UP"]], "a stopped node first announces that it leaves"
    assert presence(trace, 0) == presence(trace, 1) == "UUUU" + "DDDDD" + "U" * 12
    assert presence(trace, 3) == "A" * 21
    assert presence(trace, 4) == "A" * 9 + "U" * 12
    assert marks(trace)[2] == (8.5, None, "n1, n2, n5 started", (0, 1, 4), "start")
    assert trace.done == {"killed": 1, "asked to stop": 1, "started again": 2, "joined late": 1}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("ready_s", "last_share", "seconds"),
    [(10.5, 0.1, 20), (19.5, 0.1, 24), extended_case(41.5, 0.1, 52), (40.5, 1.0, 60)],
)
def test_a_run_is_extended_so_that_a_slow_start_stays_out_of_the_final_figures(
    monkeypatch: pytest.MonkeyPatch, ready_s: float, last_share: float, seconds: float
) -> None:
    monkeypatch.setattr(SimulatedStage, "starting", lambda stage: ["n2"] * (stage.now() < ready_s))
    trace, _ = run(scenario(measure={"samples": SECONDS, "last_share": last_share}))
    assert trace.seconds == seconds
    assert any("waiting for n2" in note for note in trace.notes) == (seconds > SECONDS)


@pytest.mark.extended
@pytest.mark.parametrize(("step_s", "is_extended"), [(0.01, False), (0.5, True)])
def test_a_slow_run_goes_on_until_it_has_its_steps_after_the_last_event(step_s, is_extended):
    churn = {"events": [{"at": 3.5, "kill": ["n1"]}, {"at": 8.5, "start": ["n1"]}]}
    duration = {"seconds": float(SECONDS), "settle_steps": 50}
    trace, _ = run(scenario(churn=churn, duration=duration, compute={"step_s": step_s}))
    assert (trace.seconds > SECONDS) == is_extended
    assert trace.age[-1].min() >= trace.age[9].max() + 50


def test_a_run_does_not_wait_for_steps_that_nobody_takes():
    churn = {"events": [{"at": 3.5, "kill": 1.0}]}
    trace, _ = run(scenario(churn=churn, duration={"seconds": 20.0, "settle_steps": 50}))
    assert any("60 s longer, for 0 of 50 steps" in note for note in trace.notes)


def test_a_count_or_share_is_drawn_from_running_nodes() -> None:
    events = [{"at": 3.5, "kill": 2}, {"at": 5.5, "kill": 1.0}, {"at": 7.5, "start": 2}]
    trace, _ = run(scenario(churn={"events": events}))
    first, second, third = (set(mark.nodes) for mark in trace.marks)
    assert (len(first), second, len(third)) == (2, set(range(5)) - first, 2)


@pytest.mark.extended
def test_the_disk_of_a_node_that_is_up_is_not_emptied() -> None:
    """Names select nodes whether up or not, but only those that are down are started."""
    events = [{"at": 3.5, "kill": ["n1"]}, {"at": 5.5, "start": ["n1", "n2"], "lost_state": True}]
    ids: Probe = lambda world: [m.disk.node for m in world.hosts[:2]]  # noqa: E731
    trace, (before, after) = run(scenario(churn={"events": events}), {3.0: ids, 6.0: ids})
    assert before[0] != after[0]
    assert before[1] == after[1] != ""
    assert marks(trace)[-1][2] == "n1 started"


@pytest.mark.extended
def test_random_churn_is_counted_but_not_marked_and_ends_when_it_is_to_end() -> None:
    churn = {"mode": "on-off", "session_s": 2.0, "offline": 0.5, "state": "kept", "ends_s": 12.0}
    trace, _ = run(scenario(churn=churn))
    assert marks(trace) == []
    assert trace.done["fell asleep"] > 5
    assert (trace.presence == Presence.PAUSED).any()
    assert (trace.presence[13:] == Presence.UP).all()


@pytest.mark.extended
def test_random_churn_restores_only_the_nodes_it_removed() -> None:
    churn = {"mode": "on-off", "session_s": 1.0, "offline": 0.5, "ends_s": 15.0}
    trace, _ = run(scenario(churn={**churn, "events": [{"at": 0.01, "kill": ["n1"]}]}))
    assert set(presence(trace, 0)[1:]) == {"D"}


@pytest.mark.slow
def test_a_pause_does_not_wake_a_node_that_churn_put_to_sleep(tmp_path: Any) -> None:
    file = tmp_path / "churn.csv"
    file.write_text("node,at,up\nn1,2.5,0\nn1,12.5,1\n")
    faults = {"events": [{"at": 4.5, "until": 6.5, "pause": ["n1", "n2"]}]}
    churn = {"mode": "trace", "trace": str(file), "state": "kept"}
    trace, _ = run(scenario(churn=churn, faults=faults))
    assert presence(trace, 0) == "UUU" + "P" * 10 + "U" * 8
    assert presence(trace, 1) == "U" * 5 + "PP" + "U" * 14


# --- faults --------------------------------------------------------------------------------------


def _cut(world: World) -> list[tuple[int, int]]:
    """Pairs of nodes whose link is cut."""
    ways, machines = world.network.links, world.hosts
    return [
        (a.place, b.place)
        for a in machines
        for b in machines
        if any(way.is_cut for way in ways.between(a.address, b.address))
    ]


@pytest.mark.extended
def test_a_partition_is_islands_and_a_cut_has_one_direction() -> None:
    events = [
        {"at": 2.5, "until": 4.5, "partition": [["n1"], ["n2", "n3"]]},
        {"at": 6.5, "one_way": [["n1"], ["n2", "n3"]]},
    ]
    probes: dict[float, Probe] = dict.fromkeys((3.0, 5.0, 19.0), _cut)
    trace, (during, after, cut) = run(scenario(faults={"events": events}), probes)
    islands = [{0}, {1, 2}, {3, 4}]
    assert during == [
        (a, b) for a in range(5) for b in range(5) if not any({a, b} <= one for one in islands)
    ]
    assert after == []
    assert cut == [(0, 1), (0, 2)], "without an end it stays"
    assert [mark[2:] for mark in marks(trace)] == [
        ("partition: n1 | n2, n3 | n4, n5", (), "partition"),
        ("n1 → n2, n3 cut", (0, 1, 2), "one_way"),
    ]


@pytest.mark.extended
def test_held_messages_pile_up_and_overlapping_faults_are_repaired_one_by_one() -> None:
    hold = [["n1"], ["n2"]]
    events = [
        {"at": 2.5, "until": 6.5, "hold": hold},
        {"at": 2.5, "until": 4.5, "hold": hold},
        {"at": 4.2, "until": 8.0, "partition": [["n1"]]},
    ]
    count: Probe = lambda world: len(list(world.network.links))  # noqa: E731
    held: Probe = lambda world: sum(len(w.held or ()) for w in world.network.links)  # noqa: E731
    spec = scenario(topology="full", faults={"events": events})
    assert run(spec, dict.fromkeys((4.3, 5.0, 7.0, 9.0), count))[1] == [6, 4, 2, 0]
    early, late = run(spec, dict.fromkeys((2.6, 4.1), held))[1]
    assert early < late


@pytest.mark.extended
def test_disks_are_full_for_a_while_power_is_cut_once_and_clocks_leap() -> None:
    events = [
        {"at": 2.5, "until": 5.5, "disk_full": ["n1"]},
        {"at": 7.6, "torn": ["n2"]},
        {"at": 3.5, "clock_jump": ["n3"], "by_s": 100.0},
        {"at": 4.5, "clock_jump": ["n3"], "by_s": 10.0},
    ]
    full: Probe = lambda world: world.hosts[0].disk.is_full  # noqa: E731
    probes: dict[float, Probe] = {
        3.0: full,
        6.0: full,
        19.0: lambda world: (world.hosts[2].clock_ahead_s, world.hosts[1].disk.torn),
    }
    trace, found = run(scenario(faults={"events": events}), probes)
    assert found == [True, False, (110.0, 1)]
    assert presence(trace, 1)[-1] == "D"
    assert [text for _, _, text, _, _ in marks(trace)] == [
        "disks of n1 full",
        "clocks of n3 jump by 100 s",
        "clocks of n3 jump by 10 s",
        "power of n2 cut in their next checkpoint",
    ]


@pytest.mark.slow
def test_links_differ_where_the_scenario_says_so() -> None:
    network = {
        "nodes": [{"who": ["n1", "n2"], "latency_s": 0.3, "up_bytes_per_s": 1e6}],
        "links": [{"from": ["n3"], "to": ["n4"], "blocked": True}],
    }
    probes: dict[float, Probe] = {
        1.0: lambda w: [(m.latency_s, m.up_bytes_per_s, m.down_bytes_per_s) for m in w.hosts],
        2.0: _cut,
    }
    _, (hosts, cut) = run(scenario(network=network), probes)
    assert hosts == [(0.3, 1e6, None)] * 2 + [(None, None, None)] * 3
    assert cut == [(2, 3)]


def test_marks_abbreviate_large_and_empty_selections() -> None:
    events = [{"at": 1.5, "start": 2}, {"at": 2.5, "kill": ["n1-n8"]}]
    trace, _ = run(scenario(9, churn={"events": events}))
    assert [text for _, _, text, _, _ in marks(trace)] == ["nobody started", "8 nodes killed"]


@pytest.fixture
def blink() -> Iterator[None]:
    """A kind of fault that only this test knows."""

    @fault("blink", FaultKind("they crash and start again", "{0} blink", until="never"))
    def blink(stage: Stage, _: FaultEvent, nodes: Sequence[int]) -> Undo:
        for place in nodes:
            stage.kill(place)
            stage.start(place)
        return lambda: None

    yield
    del FAULTS["blink"]


@pytest.mark.extended
@pytest.mark.usefixtures("blink")
def test_a_new_kind_of_fault_is_one_function() -> None:
    trace, (starts,) = run(
        scenario(faults={"events": [{"at": 4.5, "blink": ["n2"]}]}),
        {5.0: lambda world: [machine.starts for machine in world.hosts]},
    )
    assert starts == [1, 2, 1, 1, 1]
    assert marks(trace) == [(4.5, None, "n2 blink", (1,), "blink")]


@pytest.mark.parametrize(
    ("step_s", "expected"),
    [
        ([0.01, 0.01], 10 * 0.1),  # ten steps fill a target of 0.1 s
        ([0.5], 10 * 0.5),  # one step is all it takes
        ([0.001], 10 * 0.1),  # at most 20 steps of 1 ms, and the wait for cycle_min_s
        ([0.1, 0.5], 10 * 2 / (1 / 0.1 + 1 / 0.5)),
    ],
)
def test_the_duration_of_cycles_is_predicted(step_s: list[float], expected: float) -> None:
    assert expected_s(10, NodeConfig(), np.array(step_s)) == pytest.approx(expected)
