"""`p2pfl record`: its output, errors and files."""

from __future__ import annotations

import json
import tomllib
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pfl.learning.task import build_learner, find_task
from p2pfl.scenario.load import load
from tests.cli.commands import output, refusal
from tests.scenario.journals import WALL, FakeNode

LAYOUT = build_learner(find_task("digits-numpy"), swarm="r", seed=0).layout.digest


record = partial(output, "record")
refused = partial(refusal, "record")


@pytest.fixture
def states(tmp_path: Path) -> Path:
    """A folder with two nodes, one of which was killed and started again."""
    a, b = FakeNode("anna", layout=LAYOUT), FakeNode("boris", layout=LAYOUT)
    a.runs(0, 30).save(tmp_path / "run")
    b.runs(0, 10, peer=a).runs(14, 30, peer=a).save(tmp_path / "run")
    return tmp_path / "run"


def test_record_prints_the_nodes_and_the_replay_command(states: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    lines = record(states, "--out", out).splitlines()
    assert lines[0].startswith("swarm 'kitchen': 2 nodes for 30.0 s")
    assert lines[2].split() == [
        "node", "starts", "up", "cycles", "step", "exchanges", "losses", "seen",
    ]  # fmt: skip
    assert lines[3].startswith("n1 = anna   1       30.0 s")
    assert lines[4].startswith("n2 = boris  2       26.0 s")
    assert lines[4].endswith("10 ms  128        0 of 128  crashed 1 x")
    path = out / "kitchen.toml"
    assert lines[-1] == f"wrote {path}; replay it with: p2pfl run {path}"
    assert load(str(path)).nodes == 2
    assert record(states, "--out", out, "--name", "k", "--quiet") == f"{out / 'k.toml'}\n"


def test_json_holds_absences_estimates_and_their_evidence(states: Path, tmp_path: Path) -> None:
    printed: dict[str, Any] = json.loads(record(states, "--out", tmp_path, "--name", "k", "--json"))
    assert printed["scenario"] == str(tmp_path / "k.toml")
    assert printed["seconds"] == pytest.approx(30, abs=0.3)
    assert [node["label"] for node in printed["nodes"]] == ["anna", "boris"]
    assert [away["how"] for away in printed["nodes"][1]["absences"]] == ["crashed"]
    assert printed["estimates"]["compute"]["step_s"] == pytest.approx(0.01)
    assert "training cycles" in printed["evidence"]["compute"]


def test_the_task_is_inferred_from_the_layout(states: Path, tmp_path: Path) -> None:
    printed = record(states, "--out", tmp_path)
    assert "note: partition iid is assumed (not in journals); see --partition" in printed
    scenario = load(str(tmp_path / "kitchen.toml"))
    assert (scenario.task.name, scenario.task.partition) == ("digits-numpy", "iid")


def test_a_task_with_another_model_is_accepted_with_a_note(states: Path, tmp_path: Path) -> None:
    printed = record(
        states, "--out", tmp_path, "--task", "breast-cancer", "--partition", "classes:2"
    )
    assert "note: the nodes learned another model than breast-cancer" in printed
    assert "split" not in printed
    scenario = load(str(tmp_path / "kitchen.toml"))
    assert (scenario.task.name, scenario.task.partition) == ("breast-cancer", "classes:2")
    record(states, "--out", tmp_path, "--task", "averaging", "--name", "x")
    assert load(str(tmp_path / "x.toml")).task.name == "averaging"


def test_frozen_values_seeded_by_the_swarm_name_match_the_recorded_model(tmp_path: Path) -> None:
    pytest.importorskip("torch", reason="torch is not installed")
    task = tmp_path / "frozen.py"
    task.write_text(
        "import numpy as np\nfrom torch.nn import Linear, Sequential\n"
        "def model(): return Sequential(Linear(2, 2).requires_grad_(False), Linear(2, 2))\n"
        "def train_data(): return np.ones((40, 2), np.float32), np.arange(40) % 2\n"
        "test_data = train_data\n"
    )
    learner = build_learner(find_task(str(task), allow_code=True), swarm="kitchen", seed=0)
    state = FakeNode("anna", layout=learner.layout.digest).runs(0, 10).save(tmp_path)
    assert "another model" not in record(state, "--out", tmp_path, "--task", task)


@pytest.mark.slow
def test_missing_information_is_asked_for(tmp_path: Path) -> None:
    assert "no STATE_DIR given" in refused()
    assert "has no journal in it" in refused(tmp_path)
    FakeNode("anna").runs(0, 10).save(tmp_path)
    assert "which no built-in task has; say what it was: --task my_task.py" in refused(tmp_path)
    assert "--task" not in refused(tmp_path, "--task", "nothing-like-it", "--out", tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["anna"]


def test_values_from_config_go_into_the_scenario(states: Path, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'task = "digits-numpy"\ntopology = "ring"\npartition = "dirichlet:0.5"\n'
        "[train]\nsteps_max = 7\n"
    )
    printed = record(states, "--out", tmp_path, "--config", file)
    assert "note" not in printed
    scenario = load(str(tmp_path / "kitchen.toml"))
    assert scenario.topology == "ring"
    assert scenario.task.partition == "dirichlet:0.5"
    assert scenario.node.train.steps_max == 7
    text = (tmp_path / "kitchen.toml").read_text()
    assert "; train: as given with --config" in text
    assert "swarm" not in tomllib.loads(text)["node"]
    file.write_text("topologi = 1\n")
    assert "did you mean 'topology'?" in refused(states, "--out", tmp_path, "--config", file)
    file.write_text("= 1\n")
    assert "not TOML" in refused(states, "--out", tmp_path, "--config", file)
    assert "give the path of a TOML file" in refused(states, "--config", tmp_path / "none.toml")


def test_from_and_until_select_a_time_window(states: Path, tmp_path: Path) -> None:
    printed = record(states, "--out", tmp_path, "--from", f"{WALL + 12}", "--until", f"{WALL + 20}")
    assert printed.startswith("swarm 'kitchen': 2 nodes for 8.0 s")
    assert "crashed" not in printed
    assert load(str(tmp_path / "kitchen.toml")).churn.absent == ("n2",)
    assert "--until must be after --from" in refused(states, "--from", "20", "--until", "10")
    assert "--from is 'noon', which is not a time" in refused(states, "--from", "noon")
    late = refused(states, "--from", "2033-01-01 12:00")
    assert "less than 1 s to record: the journals cover 2023-11-14" in late
