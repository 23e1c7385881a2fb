"""What a scenario script does: it gives graphs, changes them in mid-run, and reads a result."""

import math
import runpy
from itertools import combinations
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from p2pfl.core import topology
from p2pfl.errors import ConfigError
from p2pfl.scenario import Scenario
from p2pfl.scenario.engine.injectors import INJECTORS, fault
from p2pfl.scenario.load import dump, load, topology_rule, topology_rules
from p2pfl.scenario.output.report import recording
from p2pfl.scenario.spec import FAULTS, FaultKind
from tests.tiers import extended_case

PATH = nx.path_graph(4)
LINE = {("n1", "n2"), ("n2", "n3"), ("n3", "n4")}
STAR = {("n1", "n2"), ("n1", "n3"), ("n1", "n4")}


def small(*events, seconds=0.5, **keys):
    usual = {"nodes": 4, "task": "averaging", "measure": {"samples": 4}}
    return Scenario(duration={"seconds": seconds}, faults={"events": events}, **usual | keys)


@pytest.fixture
def own_topology():
    yield topology.rule("own")
    topology.RULES.pop("own", None)


def line(place, members):
    return [other for other in (place - 1, place + 1) if 0 <= other < len(members)]


@pytest.mark.parametrize(
    "given",
    [
        PATH,
        PATH.edges,
        PATH.to_directed(),
        nx.grid_2d_graph(1, 4),
        LINE,
        [(8, 9), (9, 10), (10, 9), (10, 11)],
        np.array(PATH.edges),
        nx.to_numpy_array(PATH),
        (nx.to_numpy_array(PATH) + np.eye(4)).astype(bool).tolist(),
    ],
)
def test_every_form_of_a_graph_gives_the_same_links_and_can_be_stored(given):
    scenario = small(topology=given)
    assert set(topology_rule(scenario).links) == LINE
    assert Scenario(**dump(scenario)) == scenario


def test_a_file_is_given_as_a_path_and_that_of_an_event_is_found_beside_the_scenario(tmp_path):
    nx.write_graphml(PATH, tmp_path / "line.graphml")
    assert set(topology_rule(small(topology=tmp_path / "line.graphml")).links) == LINE
    text = "nodes=4\nduration.seconds=2\nfaults.events=[{at=1,topology='line.graphml'}]"
    (tmp_path / "it.toml").write_text(text)
    assert set(topology_rules(load(str(tmp_path / "it.toml")))[1].links) == LINE


@pytest.mark.parametrize(
    ("given", "words"),
    [
        (nx.DiGraph(LINE), "must be mutual"),
        (np.triu(np.ones((4, 4))), "must be mutual"),
        (nx.compose(PATH, nx.empty_graph(5)), "vertex 4 has no link"),
        ([(0, 1), (2, 3)], "cannot be reached"),
        ([], "at least one link"),
        (nx.path_graph(5), "links 5 nodes"),
        ("rign", "did you mean 'ring'"),
        *(
            (wrong, "a list of pairs or a square matrix")
            for wrong in (3, {0: [1]}, ["n1", "n2"], np.ones((4, 3)), np.full((4, 4), np.nan))
        ),
    ],
)
def test_a_graph_that_cannot_be_used_is_refused_also_in_an_event(given, words):
    with pytest.raises((ValueError, ConfigError), match=words):
        small(topology=given).run()
    with pytest.raises((ValueError, ConfigError), match=words):
        small({"at": 0.1, "topology": given}).run()


def test_weights_of_links_are_not_silently_dropped(caplog):
    small(topology=nx.to_numpy_array(PATH) / 3)
    assert "weights of its links are not used" in caplog.text


def test_an_event_changes_the_topology_for_a_while_also_for_a_node_that_restarts():
    restart = {"events": [{"at": 0.4, "stop": "n4"}, {"at": 0.8, "start": "n4"}]}
    event = {"at": 0.5, "until": 1.5, "topology": "star"}
    result = small(event, seconds=2, topology=PATH, churn=restart).run()
    assert set(result.graph(until=0.5).edges) == set(result.graph(since=1.55).edges) == LINE
    assert set(result.graph(0.55, 1.5).edges) == STAR
    assert len(result.trace.links) == len(LINE | STAR)
    first, second, _ = recording(result.trace, "")["links_since"]
    assert (0, 3) in set(second[1]) - set(first[1])


def test_the_trace_has_no_link_that_nobody_used():
    exact = {"repair_topology": False}
    result = small({"at": 0, "topology": PATH}, churn={"absent": "n2"}, node=exact).run()
    assert result.trace.links == ((2, 3),)
    assert result.graph().size("exchanges") == result.trace.outcomes["flow"]


def test_nodes_follow_a_rule_that_a_fault_has_changed(own_topology, monkeypatch):
    everybody = []
    own_topology(lambda place, members: everybody or line(place, members))
    monkeypatch.setitem(FAULTS, "widen", FaultKind("all are linked", "{0} widen"))
    monkeypatch.setitem(INJECTORS, "widen", None)
    fault("widen")(lambda stage, event, nodes: everybody.extend(nodes))
    result = small({"at": 0.3, "widen": "all"}, seconds=1, topology="own").run()
    assert set(result.graph(0.1, 0.3).edges) == LINE
    assert result.trace.links == tuple(combinations(range(4), 2))


def test_a_rule_with_the_wrong_arguments_is_refused_when_it_is_registered(own_topology):
    with pytest.raises(ConfigError, match=r"must take \(place, members\)"):
        own_topology(lambda place: [])
    with pytest.raises(ConfigError, match=r"must take \(place, members, hops\)"):
        topology.rule("own", parameter="hops")(line)


