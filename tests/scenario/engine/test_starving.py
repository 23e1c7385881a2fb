"""The fault `starve`, in the simulator."""

from __future__ import annotations

import sched
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError
from p2pfl.scenario.engine.caveats import caveats_of_run
from p2pfl.scenario.engine.starving import Starving
from p2pfl.scenario.trace import Presence
from p2pfl.testing import Swarm

QUADRATIC = {"name": "quadratic", "size": 4}
NEVER_IDLE = {"train": {"cycle_min_s": 0.001}}


def loop(rank, world_size):
    weights = np.zeros(4, np.float32)
    with p2pfl.join("starving", weights) as swarm:
        while True:
            weights = swarm.mix(weights + np.float32(0.01))


def steps_between(nodes, since, until):
    ends = nodes.trace.cycle_ends
    ends = ends[(ends[:, 0] > since) & (ends[:, 0] <= until)]
    return np.bincount(ends[:, 1].astype(int), ends[:, 2], len(nodes.trace.names))


@pytest.mark.ci_cases("1-0.4-cues")
@pytest.mark.slow
@pytest.mark.parametrize("work", [QUADRATIC, "digits-numpy", loop], ids=["plain", "cues", "loop"])
@pytest.mark.parametrize(("every_s", "step_s"), [(0.1, 0.02), (2, 0.02), (1, 0.4)])
def test_a_starved_node_takes_its_share_of_the_steps_until_it_is_healed(work, every_s, step_s):
    only_steps = {"step_s": step_s, "jitter": 0, "overhead": 0}  # answers would use the share too
    nodes = Swarm(work, 2, compute=only_steps, node=NEVER_IDLE)
    nodes.run(1)
    nodes.starve("n2", cpu_share=0.2, every_s=every_s)
    nodes.run(10)
    nodes.heal()
    nodes.run(4)
    fast, starved = steps_between(nodes, 1, 11.001)
    assert starved == pytest.approx(0.2 * fast, rel=0.2, abs=1)
    fast, healed = steps_between(nodes, 12, 15)
    assert healed == pytest.approx(fast, rel=0.2)
    assert (nodes.trace.presence[1:] == Presence.UP).all()
    assert "n2 starved, at 20 % of the processor at 1 s" in repr(nodes)


def test_bursts_stall_a_node_for_the_rest_of_their_period_and_a_steady_share_does_not():
    stalls = {}
    for every_s in (0.1, 3):
        nodes = Swarm(QUADRATIC, 2)
        nodes.run(1)
        nodes.starve("n2", cpu_share=0.25, every_s=every_s)
        nodes.run(6)
        stalls[every_s] = nodes.trace.stalls[1]
    assert stalls[0.1] < 0.6
    assert 2.25 <= stalls[3] < 2.8


@pytest.mark.ci_cases
@pytest.mark.parametrize("work", [QUADRATIC, pytest.param(loop, marks=pytest.mark.slow)])
@pytest.mark.parametrize("how", ["kill", "stop"])
def test_a_device_stays_starved_when_its_node_ends_in_a_stall_and_starts_again(work, how):
    events = [{"at": 1.5, how: "n2"}, {"at": 1.9, "start": "n2"}]
    starve = {"at": 1, "starve": "n2", "cpu_share": 0.25, "every_s": 1}
    nodes = Swarm(work, 2, churn={"events": events}, faults={"events": [starve]}, node=NEVER_IDLE)
    nodes.run(6.5)
    fast, starved = steps_between(nodes, 2.5, 6.5)
    assert starved == pytest.approx(0.25 * fast, rel=0.3)


def test_a_burst_ends_no_pause_and_the_end_of_a_pause_ends_no_stall():
    events = [
        {"at": 1, "starve": "n2", "cpu_share": 0.5, "every_s": 2},
        {"at": 1.5, "until": 3.2, "pause": "n2"},
    ]
    nodes = Swarm(QUADRATIC, 2, faults={"events": events})
    nodes.run(5)
    assert steps_between(nodes, 1, 3.99)[1] == 0 < steps_between(nodes, 3.99, 5)[1]


def test_late_timers_do_not_give_a_node_more_than_its_share():
    now = stalled_s = 0.0

    def sleep(seconds):
        nonlocal now
        now += seconds + 0.005 * (seconds > 0)

    def stall(index):
        def end(since=now):
            nonlocal stalled_s
            stalled_s += now - since

        return end

    timers = sched.scheduler(lambda: now, sleep)
    stage = SimpleNamespace(
        now=lambda: now, stall=stall, at=lambda s, do: timers.enterabs(s, 0, do)
    )
    timers.enterabs(20, 0, Starving(stage, 0, 0.03, 0.1).end)
    timers.run()
    assert 1 - stalled_s / 20 == pytest.approx(0.03, rel=0.05)


@pytest.mark.parametrize("keys", [{"cpu_share": 0}, {"cpu_share": 5}, {"every_s": 0}])
def test_a_share_or_a_period_out_of_bounds_is_named(keys):
    nodes = Swarm(QUADRATIC, 2)
    nodes.starve("n2", **keys)
    nodes.run(1)
    with pytest.raises(ConfigError, match=next(iter(keys))):
        _ = nodes.peers


@pytest.mark.parametrize(("step_s", "is_noted"), [(0.005, False), (0.1, True)])
def test_real_steps_that_outlast_a_burst_get_a_note(step_s, is_noted):
    nodes = Swarm(QUADRATIC, 2, compute={"step_s": step_s})
    nodes.starve("n2")
    nodes.run(0.5)
    notes = caveats_of_run(replace(nodes.trace, engine="processes"))
    assert any("more than its share" in note for note in notes) == is_noted


def test_a_share_beside_another_fault_gets_a_note():
    nodes = Swarm(QUADRATIC, 2, faults={"events": [{"at": 0, "torn": "n2", "cpu_share": 0.5}]})
    nodes.run(0.5)
    assert any("cpu_share does nothing" in note for note in nodes.trace.notes)
