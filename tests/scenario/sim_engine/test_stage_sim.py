"""A scenario in virtual time: how long it runs, what is sampled, and replays."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.scenario.play import play
from p2pfl.scenario.replay import LOG, Diverged, EventLog, read
from p2pfl.scenario.sim_engine.learners import Learners
from p2pfl.scenario.sim_engine.stage_sim import Simulation, simulate
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import STALENESS_EDGES, Presence, Progress

AVERAGING: dict[str, Any] = {
    "task": {"name": "averaging", "size": 6},
    "node": {"train": {"cycle_min_s": 0.2}, "checkpoint_every_s": 0.5},
    "duration": {"seconds": 10.0},
    "measure": {"samples": 40},
}


def scenario(**values: Any) -> Scenario:
    whole = {
        "name": "small",
        "nodes": 4,
        "seed": 1,
        "task": {"name": "quadratic", "size": 5},
        "duration": {"seconds": 4.0},
        "node": {"train": {"cycle_min_s": 0.2}},
        "measure": {"samples": 8},
    }
    return Scenario.model_validate(whole | values)


@pytest.mark.slow
def test_a_trace_has_every_array_in_its_shape() -> None:
    trace = simulate(scenario())
    assert trace.times == pytest.approx(np.linspace(0, 4, 9))
    for name in ("presence", "accuracy", "cycles", "age", "peers", "sent", "messages"):
        assert getattr(trace, name).shape == (9, 4), name
    for name in ("distance", "pending", "drift", "optimum"):
        assert getattr(trace, name).shape == (9,), name
    assert trace.staleness.shape == (len(STALENESS_EDGES),)
    assert trace.stalls.shape == (4,)
    assert (trace.presence == Presence.UP).all()
    assert np.isnan(trace.accuracy).all(), "quadratics have none"
    assert np.isnan(trace.drift).all(), "and they learn"
    assert trace.optimum[-1] < trace.optimum[0] / 2
    assert trace.peers[-1].tolist() == [3, 3, 3, 3]
    assert trace.staleness.sum() > 0
    assert trace.outcomes["flow"] > 0
    assert trace.steps >= trace.cycles[-1].sum() > 40
    assert trace.notes == ()
    for rising in (trace.cycles, trace.sent, trace.messages):
        assert (np.diff(rising, axis=0) >= 0).all()


def test_a_run_in_cycles_ends_when_the_mean_node_has_done_them_or_nobody_trains() -> None:
    trace = simulate(scenario(duration={"cycles": 12}))
    assert trace.cycles[-2].mean() < 12 <= trace.cycles[-1].mean() < 15
    churn = {"events": [{"at": 0.5, "kill": ["all"]}]}
    dead = simulate(scenario(duration={"cycles": 12}, churn=churn))
    assert dead.notes[0].startswith("ended after ")
    assert "of 12 cycles" in dead.notes[0]


@pytest.mark.extended
def test_reporting_progress_changes_nothing() -> None:
    updates: list[Progress] = []
    spec = scenario(faults={"events": [{"at": 1.0, "until": 2.0, "pause": ["n2"]}]})
    watched = simulate(spec, updates.append)
    done = [progress.done for progress in updates]
    assert done == sorted(done)
    assert (done[0], done[-1]) == (0.0, 1.0)
    assert [p.message for p in updates if p.message] == ["n2 frozen", "over: n2 frozen"]
    last = updates[-1]
    assert (last.seconds, last.mean, last.up) == (4.0, None, 4)
    assert last.distance is not None
    assert [node.state for node in last.nodes] == ["training"] * 4
    seldom = spec.model_copy(update={"measure": scenario(measure={"samples": 5}).measure})
    assert simulate(spec).event_hash == watched.event_hash == simulate(seldom).event_hash


@pytest.mark.extended
def test_a_run_can_be_replayed_and_another_one_diverges(tmp_path: Path) -> None:
    path = tmp_path / LOG
    trace = simulate(scenario(), events=path)
    assert sum(1 for _ in read(path)) == trace.events
    assert simulate(scenario(), recorded=read(path)).event_hash == trace.event_hash
    with pytest.raises(Diverged, match="event 1 differs"):
        simulate(scenario(seed=2), recorded=read(path))
    spec = scenario(faults={"events": [{"at": 2.0, "clock_jump": ["n2"]}]})
    with pytest.raises(Diverged, match=r"differs: 2\.\d+ s, node \d"):  # deep inside a node
        simulate(spec, recorded=read(path))


@pytest.mark.extended
def test_a_simulation_inside_a_running_event_loop_gives_the_same_result() -> None:
    async def inside() -> str | None:
        return play(scenario()).event_hash

    assert asyncio.run(inside()) == play(scenario()).event_hash


def test_a_task_that_cannot_be_used_is_a_clear_error() -> None:
    with pytest.raises(ConfigError, match="cannot hold all 10 classes"):
        simulate(scenario(task={"name": "digits-numpy", "partition": "classes:1"}))


def test_a_lone_node_trains_alone() -> None:
    trace = simulate(scenario(nodes=1))
    assert trace.cycles[-1, 0] > 10
    assert np.isnan(trace.distance).all()
    assert trace.links == ()


# --- samples ------------------------------------------------------------------------------------


@pytest.mark.extended
def test_the_first_sample_measures_the_initial_weights() -> None:
    trace = simulate(scenario(**AVERAGING))
    initial = Learners(scenario(**AVERAGING)).initial
    assert initial is not None
    points = initial.astype(np.float64)
    spread = np.sqrt(((points - points.mean(axis=0)) ** 2).sum(axis=1).mean())
    assert trace.distance[0] == pytest.approx(spread)
    assert trace.drift[0] == pytest.approx(0, abs=1e-6)
    assert not trace.cycles[0].any()


@pytest.mark.extended
def test_flows_under_way_and_lost_replies_are_accounted_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With a latency of two cycles there is always something on its way."""
    lossy = scenario(**AVERAGING, network={"loss_probability": 0.3, "latency_s": 0.4})
    trace = simulate(lossy)
    assert trace.distance[-1] < trace.distance[0] / 3
    assert trace.pending.max() > 0
    assert trace.drift.max() < 1e-6
    monkeypatch.setattr("p2pfl.scenario.sim_engine.stage_sim._flows_in_flight", lambda *_: iter(()))
    assert simulate(lossy).drift.max() > 0.1


