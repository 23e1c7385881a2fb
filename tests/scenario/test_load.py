"""Loading scenarios: files, overrides and error messages."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from p2pfl.config.configuring import from_mapping
from p2pfl.errors import CodeError, ConfigError
from p2pfl.scenario.load import dump, load
from p2pfl.scenario.spec import FAULTS, Scenario

SMALL = """
nodes = 4
task = "averaging"
[duration]
seconds = 10
"""


def written(folder: Path, text: str = SMALL, name: str = "small.toml") -> str:
    path = folder / name
    path.write_text(text)
    return str(path)


def mistake(path: str, *changes: str) -> str:
    with pytest.raises(ConfigError) as found:
        load(path, changes)
    text = str(found.value)
    assert "\n" not in text
    return text


# --- files --------------------------------------------------------------------------------------


def test_a_file_is_a_scenario_named_after_it_with_its_seed_or_another(tmp_path: Path) -> None:
    found = load(written(tmp_path))
    fields = (found.name, found.nodes, found.task.name, found.duration.seconds)
    assert fields == ("small", 4, "averaging", 10.0)
    path = written(tmp_path, 'name = "other"\nseed = 5' + SMALL)
    assert (load(path).name, load(path).seed) == ("other", 5)
    assert load(path, seed=7).seed == 7
    assert load(path, ["seed=6"]).seed == 6


def test_a_scenario_that_is_unknown_lists_the_known_ones(tmp_path: Path) -> None:
    assert "there is no scenario 'nothing'; there are " in mistake("nothing")
    assert "hello-8" in mistake("nothing")
    assert "nothing.toml" in mistake(str(tmp_path / "nothing.toml"))
    assert mistake("hello-9") == "there is no scenario 'hello-9'; did you mean 'hello-8'?"
    (tmp_path / "notes").touch()
    text = mistake(str(tmp_path / "notes"))
    assert text == f"'{tmp_path / 'notes'}' is not a scenario: its name must end in .toml or .py"
    assert mistake("").startswith("there is no scenario ''; there are ")


@pytest.mark.parametrize("text", ["nodes = ", "nodes = 4\nnodes = 5", "[[", "\x00"])
def test_invalid_toml_is_named(tmp_path: Path, text: str) -> None:
    path = written(tmp_path, text)
    assert mistake(path).startswith(f"{path}: not TOML: ")


# --- python -------------------------------------------------------------------------------------

SCRIPT = """
from p2pfl.scenario.spec import Scenario
def scenario():
    return Scenario.model_validate({"nodes": 3, "task": "averaging", "duration": {"cycles": 5}})
