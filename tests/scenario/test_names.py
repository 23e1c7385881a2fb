"""One name means one device: in the graph, the data, the traces, the events and the result."""

import json
from contextlib import closing
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest

from p2pfl import Scenario
from p2pfl.errors import TaskError
from p2pfl.learning.numpy_learner import SoftmaxRegression
from p2pfl.scenario.output.tables import summary
from p2pfl.scenario.sim_engine.learners import Learners
from p2pfl.testing import Swarm

DEVICES = range(5)
LINKS = [(0, 1), (1, 2), (2, 3), (3, 4), (1, 3)]
LATER_LINKS = [(4, 0), (4, 1), (4, 2), (2, 3)]
ROWS = [11, 12, 13, 14, 15]
STEP_S = [0.005, 0.01, 0.02, 0.04, 0.08]
AWAY = {0: (0.2, 0.4), 2: (0.3, 0.6)}
KILLED, KILLED_AT, REWIRED_AT, END = 3, 2.9, 1.5, 3.0
NAMES = {
    "cities": ["Rome", "Amsterdam", "São Paulo", "Washington, DC", "a [b]", "Oslo", "Ulm"],
    "numbers": [2, 3, 5, 10, 11, 100, 1000],
    "one to five": [1, 2, 3, 4, 5],
    "from zero": [0, 1, 2, 3, 4],
    "hosts": ["pi1", "pi2", "pi9", "pi10", "pi11", "pi100"],
}


def task_of(owners, **more):
    x = np.stack([np.arange(len(owners)) / 100, np.ones(len(owners))], axis=1, dtype=np.float32)
    data = x, np.arange(len(owners)) % 2
    usual = {"model": SoftmaxRegression(2, 2), "train_data": data, "test_data": data}
    return SimpleNamespace(**usual | {"owners": np.array(owners)} | more)


def drawn(links, names, rng, path):
    """The graph in one of its forms, with devices and links in a random order."""
    graph = nx.empty_graph([names[device] for device in rng.permutation(DEVICES)])
    graph.add_edges_from((names[a], names[b]) for a, b in rng.permutation(links))
    form = rng.choice(["object", "graphml", "gml", "json", "csv"])
    numbered = nx.convert_node_labels_to_integers(graph, label_attribute="label")
    path = path.with_suffix(f".{form}")
    if form == "graphml":
        nx.write_graphml(numbered, path)
    elif form == "gml":
        nx.write_gml(graph, path)
    elif form == "json":
        nodes = [{"id": at, "name": name} for at, name in numbered.nodes(data="label")]
        edges = [{"source": a, "target": b} for a, b in numbered.edges]
        path.write_text(json.dumps({"nodes": nodes, "edges": edges}))
    elif form == "csv":
        table(path, "source,target", graph.edges, rng)
    return graph if form == "object" else path


def table(path, header, rows, rng):
    lines = [",".join(f'"{cell}"' for cell in row) for row in rows]
    path.write_text("\n".join([header, *rng.permutation(lines)]), encoding="utf-8")
    return str(path)


@pytest.mark.ci_cases("0-cities", "1-one to five", "1-from zero")
@pytest.mark.parametrize("kind", NAMES)
@pytest.mark.parametrize(
    "seed",
    [
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2)),
        *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 12)),
    ],
)
def test_renamed_and_reordered_devices_keep_links_data_speed_and_absences(tmp_path, kind, seed):
    rng = np.random.default_rng([seed, list(NAMES).index(kind)])
    names = [NAMES[kind][at] for at in rng.permutation(len(NAMES[kind]))[:5]]
    changes = [(name, 0, 1) for name in names]
    changes += [(names[one], at, up) for one, span in AWAY.items() for up, at in enumerate(span)]
    owners = rng.permutation(np.repeat(names, ROWS))
    later = drawn(LATER_LINKS, names, rng, tmp_path / "later")
    scenario = Scenario(
        nodes=5,
        topology=drawn(LINKS, names, rng, tmp_path / "first"),
        task={"name": task_of(owners), "partition": "owners"},
        compute={
            "distribution": "trace",
            "trace": table(tmp_path / "s.csv", "node,step_s", zip(names, STEP_S, strict=True), rng),
        },
        churn={
            "mode": "trace",
            "trace": table(tmp_path / "up.csv", "node,at,up", changes, rng),
            "state": "kept",
            "events": [{"at": KILLED_AT, "kill": str(names[KILLED])}],
        },
        faults={"events": [{"at": REWIRED_AT, "topology": later}]},
        duration={"seconds": END},
        measure={"samples": 2},
    )
    result = scenario.run()
    trace = result.trace
    indices = scenario.indices([str(name) for name in names])
    device_of = {trace.names[index]: device for device, index in enumerate(indices)}

    def used(*times):
        return {frozenset(map(device_of.get, link)) for link in result.graph(*times).edges}

    assert used(0, REWIRED_AT) == set(map(frozenset, LINKS))
    assert used(REWIRED_AT + 0.1) == set(map(frozenset, LATER_LINKS))
    with closing(Learners(scenario)) as learners:
        assert [learners.create(index, 0).samples for index in indices] == ROWS
    for device, index in enumerate(indices):
        assert trace.node_data[str(names[device])] == ((str(names[device]),), ROWS[device])
        edges = trace.uptimes[trace.uptimes[:, 2] == index, :2].ravel()
        last = KILLED_AT if device == KILLED else END
        assert edges.tolist() == pytest.approx([0, *AWAY.get(device, ()), last])
        step_s = np.diff(edges)[::2].sum() / trace.node_steps[index]
        assert min(STEP_S, key=lambda one: abs(np.log(one * 1.1 / step_s))) == STEP_S[device]


def test_the_summary_says_which_data_each_named_node_got():
    task = task_of(["Amsterdam"] * 3 + ["Roma"] * 4)
    result = Scenario(
        nodes=2,
        topology=[("Rome", "Amsterdam")],
        task={"name": task, "partition": "owners"},
        duration={"seconds": 0.3},
    ).run()
    assert summary(result.trace, "")["data"]["n1"] == {"parts": ["Roma"], "rows": 4}
    assert "data of Amsterdam (n2): Amsterdam, 3 rows" in repr(result)
    assert "dealt in order: 'Roma' to n1" in repr(result)


def test_data_that_arrive_go_to_the_node_of_their_name_from_the_first():
    owners = ["Amsterdam"] * 20
    task = task_of(owners, reload_every_s=0.2)
    task.owners = lambda: owners
    nodes = Swarm(
        task, 3, partition="owners", topology=nx.path_graph(["Rome", "Oslo", "Amsterdam"])
    )
    nodes.run(0.5)
    assert [steps > 0 for steps in nodes.trace.node_steps] == [False, False, True]
    owners += ["Rome"] * 20
    task.train_data = task_of(owners).train_data
    nodes.run(1)
    assert [steps > 0 for steps in nodes.trace.node_steps] == [False, True, True]


@pytest.mark.parametrize("reloads", [{}, {"reload_every_s": 1}])
@pytest.mark.parametrize(
    ("owners", "words"), [(np.array(["a", None] * 10), "only texts"), (np.arange(3), "shape")]
)
def test_owners_that_cannot_be_used_are_refused(reloads, owners, words):
    task = task_of(range(20), **reloads)
    task.owners = owners
    with pytest.raises(TaskError, match=words):
        Swarm(task, 2, partition="owners", duration={"seconds": 0.1}).trace  # noqa: B018
