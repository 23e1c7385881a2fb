"""How the names in data, traces and later graphs find their nodes, and what is said in doubt."""

import networkx as nx
import numpy as np
import pytest

from p2pfl import Scenario
from p2pfl.errors import ConfigError
from p2pfl.scenario.engine.caveats import caveats
from p2pfl.scenario.engine.churn import scenario_step_times
from p2pfl.scenario.engine.dealing import LATER_OWNERS, SEVERAL_OWNERS, Dealer, owners_at_start
from p2pfl.scenario.engine.traces import read_changes
from p2pfl.scenario.load import topology_rules

CITIES = ["Rome", "Berlin", "Amsterdam"]
"""Shorter names come first, so these are n1, n2 and n3."""
FROM_N0 = ["n0", "n1", "n2"]


def scenario(vertices, **keys):
    """Three nodes on a line of these vertices, or without names."""
    topology = nx.path_graph(vertices) if vertices else "ring"
    return Scenario(**{"nodes": 3, "topology": topology, "duration": {"seconds": 2}} | keys)


def drawn(path, labels):
    graph = nx.path_graph(len(labels))
    nx.set_node_attributes(graph, dict(enumerate(labels)), "label")
    nx.write_graphml(graph, path)
    return path


@pytest.mark.parametrize(
    ("vertices", "parts", "nodes", "note"),
    [
        (CITIES, "Amsterdam Berlin Rome", [2, 1, 0], ""),
        (CITIES, "AMSTERDAM berlin Rome", [2, 1, 0], ""),
        (CITIES, "Amsterdam Athens Berlin", [2, 0, 1], "'Athens' to n1"),
        (CITIES, "Berlin ROME Rome", [1, 2, 0], "'ROME' to n3"),
        (CITIES, "Amsterdam Berlin Oslo Rome", [2, 1, 0, 0], "'Oslo' to n1"),
        (CITIES, "a b c", [0, 1, 2], "'a' to n1, 'b' to n2, 'c' to n3"),
        (CITIES, "1 2 3", [0, 1, 2], "'1' to n1"),
        (None, "a b c d", [0, 1, 2, 0], ""),
        (None, "n3 n1 n2", [2, 0, 1], ""),
        (None, "n0 n1 n2", [0, 1, 2], ""),
        (None, "3 1.0 02", [2, 0, 1], ""),
        (FROM_N0, "n0 n2", [0, 2], ""),
        ([0, 1, 2], "2 0 1", [2, 0, 1], ""),
        ([0, 1, 2], "1 2 3", [0, 1, 2], ""),
        ([0, 1, 2], "1 2", [0, 1], "'1' to n1"),
        ([1, 2, 3], "0 1 2", [0, 1, 2], "'1' to n2"),
        ([1, 2, 3], "0 1 2 3", [0, 1, 2, 0], ""),
        ([2, 4, 6], "1 2 3", [0, 1, 2], "'2' to n2"),
        ([20, 40, 60], "10 20 40", [2, 0, 1], "'10' to n3"),
    ],
)
def test_data_go_by_name_and_else_in_order_with_a_note(vertices, parts, nodes, note):
    dealer = Dealer.of(scenario(vertices))
    assert dealer.deal("owners", parts.split()) == nodes
    assert note in dealer.notes[0] if note else not dealer.notes


def test_the_owner_of_a_member_without_data_goes_to_the_others():
    dealer = Dealer.of(scenario(CITIES, task={"no_data": "Rome"}))
    assert dealer.places(np.array(["Amsterdam", "Berlin", "Rome"])).tolist() == [1, 0, 0]
    assert dealer.node_data["n2"] == (("Berlin", "Rome"), 2)
    assert "'Rome' to n2" in dealer.notes[0]


def test_real_nodes_take_the_shard_of_their_owner_or_say_that_they_cannot():
    dealer = Dealer.of(scenario(["Rome", "Athens", "Bratislava"]))
    assert dealer.shards(np.array(["Athens", "Bratislava", "Rome"])) == [2, 0, 1]
    assert dealer.shards(np.array(["Rome"])) == [0, 1, 2]
    assert dealer.notes == [LATER_OWNERS]
    assert dealer.shards(np.array(["Athens", "Bratislava", "Oslo", "Rome"])) == [0, 1, 2]
    assert dealer.notes == [SEVERAL_OWNERS]
    assert dealer.node_data["n1"].parts == ("Athens", "Rome")


