"""Outbound-only nodes and members without data in scenarios."""

from __future__ import annotations

import pytest
from pydantic import ValidationError

from p2pfl.errors import ConfigError
from p2pfl.scenario.play import play
from p2pfl.scenario.sim_engine.stage_sim import simulate
from tests.scenario.sim_engine.test_stage_sim import scenario

TASK = {"name": "digits-numpy", "partition": "classes:4", "no_data": "n1"}
NETWORK = {"outbound_only": "n2", "sites": [["n3-n4"]]}


@pytest.mark.extended
def test_sites_learn_each_others_classes_through_a_member_without_data():
    trace = simulate(scenario(task=TASK, network=NETWORK, duration={"seconds": 10.0}))
    assert trace.accuracy[-1].min() > 0.8
    assert list(trace.peers[-1]) == [3, 3, 3, 3]
    assert trace.cycles[-1][0] == 0


@pytest.mark.slow
def test_without_a_reachable_member_sites_stay_apart():
    trace = simulate(scenario(network={"outbound_only": "n1-n2", "sites": [["n3-n4"]]}))
    assert list(trace.peers[-1]) == [0, 0, 1, 1]


@pytest.mark.parametrize(
    ("values", "why"),
    [
        ({"network": {"outbound_only": 2}}, "expected names and ranges"),
        ({"network": {"sites": [["n9"]]}}, "n9"),
        ({"task": TASK | {"no_data": "all"}}, "nobody would train"),
        ({"task": {"name": "averaging", "no_data": "n1"}}, "needs a task with data"),
    ],
)
def test_a_wrong_choice_of_nodes_is_refused(values, why):
    with pytest.raises(ValidationError, match=why):
        scenario(**values)


def test_real_processes_have_no_nats():
    with pytest.raises(ConfigError, match="has no NATs; use --engine virtual"):
        play(scenario(task={"name": "digits-numpy"}, network=NETWORK), engine="processes")
