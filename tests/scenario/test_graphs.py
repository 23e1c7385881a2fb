"""Drawn graphs in scenarios: their names, the check of their links, and mistakes."""

import csv
import time
from dataclasses import replace
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
from pydantic import ValidationError

from p2pfl import Scenario
from p2pfl.cli.output import make_console
from p2pfl.cli.topology import show
from p2pfl.errors import ConfigError
from p2pfl.learning.numpy_learner import MLP
from p2pfl.machine.device import Memory
from p2pfl.scenario.engine import capacity
from p2pfl.scenario.engine.graph_check import graph_notes, link_use
from p2pfl.scenario.evidence import doubts
from p2pfl.scenario.output import tables
from p2pfl.scenario.output.progress import print_result
from p2pfl.scenario.output.report import recording
from p2pfl.testing import Swarm
from p2pfl.topology_files import load_rule

STAR = [("gateway", leaf) for leaf in ("cam", "door", "=1+1")]


def scenario(**keys):
    usual = {"nodes": 4, "task": "averaging", "topology": STAR, "duration": {"seconds": 2}}
    return Scenario(**usual | keys)


def killing(who):
    return {"events": [{"at": 1, "kill": who}]}


def drawn_star(path, *labels):
    graph = nx.star_graph(["n0", "n1", "n2", "n3"])
    nx.set_node_attributes(graph, dict(zip(graph, labels, strict=True)), "label")
    nx.write_graphml(graph, path)
    return path


def test_a_name_and_its_number_mean_the_same_node():
    named, numbered = (scenario(churn=killing(who)).run() for who in ("gateway", "n4"))
    trace = named.trace
    assert trace.event_hash == numbered.trace.event_hash
    assert trace.marks[0].text == "gateway (n4) killed"
    assert trace.models["cam"] is trace.models["n1"]
    assert named.graph().degree["n4"] == named.graph(labels=True).degree["gateway"] == 3
    assert recording(trace, "")["names"][3] == "gateway (n4)"
    assert tables.summary(trace, "")["labels"]["n4"] == "gateway"
    assert trace.notes == ()


def test_the_table_of_nodes_has_labels_and_no_formula(tmp_path, monkeypatch):
    trace = scenario().run().trace
    monkeypatch.setattr(tables.importlib.util, "find_spec", lambda name: None)
    *_, path = tables.write_tables(trace, tmp_path)
    labels = {row["node"]: row["label"] for row in csv.DictReader(path.read_text().splitlines())}
    assert labels == {"n1": "cam", "n2": "'=1+1", "n3": "door", "n4": "gateway"}


def test_traces_and_fixtures_take_names(tmp_path):
    (path := tmp_path / "churn.csv").write_text("node,at,up\ncam,0.5,0\n")
    nodes = Swarm("averaging", 4, topology=STAR, churn={"mode": "trace", "trace": str(path)})
    nodes.run(1)
    nodes.kill("door")
    nodes.run(1)
    assert list(nodes.peers) == ["n2", "n4"]
    assert nodes.peers["gateway"] == nodes.peers["n4"]
    assert nodes.sent_bytes["cam"] == nodes.sent_bytes["n1"]


def test_labels_hold_in_a_later_drawing_with_other_ids(tmp_path):
    first = drawn_star(tmp_path / "a.graphml", "hub", "Küche", "b", "c")
    later = drawn_star(tmp_path / "b.graphml", "Küche", "hub", "b", "c")
    result = scenario(topology=first, faults={"events": [{"at": 1, "topology": later}]}).run()
    assert result.graph(until=1, labels=True).degree["hub"] == 3
    assert result.graph(since=1.1, labels=True).degree["Küche"] == 3


@pytest.mark.slow
def test_plots_show_labels_as_text_unless_the_font_lacks_them(tmp_path, monkeypatch):
    figures = pytest.importorskip("matplotlib.figure")
    path = drawn_star(tmp_path / "a.graphml", "$hub^$", "网关", "Küche", "c")
    figure = scenario(topology=path, churn=killing("n1-n2")).run().plot(tmp_path / "run.png")
    assert r"\$hub^\$ (n1), n2 killed" in [text.get_text() for text in figure.axes[0].texts]

    texts = []
    monkeypatch.setattr(
        figures.Figure, "savefig", lambda self, *_, **__: texts.extend(self.axes[0].texts)
    )
    show([str(path), "--out", str(tmp_path / "graph.png")], standalone_mode=False)
    assert {text.get_text() for text in texts} >= {r"\$hub^\$", "n1", "Küche", "c"}


def test_a_terminal_shows_labels_that_look_like_markup_as_they_are(tmp_path, capsys):
    labels = "pump [north]", "disk [/data]", "rack:a:", "[bold]"
    trace = scenario(topology=drawn_star(tmp_path / "a.graphml", *labels)).run().trace
    alone = {name: {"accuracy": 0.5} for name in trace.names}
    print_result(replace(trace, scores_alone=alone), make_console(), [], "")
    make_console().print(*labels)
    printed = capsys.readouterr().out
    assert [printed.count(label) for label in labels] == [2] * 4


def test_the_fixtures_partition_wins_over_that_of_the_task():
    nodes = Swarm({"name": "digits-numpy", "partition": "iid"}, 2, partition="classes:5")
    nodes.run(0.1)
    assert nodes.trace.scenario.task.partition == "classes:5"


