"""`p2pfl.testing.Swarm`: faults, measurements and failures."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2pfl.cli import cli
from p2pfl.errors import ConfigError
from p2pfl.testing import Swarm, swarm  # noqa: F401 (the fixture)

pytestmark = pytest.mark.slow

TASK = """
import numpy as np
from p2pfl.learning.numpy_learner import SoftmaxRegression

def model():
    return SoftmaxRegression(2, 2)

def train_data():
    x = np.random.default_rng(0).normal(size=(200, 2)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(np.int64)

test_data = train_data
"""


@pytest.fixture
def task(tmp_path: Path) -> str:
    path = tmp_path / "sides.py"
    path.write_text(TASK)
    return str(path)


@pytest.mark.extended
def test_the_generated_test_passes_in_a_fresh_folder_and_can_fail(tmp_path: Path) -> None:
    task = tmp_path / "my_task.py"
    assert CliRunner().invoke(cli, ["init", str(task), "--numpy"]).exit_code == 0
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed" in done.stdout
    text = task.read_text(encoding="utf-8")
    task.write_text(text.replace("learning_rate = 0.1", "learning_rate = 1e-9"), encoding="utf-8")
    nodes = Swarm(str(task))
    nodes.run(2)
    assert nodes.accuracy < 0.9


def test_the_fixture_accepts_a_task_in_another_folder(
    swarm: Callable[..., Swarm],  # noqa: F811
    task: str,
) -> None:
    nodes = swarm(task, nodes=2)
    nodes.run(0.5)
    assert nodes.accuracy > 0


@pytest.mark.extended
def test_faults_take_effect_and_can_be_healed(task: str) -> None:
    nodes = Swarm(task, nodes=4, topology="full")
    nodes.run(1)
    nodes.kill("n2")
    nodes.pause("n3")
    nodes.cut("n4")
    nodes.run(6)
    assert nodes.peers == {"n1": 0, "n3": 3, "n4": 0}
    nodes.heal()
    nodes.run(6)
    assert nodes.peers == {"n1": 3, "n2": 3, "n3": 3, "n4": 3}
    assert nodes.accuracy > 0.9
    assert 0 <= nodes.staleness < 100
    assert nodes.consensus_distance < 1
    assert repr(nodes).startswith("<4 nodes, seed 0, 13 s; n2 killed at 1 s; n3 frozen at 1 s")
    assert [mark.kind for mark in nodes.trace.marks] == ["kill", "pause", "partition", "start"]


AVERAGING = {"name": "averaging", "size": 4}
WHOLE = {"n1": 2, "n2": 2, "n3": 2}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("table", "event"),
    [
        ("faults", {"partition": [["n2"]]}),
        ("faults", {"partition": 0.3, "until": 10}),  # its own end then finds nothing to repair
        ("faults", {"hold": ["n2", ["n1", "n3"]]}),
        ("faults", {"pause": "n2", "until": 600}),
        ("faults", {"starve": "n2", "every_s": 600}),
        ("churn", {"kill": "n2"}),
        ("churn", {"kill": 1}),
    ],
)
def test_heal_ends_a_planned_fault_as_the_stated_scenario_would(table, event) -> None:
    nodes = Swarm(AVERAGING, 3, **{table: {"events": [{"at": 1, **event}]}})
    nodes.run(8)
    assert nodes.peers != WHOLE
    nodes.heal()
    nodes.run(12)
    assert nodes.peers == WHOLE
    assert not [text for text in nodes._warnings() if "heal" in text or " hit " in text]
    assert nodes.trace.scenario.run().trace.marks == nodes.trace.marks


def test_heal_leaves_later_events_and_a_changed_topology_and_may_follow_a_fault_at_once() -> None:
    events = [{"at": 0.5, "topology": "ring"}, {"at": 2, "partition": [["n3"]]}]
    nodes = Swarm(AVERAGING, 3, faults={"events": events})
    nodes.run(1)
    nodes.pause("n1")
    nodes.heal()
    nodes.run(9)
    assert nodes.peers == {"n1": 1, "n2": 1, "n3": 0}
    assert [mark.until for mark in nodes.trace.marks] == [None, 1, None]


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"churn": {"mode": "on-off"}}, 'the churn of mode "on-off"'),
        ({"churn": {"events": [{"at": 0.5, "stop": "n2"}]}}, "the stop of n2"),
        ({"network": {"links": [{"from": "n1", "to": "n2", "blocked": True}]}}, "the blocked"),
    ],
)
def test_heal_names_what_it_cannot_end(tables, words, caplog) -> None:
    nodes = Swarm(AVERAGING, 3, **tables)
    nodes.run(1)
    nodes.heal()
    assert f"heal() cannot end {words}" in caplog.text
    assert "n1" in nodes.sent_bytes
    assert any(words in text for text in nodes._warnings())


@pytest.mark.extended
def test_the_same_seed_gives_the_same_and_sampling_changes_nothing(task: str) -> None:
    looked, other, again = Swarm(task, 3, seed=1), Swarm(task, 3, seed=2), Swarm(task, 3, seed=1)
    looked.run(1)
    assert looked.accuracy > 0
    for nodes in (looked, other, again):
        nodes.run(1 if nodes is looked else 2)
    assert looked.trace.event_hash == again.trace.event_hash != other.trace.event_hash


def test_a_mistake_is_a_clear_error_and_a_node_that_dies_fails_the_test(task: str) -> None:
    nodes = Swarm(task, 2)
    with pytest.raises(ConfigError, match=r"call run\(seconds\) first"):
        _ = nodes.accuracy
    nodes.run(1)
    nodes.kill("n7")
    with pytest.raises(ConfigError, match=r"'n7' is not within n1 \.\. n2"):
        _ = nodes.accuracy
    broken = "class Broken(type(model())):\n    def gradient(*_): raise ValueError('no luck')\n"
    Path(task).write_text(f"{TASK}{broken}def model(): return Broken(2, 2)\n")
    nodes = Swarm(task, 2)
    nodes.run(1)
    with pytest.raises(AssertionError, match=r"(?s)exited unexpectedly.*no luck"):
        _ = nodes.accuracy
