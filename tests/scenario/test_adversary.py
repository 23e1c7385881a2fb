"""`[adversary]` in scenarios: node selection, validation and measurements."""

from __future__ import annotations

import runpy
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from p2pfl.config.configuring import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.scenario.checks import figures, passed
from p2pfl.scenario.load import load
from p2pfl.scenario.output.tables import series, summary
from p2pfl.scenario.sim_engine.learners import Learners
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.spec import Scenario


def scenario(changes: dict[str, Any] | None = None, **adversary: Any) -> Scenario:
    values = {
        "name": "small",
        "nodes": 8,
        "task": {"name": "digits-numpy", "partition": "iid"},
        "duration": {"cycles": 6},
        "measure": {"samples": 6},
        "adversary": adversary,
    }
    return from_mapping(values | (changes or {}), Scenario)


@pytest.mark.parametrize(
    ("who", "nodes", "places"),
    [
        (4, 20, (2, 7, 12, 17)),
        (0.25, 8, (2, 6)),
        (1, 3, (1,)),
        (0.01, 8, (4,)),
        (["n3", "n1"], 8, (0, 2)),
        (7, 8, (0, 1, 2, 4, 5, 6, 7)),
    ],
)
def test_byzantine_nodes_are_spread_evenly_or_just_those_named(
    who: Any, nodes: int, places: tuple[int, ...]
) -> None:
    assert scenario({"nodes": nodes}, attack="alie", who=who).byzantine == places


def test_nobody_is_byzantine_unless_an_attack_is_named() -> None:
    assert scenario().byzantine == ()
    assert scenario(who=3).byzantine == ()


@pytest.mark.parametrize(
    ("adversary", "message"),
    [
        ({"attack": "cheat"}, "'adversary.attack' is 'cheat'"),
        ({"attack": "alie", "who": ["all"]}, "nobody would be honest"),
        ({"attack": "alie", "who": 8}, "nobody would be honest"),
        ({"attack": "alie", "who": 9}, "9 nodes are selected, there are 8"),
        ({"attack": "alie", "who": "n9"}, "not within n1 .. n8"),
        ({"attack": "alie", "strength": -1}, "strength"),
        ({"strength": 2}, 'strength does nothing with attack = "none"'),
        ({"attack": "backdoor", "begins_s": 3}, "from beginning to end"),
        ({"attack": "alie", "begins_s": 3, "ends_s": 3}, "must be after begins_s = 3"),
        ({"attack": "alie", "adaptive": True}, "adaptive"),
        ({"attack": "alie", "share": 0.1}, "unknown key 'adversary.share'"),
    ],
)
def test_an_invalid_adversary_is_a_clear_error(adversary: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as result:
        scenario(**adversary)
    assert message in str(result.value)


def test_a_task_without_data_cannot_be_poisoned() -> None:
    with pytest.raises(ConfigError, match="needs a task with data"):
        Learners(scenario({"task": "averaging"}, attack="label-flip"))


def test_poisoning_changes_only_the_data_of_byzantine_nodes() -> None:
    honest, poisoned = (Learners(scenario(attack=a)) for a in ("none", "label-flip"))
    byzantine = scenario(attack="label-flip").byzantine
    for place in range(8):
        same = np.array_equal(honest._rows[place], poisoned._rows[place])
        assert same is (place not in byzantine)
        start = honest.create(place, 0).initial()
        a, b = (
            learners.create(place, 0).step(start, 3, None).delta for learners in (honest, poisoned)
        )
        assert np.array_equal(a, b) is same


@pytest.mark.slow
def test_the_success_of_a_backdoor_is_measured_and_can_be_bounded() -> None:
    bounded = {"expect": {"backdoor_success": "<= 0.3"}, "duration": {"cycles": 20}}
    trace = simulate(scenario(bounded, attack="backdoor", who=2, strength=1))
    assert figures(trace)["backdoor_success"] > 0.5
    assert not passed(trace)
    defended = bounded | {"node": {"fault_model": "byzantine"}}
    assert passed(simulate(scenario(defended, attack="backdoor", who=1, strength=1)))
    assert {"backdoor_success", "suspended"} <= set(series(trace))
    assert len(summary(trace, "")["hostile"]) == 2


@pytest.mark.slow
def test_backdoor_success_has_a_gap_while_all_honest_nodes_are_down() -> None:
    events = [{"at": 0.1, "kill": 1.0}, {"at": 0.5, "start": 1.0}]
    trace = simulate(scenario({"churn": {"events": events}}, attack="backdoor"))
    assert figures(trace)["backdoor_success"] is not None
    assert np.isnan(trace.backdoor).any()


@pytest.mark.slow
def test_attack_figures_are_measured_only_where_they_apply() -> None:
    honest = simulate(scenario())
    assert honest.byzantine == ()
    assert figures(honest)["suspended"] is None
    assert "suspended" not in series(honest)
    assert summary(honest, "")["hostile"] == []
    assert figures(simulate(scenario(attack="sign-flip")))["recovery_s"] is None, "it has no end"
    ended = simulate(scenario(attack="sign-flip", begins_s=0.2, ends_s=0.3))
    assert [(mark.at, mark.until) for mark in ended.marks] == [(0.2, 0.3)]
    assert figures(ended)["recovery_s"] is not None


@pytest.mark.extended
def test_the_crash_fault_model_does_not_survive_sign_flipping() -> None:
    changes = ["task.name=digits-numpy", "fault_model=crash", "duration.cycles=50"]
    trace = simulate(load("adversary-sign-flip", [*changes, "measure.samples=30"]))
    accuracy = figures(trace)["mean_accuracy"]
    assert accuracy is not None
    assert accuracy < 0.5


# --- the table ----------------------------------------------------------------------------------


def table_tool() -> Any:
    return SimpleNamespace(**runpy.run_path("scenarios/robust_table.py"))


def test_every_cell_of_the_table_is_a_scenario() -> None:
    tool = table_tool()
    for defence in (*tool.COLUMNS.values(), *tool.OTHER_RULES):
        for attack in defence.attacks:
            cell = load(str(tool.BASE), [*defence.settings, f"adversary={tool.ATTACKS[attack]}"])
            assert (cell.node.fault_model == "crash") is (defence.rule == "crash")
            assert bool(cell.byzantine) is (attack != "none")


def test_the_table_shows_what_a_sweep_found() -> None:
    tool = table_tool()
    backdoor = {"mean_accuracy": {"mean": 0.9512}, "backdoor_success": {"mean": 0.25}}
    text = tool.tables(
        {
            (tool.COLUMNS["robust mode"], "backdoor"): backdoor,
            (tool.OTHER_RULES[0], "none"): {"mean_accuracy": {"mean": 0.5}},
        }
    )
    assert "| backdoor |  | 0.95, succeeds 0.25 |  |" in text
    assert "| median | 0.50 |" in text
    page = f"before\n{tool.BEGIN}\nold\n{tool.END}\nafter\n"
    assert tool.filled(page, "new") == f"before\n{tool.BEGIN}\n\nnew\n{tool.END}\nafter\n"
    with pytest.raises(ValueError, match="has no"):
        tool.filled("nothing", "new")