def test_a_label_never_takes_the_name_of_another_node(tmp_path):
    path = drawn_star(tmp_path / "a.graphml", "n4", "n2", "pi", "pi")
    trace = scenario(topology=path, churn=killing("n4")).run().trace
    assert trace.marks[0].nodes == (3,)
    assert "not used: 'n4' on n1, 'pi' on n3, 'pi' on n4;" in trace.notes[0]


def test_links_off_the_graph_of_their_time_and_parts_are_noted():
    trace = scenario(faults={"events": [{"at": 1, "until": 2, "topology": "full"}]}).run().trace
    rows = np.array([[0.5, 0, 1], [1.5, 0, 1], [20, 1, 0], [21, 2, 3]])
    off, parts = graph_notes(replace(trace, exchanges=rows), {})
    assert "2 of 4 exchanges used 1 link off the graph, last cam (n1) with =1+1 (n2) at 20 s" in off
    assert "2 parts that never mixed" in parts


def test_the_result_says_how_many_links_were_used():
    result = scenario(churn={"absent": "cam"}).run()
    assert "links used: 2 of 3" in repr(result)
    assert tables.summary(result.trace, "")["links"] == {
        "used": 2,
        "planned": 3,
        "only_at_start": 0,
    }
    assert scenario(topology="random-2").run().trace.link_use == (6, 6, 0)


def test_links_of_the_start_count_as_used_and_those_off_the_graph_do_not():
    rows = np.array([[0.5, 3, 0], [1, 0, 1]])
    trace = replace(scenario().run().trace, exchanges=rows, start_links=((0, 3), (2, 3)))
    assert str(link_use(trace)) == "2 of 3, 1 of them only while the nodes started"
    assert not any("never mixed" in note for note in graph_notes(trace, {}))
    assert str(link_use(replace(trace, planned_links=()))).startswith("3, 1 of them")


def test_the_machine_is_blamed_only_for_real_nodes_that_no_fault_has_held_up():
    starve = {"at": 1, "starve": "cam", "every_s": 2}
    trace = scenario(faults={"events": [starve]}, duration={"seconds": 12}).run().trace
    assert trace.overloaded == (0,)
    assert doubts(trace) == doubts(replace(trace, engine="processes")) == []
    (warning,) = doubts(replace(trace, engine="processes", overloaded=(0, 3)))
    assert warning.startswith("this machine was overloaded: gateway (n4) stood still")
    assert "3 of 3" in warning


def test_a_star_without_its_hub_and_a_full_graph_without_room_say_so():
    exact = scenario(churn={"absent": "gateway"}, node={"repair_topology": False})
    assert "3 parts that never mixed" in repr(exact.run())
    repaired = repr(scenario(churn={"absent": "gateway"}).run())
    assert "link around members that are away" in repaired and "never mixed" not in repaired
    crowded = scenario(topology="full", node={"limits": {"max_peers": 2}})
    assert "topology full is not kept" in repr(crowded.run())


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"churn": {"events": [{"at": 1, "restart": "n1"}]}}, "did you mean 'start'"),
        ({"faults": {"events": [{"at": 1, "restart": "n1"}]}}, "'start' in churn.events"),
        ({"expect": {"accuracy": ">= 0.9"}}, "did you mean 'mean_accuracy'"),
        ({"churn": killing("gatway")}, "did you mean 'gateway'"),
        ({"nodes": 0}, "'nodes' is 0"),
    ],
)
def test_a_slip_in_a_script_is_explained(keys, words):
    with pytest.raises(ValidationError, match=words) as raised:
        scenario(**keys)
    assert "pydantic.dev" not in str(raised.value)


def test_unreadable_graphs_are_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"TOML \(.toml\) or GraphML \(.graphml\)"):
        scenario(topology="campus.gexf").run()
    groups = '<node id="a" yfiles.foldertype="group"><graph>' * 3000 + "</graph></node>" * 3000
    (path := tmp_path / "deep.graphml").write_text(f"<graphml><graph>{groups}</graph></graphml>")
    with pytest.raises(ConfigError, match="nested too deeply"):
        load_rule(str(path))


@pytest.mark.parametrize(("engine", "nodes"), [("virtual", 50), ("processes", 2)])
def test_nodes_that_cannot_fit_into_memory_are_refused(monkeypatch, tmp_path, engine, nodes):
    monkeypatch.setattr(capacity, "memory", lambda: Memory(0, 1e6, "this device"))
    with pytest.raises(ConfigError, match=f"{nodes} nodes need at least .* use fewer nodes"):
        scenario(nodes=nodes, topology="ring").run(engine=engine, folder=tmp_path)


def test_a_batch_that_reads_the_real_clock_gets_one_warning():
    class Stopwatch(MLP):
        def gradient(self, *arguments, **named):
            time.perf_counter()
            return super().gradient(*arguments, **named)

    data = np.eye(2, dtype=np.float32).repeat(40, axis=0), np.arange(2).repeat(40)
    task = SimpleNamespace(model=Stopwatch(2, 2), train_data=data, test_data=data)
    (warning,) = scenario(task=task, duration={"seconds": 0.5}).run().trace.warnings
    assert f"time.perf_counter() is read in {__file__}" in warning