@pytest.mark.extended
def test_drift_counts_down_nodes_by_checkpoint_and_absent_ones_by_initial_weights() -> None:
    churn = {"absent": 1, "events": [{"at": 5.0, "stop": ["n1"]}]}
    trace = simulate(scenario(**AVERAGING, churn=churn))
    assert trace.drift[-1] < 1e-6
    assert np.isnan(trace.age[-1, [0, 3]]).all()
    assert np.isfinite(trace.age[-1, [1, 2]]).all()
    crash = {"events": [{"at": 0.45, "kill": ["n1"]}, {"at": 4.0, "start": ["n1"]}]}
    trace = simulate(scenario(**AVERAGING, churn=crash))
    assert trace.drift[-1] > 1e-3, "it went back behind exchanges"
    assert (np.diff(trace.sent, axis=0) >= 0).all(), "traffic of all incarnations is counted"


def test_consensus_distance_counts_only_running_nodes() -> None:
    nobody = simulate(scenario(churn={"events": [{"at": 0.05, "kill": ["n2-n4"]}]}))
    assert np.isfinite(nobody.distance[0])
    assert np.isnan(nobody.distance[1:]).all(), "one alone is no swarm"


@pytest.mark.extended
def test_sampling_changes_nothing_and_takes_no_time() -> None:
    spec = scenario(**AVERAGING, network={"latency_sigma": 0.5})
    log = EventLog()
    simulation = Simulation(spec, Learners(spec), log)
    stage = simulation.run._stage

    async def script() -> None:
        for number in range(1, 60):
            simulation.world.loop.call_at(number / 7, stage.sample)
        await simulation.script()

    simulation.world.play(script)
    assert log.digest() == simulate(spec).event_hash
