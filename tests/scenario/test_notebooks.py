"""Scenarios made of what a notebook has: objects, data frames, and rules in cells."""

import pytest

from p2pfl import Scenario
from p2pfl.core.exchange import staleness_rules
from p2pfl.errors import ConfigError
from tests.build.test_service import DATA, points


@pytest.fixture
def rules():
    yield staleness_rules.RULES
    staleness_rules.RULES.pop("of-a-cell", None)


def test_a_task_object_is_simulated_with_any_seed():
    task = {"name": points(), "partition": "iid"}
    scenario = Scenario(nodes=2, task=task, duration={"seconds": 1})
    assert scenario.run(seed=3).figures["mean_accuracy"] > 0.9
    with pytest.raises(ConfigError, match="task file"):
        scenario.run(engine="processes")


@pytest.mark.slow
def test_simulated_nodes_begin_empty_and_get_data_when_the_test_gives_them(swarm):
    task = points(train_data=([], []), reload_every_s=0.2, owners=[0] * 200)
    nodes = swarm(task, nodes=2, partition="owners")
    nodes.run(1)
    task.train_data = DATA
    nodes.run(2)
    assert nodes.accuracy > 0.9
    assert not nodes.trace.cycles[nodes.trace.times <= 1].any()
    assert (nodes.trace.cycles[-1] > 0).tolist() == [True, False]


@pytest.mark.slow
def test_a_plot_shows_without_pyplot():
    pytest.importorskip("matplotlib", reason="matplotlib is missing")
    figure = Scenario(nodes=2, task=points(), duration={"seconds": 0.3}).run().plot()
    assert figure._repr_png_().startswith(b"\x89PNG")


def test_a_cell_replaces_its_own_rule_but_no_built_in_one(rules):
    def run(name, weight):
        cell = compile(f"rule({name!r})(lambda lag: {weight})", f"kernel/{weight}.py", "exec")
        exec(cell, {"rule": staleness_rules.rule})

    run("of-a-cell", 1)
    run("of-a-cell", 0.25)
    assert rules["of-a-cell"](None) == 0.25
    with pytest.raises(ValueError, match="already"):
        run("hinge", 1)


@pytest.mark.extended
def test_a_rule_gets_cycles_also_from_a_node_that_has_just_restarted(swarm, rules):
    lags = []
    staleness_rules.rule("of-a-cell")(lambda lag: lags.append(lag.missed) or 0.5)
    nodes = swarm(points(), nodes=3, node={"gossip": {"staleness_rule": "of-a-cell"}})
    nodes.run(1)
    nodes.kill("n2", "n3")
    nodes.run(2)
    nodes.heal()
    nodes.run(1)
    assert 5 < max(lags) <= nodes.trace.cycles[-1].sum()  # an age includes the peers' steps


@pytest.mark.slow
def test_an_adjacency_frame_is_read_by_its_names():
    pandas = pytest.importorskip("pandas", reason="pandas is missing")
    names = ["n2", "n3", "n1"]
    frame = pandas.DataFrame([[0, 1, 1], [1, 0, 0], [1, 0, 0]], names, names)

    def links(topology):
        return Scenario(nodes=3, topology=topology, duration={"seconds": 1}).topology

    pairs = [("n2", "n3"), ("n2", "n1")]
    for alike in frame, frame[sorted(names)], frame.reset_index(drop=True), pandas.DataFrame(pairs):
        assert links(alike) == links(pairs)
    with pytest.raises(ValueError, match="same names"):
        links(frame.rename(columns={"n1": "n4"}))
