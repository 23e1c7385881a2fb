"""What a researcher writes down is what is played: graphs, traces, own code and own figures."""

import csv
import json
import subprocess
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from p2pfl import __version__
from p2pfl.core.exchange import weighting
from p2pfl.errors import CodeError, ConfigError
from p2pfl.learning.datasets import digits
from p2pfl.scenario import Scenario
from p2pfl.scenario.checks import figures, nodes_up
from p2pfl.scenario.load import load, topology_rule
from p2pfl.scenario.play import play
from p2pfl.scenario.replay import read_manifest, write_manifest
from p2pfl.scenario.sweep import sweep_table
from p2pfl.scenario.sweep.sweep import outdated, plan_sweep, read_summaries
from p2pfl.scenario.sweep.sweep_curves import over_seeds
from p2pfl.scenario.sweep.sweep_table import estimate
from p2pfl.support.toml import shipped_dir
from p2pfl.testing import Swarm

TASK = """
import os
import numpy as np
from p2pfl.learning.numpy_learner import MLP
x = np.linspace(-1, 1, 40)[:, None] * np.loadtxt("scale.txt") + len(os.getenv("OFFSET", ""))
def model(): return MLP(1, int(os.getenv("OUTPUTS", 2)))
def train_data(): return x, np.arange(40) // 20
def owners(): return np.arange(40) // int(os.environ.get("EACH", 20))
def metrics(outputs, targets): return {"rows": len(targets)}
test_data = train_data
"""
SCRIPT = """
from p2pfl.core.exchange.weighting import rule
from p2pfl.scenario import Scenario
rule("never")(lambda meeting: 0)
scenario = Scenario(
    nodes=2, topology="star", task={"name": "line.py", "partition": "owners"},
    duration={"seconds": 1}, measure={"samples": 2}, node={"gossip": {"mixing_rule": "never"}},
)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"line.py": TASK, "apart.py": SCRIPT, "scale.txt": "1"}.items():
        Path(name).write_text(text)
    yield
    for name in ("never", "metropolis"):
        weighting.RULES.pop(name, None)


def small(**values):
    usual = {"nodes": 3, "task": "quadratic", "duration": {"seconds": 1}}
    return Scenario(**usual | values, measure={"samples": 4})


def test_without_its_hub_no_model_crosses_a_listed_star_even_to_a_newcomer():
    churn = {"absent": ["n1", "n3"], "events": [{"at": 0.6, "start": "n3"}]}
    exact = {"repair_topology": False}
    trace = play(small(topology="edges:n1--n2,n1--n3", churn=churn, node=exact))
    assert trace.outcomes == {}
    assert trace.age[-1, 2] < trace.age[-1, 1] / 2


def test_rules_follow_the_names():
    assert play(small(nodes=5, topology="star")).links == ((0, 1), (0, 2), (0, 3), (0, 4))


def test_graphs_are_taken_as_networkx_and_people_write_them(caplog):
    line = "edges:" + ",".join(f"n{at}--n{at + 1}" for at in range(1, 12))
    assert ("n09", "n10") in topology_rule(small(nodes=12, topology=line)).links
    from_zero = topology_rule(small(topology="edges:n00--n01,n00--n02"))
    assert set(from_zero.links) == {("n1", "n2"), ("n1", "n3")}
    assert len(topology_rule(small(nodes=10, topology="petersen.graphml")).links) == 15
    grid = nx.grid_2d_graph(2, 11)
    grid.add_node("lone")
    grid.edges[(0, 0), (0, 1)]["weight"] = 3
    nx.write_graphml(grid, "grid.graphml")
    links = topology_rule(small(nodes=22, topology="grid.graphml")).links
    assert {("n01", "n12"), ("n10", "n11")} < set(links)
    assert "weights of its links are not used" in caplog.text
    assert "such as 'lone'" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("origin", "state"), [(0, "checkpoint"), (1_700_000_000, "kept")])
def test_the_trace_alone_says_who_is_up(origin, state):
    lines = [f"{n},{origin + at},{up}" for n, at, up in [(1, 0, 1), (2, 0.4, 1), (3, 0.6, 0)]]
    Path("up.csv").write_text("\n".join(["node,at,up", *lines]))
    trace = play(small(churn={"mode": "trace", "trace": "up.csv", "state": state}))
    assert nodes_up(trace).tolist() == [2, 2, 3, 2, 2]
    assert trace.done["joined late"] == 1
    assert any("Unix" in note for note in trace.notes) == bool(origin)


def test_the_fixture_returns_the_models_that_it_scored():
    nodes = Swarm("digits-linear", 10, duration={"seconds": 0.3})
    (x, y), model = digits().test, nodes.models["n1"]
    accuracy = np.mean((x @ model["weight"] + model["bias"]).argmax(1) == y)
    assert accuracy == pytest.approx(nodes.trace.accuracy[-1, 0])
    assert nodes.peers["n1"] == nodes.peers["n01"]


@pytest.mark.slow
def test_the_fixture_learns_a_regression_from_a_table_and_checks_what_is_expected():
    Path("t.csv").write_text("a,b\n" + "".join(f"{v},{2 * v}\n" for v in np.sin(np.arange(300))))
    nodes = Swarm("t.csv", 2, label="b", duration={"seconds": 1})
    assert nodes.metrics["r2"] > 0.8
    assert nodes.loss < nodes.trace.loss[0, 0]
    nodes = Swarm("line.py", 2, expect={"metrics": {"rows": "> 40"}})
    nodes.run(0.2)
    with pytest.raises(AssertionError, match=r"metrics\.rows is 40\.0, expected > 40"):
        _ = nodes.accuracy


@pytest.mark.extended
def test_a_replay_runs_the_script_that_registered_its_rule_if_it_may():
    trace = play(load("apart.py"))
    write_manifest(trace.scenario, "virtual", Path(), trace)
    del weighting.RULES["never"]
    with pytest.raises(CodeError, match=r"apart\.py"):
        read_manifest(Path(), allow_code=False)
    assert play(read_manifest(Path(), allow_code=True)[0]).event_hash == trace.event_hash


@pytest.mark.slow
def test_real_nodes_get_the_rule_and_return_their_figures_and_models():
    scenario = load("apart.py", ["duration.settle_steps=300"])
    trace = play(scenario, engine="processes", folder=Path("run").absolute())
    assert not trace.deaths
    assert "flow" not in trace.outcomes
    assert np.nanmax(trace.metrics["rows"]) == 40
    assert np.isfinite(trace.loss).any()
    assert trace.distance[-1] > 0  # of their own models; in a long run both serve one `best`
    assert [trace.models[name]["bias"].any() for name in trace.names] == [True, True]
    ids = [json.loads(Path(f"run/{n}/identity.json").read_text())["node"] for n in trace.names]
    assert ids == sorted(ids)


@pytest.mark.extended
def test_a_sweep_gets_the_rule_keeps_its_curves_and_notices_other_inputs(monkeypatch):
    over = "gossip.mixing_rule=never,staleness"
    words = ["sweep", "apart.py", "--over", over, "--seeds", "2", "--jobs", "1", "--out", "out"]
    subprocess.run([sys.executable, "-m", "p2pfl", *words], check=True)
    lines = csv.DictReader(Path("out/curves.csv").read_text().splitlines())
    loss = {line["gossip.mixing_rule"]: float(line["mean_loss"]) for line in lines}
    assert loss["staleness"] < loss["never"]
    runs = plan_sweep("apart.py", [over], [], 2).runs
    done = read_summaries(Path("out"), runs)

    def reasons():
        return list(outdated(Path("out"), runs, done).values())

    Path("unrelated.txt").touch()
    assert reasons() == []
    records = [json.loads(path.read_text()) for path in Path("out/inputs").iterdir()]
    assert {name for one in records for name in one["env"]} == {"OFFSET", "OUTPUTS", "EACH"}
    monkeypatch.setenv("OUTPUTS", "3")
    assert reasons() == ["the environment variable OUTPUTS has changed"] * 4
    for name in ("OFFSET", "EACH"):
        monkeypatch.setenv(name, "1")
        assert reasons() == ["what line.py gives has changed"] * 4
        monkeypatch.delenv(name)
    Path("scale.txt").write_text("2")
    assert reasons() == ["scale.txt has changed"] * 4
    del done[runs[0].id]["inputs"]  # as release 0.5 stored it
    assert "no record" in reasons()[0]


@pytest.mark.parametrize("version", ["0.5.0", "0.18.0"])
@pytest.mark.parametrize(("finished", "repeated"), [(2, 0), (1, 1)])
def test_old_runs_are_kept_unless_compared_with_new_ones(version, finished, repeated):
    Path("old.toml").write_text("nodes = 2\ntask = 'digits-numpy'\nduration.seconds = 1")
    runs = plan_sweep("old.toml", ["topology=ring,random-2"]).runs
    done = {run.id: {"versions": {"p2pfl": version}} for run in runs[:finished]}
    assert len(outdated(Path("out"), runs, done)) == repeated


@pytest.mark.parametrize(
    ("version", "expected"), [("0.16.0", ["0.16.0 follow that release's rules"]), (__version__, [])]
)
def test_kept_runs_of_an_earlier_release_say_what_they_scored(version, expected):
    sweep = plan_sweep("apart.py", [])
    summary = {"versions": {"p2pfl": version}, "figures": {}, "wall_s": 1, "ok": True}
    (row,) = sweep_table.rows(sweep, {run.id: summary for run in sweep.runs})
    assert all(words in note for words, note in zip(expected, row.notes, strict=True))


@pytest.mark.slow
def test_what_a_script_sets_on_the_tasks_module_holds_for_its_scenario_only():
    Path("knobs.py").write_text("ROWS = 40")
    Path("line.py").write_text("import knobs" + TASK.replace("len(targets)", "knobs.ROWS"))
    script = (
        "import knobs\nfrom p2pfl.scenario import Scenario\nknobs.ROWS = 7\n"
        "def scenario():\n"
        "    return Scenario(nodes=1, task='line.py', duration={'seconds': 0.3})\n"
    )
    Path("few.py").write_text(script)
    few = load("few.py")
    plain = few.model_copy(update={"code": None})
    assert [figures(play(one))["metrics.rows"] for one in (few, plain, few)] == [7, 40, 7]
    Path("late.py").write_text(script.replace("    return", "    knobs.LATE = 1\n    return"))
    with pytest.raises(ConfigError, match="sets LATE on a module"):
        load("late.py")


@pytest.mark.extended
def test_a_rehearsal_rests_as_devices_do_unless_it_counts_cycles():
    def cycles(**duration):
        node = {"train": {"cycle_min_s": 0.3, "steps_max": 1}}
        task = {"name": "quadratic", "learning_rate": 0.5}
        return play(Scenario(nodes=1, task=task, node=node, duration=duration)).cycles[-1, 0]

    assert cycles(seconds=300) < 600
    assert cycles(cycles=900) >= 900


@pytest.mark.extended
def test_statuses_leave_a_thin_line_to_the_models():
    def exchanges(**node):
        line = {"latency_s": 0.02, "up_bytes_per_s": 2e4, "down_bytes_per_s": 2e4}
        tables = {"duration": {"seconds": 15}, "compute": {"step_s": 0.05}, "network": line}
        trace = play(Scenario(nodes=5, task="digits-numpy", node=node, **tables))
        return len(trace.exchanges)

    assert 0.8 < exchanges() / exchanges(status={"enabled": False}) != 1


def test_a_sweep_refuses_an_unknown_rule_before_any_run():
    with pytest.raises(ConfigError, match="did you mean 'never'"):
        plan_sweep("apart.py", ["gossip.mixing_rule=staleness,nevr"])


@pytest.mark.slow
def test_a_sweep_shows_a_baseline_in_the_cells_that_ask_for_it(monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    over = "measure.fedavg=false,true"
    words = ["sweep", "apart.py", "--over", over, "--seeds", "1", "--jobs", "1", "--out", "out"]
    printed = subprocess.check_output([sys.executable, "-m", "p2pfl", *words], text=True)
    lines = csv.DictReader(Path("out/curves.csv").read_text().splitlines())
    last = {line["measure.fedavg"]: line for line in lines}
    assert last["False"]["fedavg_loss"] == ""
    loss = float(last["True"]["fedavg_loss"])
    assert loss < float(last["True"]["mean_loss"]), "these nodes never mix"
    # the figure is a mean over the end of the run, whichever samples the curve has
    summaries = (json.loads(path.read_text()) for path in Path("out/runs").glob("*/summary.json"))
    (figure,) = filter(None, (one["figures"]["fedavg_loss"] for one in summaries))
    assert figure == pytest.approx(loss, rel=0.1)
    for table in (printed, Path("out/table.md").read_text("utf-8")):
        (line,) = (line for line in table.splitlines() if "vs FedAvg" in line)
        assert f"{figure:.4g}" in line


@pytest.mark.parametrize(
    ("name", "values", "expected"),
    [
        ("fedavg_accuracy", [0.7, 0.9], (0, 1)),
        ("mean_loss", [0.7, 0.9], (0, 2.07)),
        ("mean_loss", [-0.1, 0.1], (-1.27, 1.27)),
        ("metrics.r2", [0.7, 0.9], (-0.47, 2.07)),
        ("up", [6, 8], (0, 8)),
    ],
)
def test_a_band_stays_within_what_its_figure_can_be(name, values, expected):
    assert estimate(values).interval(name, nodes=8) == pytest.approx(expected, abs=0.01)


def test_curves_are_averaged_at_the_times_of_the_shortest_run():
    runs = [{"seconds": [0, 1], "up": [None, 3]}, {"seconds": [0, 2], "up": [0, 2]}]
    first, second = over_seeds(None, runs).figures["up"]
    assert (first.mean, first.half) == (0, None)
    assert (second.mean, second.half) == (2, pytest.approx(12.706, abs=1e-3))


@pytest.mark.extended
def test_the_manuals_study_learns_with_its_own_rule():
    changes = ["gossip.mixing_rule=metropolis", "duration.seconds=2.5", "measure.samples=5"]
    trace = play(load(str(shipped_dir("scenarios") / "own_rule.py"), changes))
    assert figures(trace)["mean_accuracy"] > 0.45
    assert trace.notes == ()


@pytest.mark.extended
def test_real_processes_play_a_regression_with_the_simulators_partition_and_notes():
    pytest.importorskip("sklearn")
    Path("slope.py").write_text(
        "import numpy as np\nfrom sklearn.linear_model import SGDRegressor\n"
        "x = np.linspace(-1, 1, 60)[:, None]\n"
        "def model(): return SGDRegressor()\n"
        "def train_data(): return x, 3 * x[:, 0]\n"
        "def test_data(): return x + 0.01, 3 * x[:, 0] + 0.03\n"
    )
    own = {"node": {"train": {"share_moments": True}}, "measure": {"pooled": True}}
    scenario = Scenario(nodes=2, task="slope.py", duration={"cycles": 5}, **own)
    idle = "train.share_moments does nothing without an Adam optimizer of torch"
    for engine in ("virtual", "processes"):
        trace = play(scenario, engine=engine)
        assert {idle, "task.partition is iid, since the task has no classes"} <= set(trace.notes)
        assert figures(trace)["pooled_loss"] < 3, "the variance of the targets"
    assert idle in Path("run/n1.log").read_text("utf-8")