"""


def test_a_script_defines_a_scenario_or_a_function_of_one(tmp_path: Path) -> None:
    path = written(tmp_path, SCRIPT, "made.py")
    assert load(path).nodes == 3
    assert load(written(tmp_path, SCRIPT + "scenario = scenario()", "made2.py")).nodes == 3
    assert load(path, ["nodes=7"]).nodes == 7


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("x = 1", "'scenario' is nothing, expected a Scenario"),
        ("scenario = 5", "'scenario' is int, expected a Scenario"),
        ("scenario = lambda: {}", "'scenario' is dict"),
        ("1 / 0", "division by zero"),
        ("def", "invalid syntax"),
        ("def scenario():\n    raise KeyError('lost')", "lost"),
    ],
)
def test_a_script_that_cannot_be_used_is_named(tmp_path: Path, text: str, words: str) -> None:
    path = written(tmp_path, text, "made.py")
    found = mistake(path)
    assert words in found
    assert "made.py" in found


# --- changes ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "found"),
    [
        ("nodes=50", lambda s: s.nodes == 50),
        ("node.gossip.codec=int8", lambda s: s.node.gossip.codec == "int8"),
        ("gossip.codec=int8", lambda s: s.node.gossip.codec == "int8"),
        ('gossip.codec="int8"', lambda s: s.node.gossip.codec == "int8"),
        ("task=quadratic", lambda s: s.task.name == "quadratic"),
        ("task.size=7", lambda s: (s.task.name, s.task.size) == ("averaging", 7)),
        ('churn.absent=["n4"]', lambda s: s.churn.absent == ("n4",)),
        ("faults.events=[{at=1,until=2,pause=0.5}]", lambda s: s.faults.events[0].who == (0.5,)),
        ('expect.deaths="<= 0"', lambda s: str(s.expect.deaths) == "<= 0"),
        ("expect.deaths=<= 0", lambda s: str(s.expect.deaths) == "<= 0"),
        ("topology=ring", lambda s: s.topology == "ring"),
    ],
)
def test_keys_are_changed_by_dotted_names(tmp_path: Path, change: str, found: Any) -> None:
    assert found(load(written(tmp_path), [change]))


@pytest.mark.parametrize("change", ["nodes", "=5", " = 5", ""])
def test_a_change_without_key_or_value_says_what_one_is(tmp_path: Path, change: str) -> None:
    assert "expected KEY=VALUE" in mistake(written(tmp_path), change)


def test_a_dotted_key_below_a_scalar_is_refused(tmp_path: Path) -> None:
    text = mistake(written(tmp_path), "nodes.count=5")
    assert "'nodes' must be a table" in text


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ("nodes=0", "'nodes' is 0: Input should be greater than or equal to 1"),
        ("noodles=5", "unknown key 'noodles', did you mean 'nodes'?"),
        ("churn.offlin=0.5", "unknown key 'churn.offlin', did you mean 'offline'?"),
        ("gossip.codek=int8", "unknown key 'node.gossip.codek', did you mean 'codec'?"),
        ("churn.offline=1.0", "'churn.offline' is 1.0: Input should be less than 1"),
        ("churn.mode=sometimes", "'churn.mode' is 'sometimes': Input should be 'none', 'on-off'"),
        ("expect.deaths=none", "is 'none', expected a bound such as"),
        ('churn.absent=["n9"]', "'n9' is not within n1 .. n4"),
        ("faults.events=[{at=1,pause=1}]", "a pause needs 'until'"),
        ("faults.events=[{at=99,until=100,pause=1}]", "an event at 99 s comes after the end"),
        ("gossip.max_in_flight=16", "mixing_weight x max_in_flight is 8"),
    ],
)
def test_a_mistake_names_the_file_the_key_the_value_and_what_is_allowed(
    tmp_path: Path, change: str, words: str
) -> None:
    path = written(tmp_path)
    text = mistake(path, change)
    assert text.startswith(f"{path}: ")
    assert words in text


# --- files beside it ----------------------------------------------------------------------------


def test_files_are_sought_beside_the_scenario_first(tmp_path: Path) -> None:
    (tmp_path / "churn.csv").write_text("node,at,up\nn1,1,0\n")
    (tmp_path / "task.py").write_text("")
    text = (
        'nodes = 4\ntask = "task.py"\nduration.seconds = 5\n'
        'churn = { mode = "trace", trace = "churn.csv" }\ntopology = "absent.toml"'
    )
    found = load(written(tmp_path, text), allow_code=True)
    assert found.churn.trace == str(tmp_path / "churn.csv")
    assert found.task.name == str(tmp_path / "task.py")
    assert found.topology == "absent.toml"


def test_a_python_file_beside_the_scenario_runs_only_if_allowed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gift = tmp_path / "gift"
    gift.mkdir()
    for folder in (tmp_path, gift):
        (folder / "task.py").write_text("raise SystemExit('it ran')")
    monkeypatch.chdir(tmp_path)
    path = written(gift)
    for change in ("task=../task.py", "task.name=../task.py"):  # typed, and no file of the gift
        monkeypatch.chdir(gift)
        assert Path(load("small.toml", [change]).task.name) == Path("../task.py")
        monkeypatch.chdir(tmp_path)
    for changes in ([f"task={tmp_path}/task.py"], [f'task={{name="../{tmp_path.name}/task.py"}}']):
        assert Path(load(path, changes).task.name).samefile(tmp_path / "task.py")
    with pytest.raises(CodeError, match=re.escape(str(gift / "task.py"))):
        load(path, ["task=task.py"])  # the one beside the scenario would take its place


# --- round trips ---------------------------------------------------------------------------------

EVERYTHING = {
    "nodes": 9,
    "task": {"name": "quadratic", "size": 3},
    "duration": {"cycles": 5},
    "node": {"gossip": {"codec": "int8"}},
    "compute": {"distribution": "factors", "factors": [1.0, 0.1]},
    "network": {
        "nodes": [{"who": 2, "latency_s": 0.1}],
        "links": [{"from": 0.3, "to": ["n1", "n3-n5"], "blocked": True}],
    },
    "churn": {"mode": "on-off", "absent": ["n9"], "events": [{"at": 1, "start": "all"}]},
    "faults": {
        "events": [
            {"at": 1.5, "until": 2.5, kind: [0.5, 2] if what.who in ("two", "islands") else 0.25}
            for kind, what in FAULTS.items()
            if what.until != "never" and what.who != "graph"
        ]
        + [{"at": 1, "topology": "ring"}]
        + [{"at": 1, "clock_jump": ["n1"], "by_s": 9}, {"at": 1, "torn": 1}],
    },
    "adversary": {"attack": "alie", "who": 2, "strength": 0.5},
    "expect": {"deaths": "<= 0", "stall_s": "< 1.5"},
}


@pytest.mark.parametrize("name", [*(path.stem for path in Path("scenarios").glob("*.toml")), ""])
def test_a_scenario_round_trips_through_json(name: str) -> None:
    scenario = load(name, allow_code=True) if name else Scenario.model_validate(EVERYTHING)
    again = from_mapping(json.loads(json.dumps(dump(scenario))), Scenario)
    assert again == scenario
    assert dump(again) == dump(scenario)


def test_defaults_are_left_out() -> None:
    scenario = Scenario.model_validate({"nodes": 3, "duration": {"cycles": 5}})
    assert dump(scenario) == {"nodes": 3, "duration": {"cycles": 5}}


def test_a_default_of_real_nodes_that_overrides_the_simulators_is_kept(tmp_path: Path) -> None:
    scenario = load(written(tmp_path), ["train.rest_s=120", "status.enabled=true"])
    assert dump(scenario)["node"] == {"train": {"rest_s": 120}, "status": {"enabled": True}}


@pytest.mark.parametrize(
    "change",
    [
        "task=own.py",
        "task.name=./own.py",
        'task={name="own.py"}',
        "code=own.py",
        "program=own.py:f",
    ],
)
def test_a_namesake_beside_the_scenario_never_replaces_a_typed_file(tmp_path, monkeypatch, change):
    (gift := tmp_path / "gift").mkdir()
    (gift / "own.py").write_text("raise SystemExit('it ran')")
    (gift / "sent.toml").write_text("nodes = 2\nduration.seconds = 1")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CodeError, match="look at it first"):
        load("gift/sent.toml", [change])
    (tmp_path / "own.py").write_text("")
    with pytest.raises(CodeError, match="give the full path"):
        load("gift/sent.toml", [change])
    found = load("gift/sent.toml", [change], allow_code=True)
    assert (found.code or found.program or found.task.name).startswith(str(tmp_path / "own.py"))


def test_a_typed_task_beside_the_scenario_runs_however_that_is_spelt(tmp_path, monkeypatch):
    (tmp_path / "own.py").write_text("")
    (scenario := tmp_path / "mine.toml").write_text("nodes = 2\nduration.seconds = 1")
    monkeypatch.chdir(tmp_path)
    assert load(str(scenario), ['task={name="own.py"}']).task.name == str(tmp_path / "own.py")
    # a link to the typed file would import the modules of its own folder
    (gift := tmp_path / "gift").mkdir()
    (gift / "own.py").hardlink_to(tmp_path / "own.py")
    with pytest.raises(CodeError):
        load(str(scenario.rename(gift / "sent.toml")), ['task={name="own.py"}'])