@pytest.mark.parametrize("wrong", [lambda *_: None, lambda *_: [9], lambda _, members: members])
def test_a_rule_that_fails_is_not_called_a_bug_of_p2pfl(own_topology, wrong, caplog):
    own_topology(wrong)
    with pytest.raises(ConfigError, match="topology 'own' must return indices"):
        small(topology="own").run()
    assert "p2pfl bug" not in caplog.text


@pytest.mark.slow
def test_a_seed_replaces_only_the_seed():
    keys = {"node": {"gossip": {"staleness_rule": "plain"}}, "churn": {"mode": "on-off"}}
    results = small(**keys).run(seed=3), small(seed=3, **keys).run(), small(**keys).run()
    given, own, other = (one.trace.event_hash for one in results)
    assert given == own != other


def test_a_failed_run_says_why_even_if_nobody_asks(caplog):
    result = small(expect={"consensus_distance": "< 0"}).run()
    assert not result.passed
    assert "expected consensus_distance < 0, measured" in caplog.text
    assert math.isnan(result.figures["mean_accuracy"])


def test_a_misspelt_engine_starts_no_processes():
    with pytest.raises(ConfigError, match="expected 'virtual' or 'processes'"):
        small().run(engine="virtal")


@pytest.mark.slow
def test_the_frames_and_the_plot_agree_with_the_figures(tmp_path):
    pytest.importorskip("pandas")
    pytest.importorskip("matplotlib")
    result = small(task="digits-linear", churn={"absent": "n2"}).run()
    swarm, nodes = result.frame(), result.frame(by_node=True)
    assert swarm.mean_accuracy.iloc[-1] == result.figures["final_accuracy"]
    np.testing.assert_allclose(nodes.groupby("seconds").accuracy.mean(), swarm.mean_accuracy)
    assert set(nodes[nodes.node == "n2"].presence) == {"absent"}
    assert "passed" in result.plot(str(tmp_path / "it.svg")).get_suptitle()
    assert "<svg" in (tmp_path / "it.svg").read_text()


@pytest.mark.extended
def test_the_shipped_script_compares_topologies_over_seeds():
    pytest.importorskip("pandas")
    script = runpy.run_path(str(Path(__file__).parents[2] / "scenarios/compare_topologies.py"))
    table = script["compare"](seeds=2, seconds=0.4)
    assert sorted(table.index) == sorted(script["GRAPHS"])
    assert (table["mean_accuracy"] > 0).all(axis=None)


# --- real processes ------------------------------------------------------------------------------

RULE = """
from p2pfl.core.topology import rule

@rule("own")
def last_is_hub(place, members):
    return range(len(members)) if place == len(members) - 1 else [len(members) - 1]
"""
PROGRAM = """
import numpy as np, p2pfl

def train(rank, world_size):
    weights = {"w": np.zeros(4, np.float32)}
    with p2pfl.join("it", weights, quiet=True) as swarm:
        for _ in swarm.steps(100, wait_for=world_size):
            weights = swarm.mix({"w": 0.9 * weights["w"] + 0.01 * rank})
"""


def test_real_processes_ask_for_code_before_they_start(own_topology, tmp_path):
    own_topology(line)
    scenario = small({"at": 0.1, "topology": "own"}, task="digits-linear")
    with pytest.raises(ConfigError, match=r"rule 'own'; give the scenario code=.*test_scripts.py"):
        scenario.run(engine="processes", folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_a_script_that_is_its_own_code_is_told_to_guard_its_run(tmp_path):
    (script := tmp_path / "script.py").write_text(
        "from p2pfl.scenario import Scenario\n"
        "Scenario(nodes=2, code=__file__, duration={'seconds': 1}).run()"
    )
    with pytest.raises(ConfigError, match="__main__"):
        runpy.run_path(str(script))


@pytest.mark.extended
async def test_real_nodes_change_to_an_own_rule_beside_an_earlier_run(own_topology, tmp_path):
    """It is async since a notebook has a running event loop too."""
    (code := tmp_path / "rule.py").write_text(RULE)
    (tmp_path / "n1").mkdir()
    result = Scenario(
        nodes=3,
        task="digits-linear",
        code=str(code),
        topology="star",
        duration={"seconds": 3, "settle_steps": 800},
        faults={"events": [{"at": 1, "topology": "own"}]},
    ).run(engine="processes", folder=tmp_path)
    assert result.trace.folder == tmp_path / "2"
    assert not result.graph(0.5, 1).has_edge("n2", "n3")
    late = result.graph(since=result.trace.exchanges[-20, 0])
    assert set(late.edges) == {("n1", "n3"), ("n2", "n3")}


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["virtual", extended_case("processes")])
def test_a_run_by_epochs_follows_a_new_topology(engine, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(PROGRAM)
    result = Scenario(
        nodes=3,
        program="train.py:train",
        compute={"step_s": 0.04},
        topology="star",
        faults={"events": [{"at": 1, "topology": [("n1", "n3"), ("n2", "n3")]}]},
    ).run(engine=engine)
    assert result.passed, result
    if engine == "virtual":  # a slow machine may do nothing in the first second
        assert result.graph(until=1).has_edge("n1", "n2")
    late = result.graph(since=np.quantile(result.trace.exchanges[:, 0], 0.7))
    assert set(late.edges) == {("n1", "n3"), ("n2", "n3")}
