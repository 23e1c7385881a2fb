"""`p2pfl demo` is the shipped scenario, adapted to its options."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2pfl.cli.scenario import demo, demo_scenario
from p2pfl.errors import TaskError
from p2pfl.scenario.load import load

build = partial(demo_scenario, nodes=6, seconds=45, task="digits-numpy", seed=0, with_faults=True)


def test_the_default_demo_is_the_shipped_scenario() -> None:
    assert build() == load("scenarios/demo.toml")


def test_a_scenario_of_the_users_own_called_demo_is_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "scenarios").mkdir()
    (tmp_path / "scenarios/demo.toml").write_text("nodes = 1\nduration.seconds = 1\n")
    expected = build()
    monkeypatch.chdir(tmp_path)
    assert build() == expected


@pytest.mark.parametrize(("nodes", "frozen"), [(2, "n2"), (3, "n3"), (12, "n3")])
@pytest.mark.parametrize("seconds", [10.0, 300.0])
def test_at_any_size_the_first_node_is_spared_and_the_last_joins_late(
    nodes: int, frozen: str, seconds: float
) -> None:
    scenario = build(nodes=nodes, seconds=seconds)
    assert scenario.nodes == nodes + 1
    late = (f"n{nodes + 1}",)
    assert scenario.churn.absent == late
    killed, again, joined = scenario.churn.events
    assert (killed.kill, again.start, joined.start) == (("n2",), ("n2",), late)
    (pause,) = scenario.faults.events
    assert pause.pause == (frozen,)
    assert pause.until is not None
    times = [killed.at, again.at, joined.at, pause.at, pause.until]
    assert times == sorted(times)
    assert times[-1] < 0.7 * seconds, "there is time to recover"


def test_without_faults_nothing_happens_and_nobody_comes_late() -> None:
    scenario = build(nodes=4, with_faults=False)
    assert scenario.nodes == 4
    assert scenario.churn.events == scenario.faults.events == ()
    assert scenario.churn.absent is None


def test_a_custom_task_has_no_bound_on_mean_accuracy(tmp_path: Path) -> None:
    task = tmp_path / "mine.py"
    text = (
        "import numpy as np\n"
        "def train_data(): return np.zeros((90, 3)), np.linspace(0, 1, 90)\n"
        "def test_data(): return train_data()\n"
        "def model(): return None\n"
    )
    classes = tmp_path / "classes.py"
    classes.write_text(text.replace("np.linspace(0, 1, 90)", "np.arange(90) % 3"))
    assert set(build(task=str(classes)).expect.bounds()) == {"std_accuracy", "stall_s", "deaths"}
    task.write_text(text)
    scenario = build(task=str(task))
    assert set(scenario.expect.bounds()) == {"stall_s", "deaths"}
    assert scenario.task.partition == "iid", "it has no classes to split by"
    with pytest.raises(TaskError, match="90 samples"):
        build(nodes=32, task=str(task))


def test_a_task_that_needs_torch_says_how_to_get_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.cli.options.find_spec", lambda name: None)
    with pytest.raises(Exception, match=r"the task digits needs torch, .* pip install torch"):
        CliRunner().invoke(demo, ["--task", "digits"], catch_exceptions=False)