def test_owners_that_fail_before_data_arrive_keep_no_real_node_from_starting(tmp_path):
    lines = ["model = train_data = test_data = lambda: None", "owners = lambda: open('to-come')"]
    (path := tmp_path / "waiting.py").write_text("\n".join(lines))
    dealer = Dealer.of(scenario(CITIES))
    assert dealer.shards(owners_at_start(str(path), 0)) == [0, 1, 2]
    assert dealer.notes == [LATER_OWNERS]


@pytest.mark.parametrize(
    ("vertices", "cells", "nodes", "note"),
    [
        (None, "1 3", [0, 2], ""),
        ([0, 1, 2], "0 2", [0, 2], ""),
        ([0, 1, 2], "1 3", [0, 2], ""),
        ([0, 1, 2], "n2", [1], ""),
        ([0, 1, 2], "2", [1], "'2' is read as n2, and not as the topology's 2, which is n3"),
        ([2, 4, 6], "2 6", [0, 2], ""),
        ([2, 4, 6], "2", [0], "'2' means the topology's 2, which is n1; write n2"),
        ([2, 4, 6], "1 2", [0, 1], "'2' is read as n2"),
        (FROM_N0, "n0 n2", [0, 2], ""),
        (FROM_N0, "n1", [0], "'n1' is read as n1"),
        (CITIES, "ROME 3", [0, 2], ""),
    ],
)
def test_a_number_in_a_trace_is_the_graphs_or_counts_nodes(tmp_path, vertices, cells, nodes, note):
    lines = "".join(f"{cell},1,0,0.5\n" for cell in cells.split())
    (path := tmp_path / "trace.csv").write_text(f"node,at,up,step_s\n{lines}")
    given = scenario(
        vertices,
        churn={"mode": "trace", "trace": str(path)},
        compute={"distribution": "trace", "trace": str(path)},
    )
    assert read_changes(str(path), 3, given.labels.indices).node.tolist() == nodes
    assert np.flatnonzero(scenario_step_times(given) == 0.5).tolist() == nodes
    doubts = [one for one in caveats(given) if ".trace: " in one]
    assert [note in one for one in doubts] == [True, True] * bool(note)


def test_a_misspelt_name_in_a_trace_gets_a_hint_and_an_unread_column_a_warning(tmp_path, caplog):
    (path := tmp_path / "trace.csv").write_text("node,at,up\nBerln,1,0\n")
    with pytest.raises(ConfigError, match="did you mean 'Berlin'"):
        read_changes(str(path), 3, scenario(CITIES).labels.indices)
    path.write_text("site,step_s\nRome,1\nBerlin,2\n")
    scenario_step_times(scenario(CITIES, compute={"distribution": "trace", "trace": str(path)}))
    assert "column 'site' is ignored" in caplog.text


def test_events_take_a_vertex_by_its_number_and_a_name_with_its_comma():
    assert scenario([0, 1, 2]).indices(["0", "2"]) == [0, 2]
    assert scenario(["a", "b", "Washington, DC"]).indices(["Washington, DC"]) == [2]
    assert "its n0 is their n1" in caveats(scenario(FROM_N0, churn={"absent": "n1"}))[0]


@pytest.mark.parametrize(
    ("later", "middle", "note"),
    [
        (["b", "a", "c"], "n1", ""),
        (["b", "a", "new"], "n1", "'new' for n3"),
        (["c", "new", "b"], "n1", "'new' for n1"),
        (["b", "c", "b"], "n3", "'b' for n1, 'b' for n2"),
        (["x", "y", "z"], "n2", "'x' for n1"),
    ],
)
def test_a_later_graph_keeps_the_devices_whose_names_agree(tmp_path, later, middle, note):
    event = {"at": 1, "topology": drawn(tmp_path / "later.graphml", later)}
    first = drawn(tmp_path / "first.graphml", ["a", "b", "c"])
    given = scenario(None, topology=first, faults={"events": [event]})
    assert nx.center(nx.Graph(topology_rules(given)[1].links)) == [middle]
    assert note in caveats(given)[0] if note else not caveats(given)
