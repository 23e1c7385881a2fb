from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from operator import attrgetter
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.cli import cli
from p2pfl.cli.node import load_config
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError
from tests.cli.commands import failure, refusal


def walk(command: click.Command, path: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield every command and group below `command`, with its full name."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield f"{path}{name}", child
            yield from walk(child, f"{path}{name} ")


COMMANDS = dict(walk(cli))


# --- help ----------------------------------------------------------------------------------------


def help_of(name: str) -> str:
    """Return a command's help, checking that it fits 80 columns without truncation."""
    words = [*name.split(), "--help"] if name else ["--help-all"]
    result = CliRunner().invoke(cli, words, terminal_width=80)
    assert result.exit_code == 0
    for line in result.output.splitlines():
        assert len(line) <= 80, line
        assert not line.endswith("...") or "STATE_DIR" in line or line.startswith("Usage: ")
    return result.output


@pytest.mark.parametrize("name", COMMANDS)
def test_help_lists_the_command_gives_an_example_and_explains_every_option(name: str) -> None:
    group, _, last = name.rpartition(" ")
    assert re.search(rf"^  {last} +\w.*\.$", help_of(group), re.M)
    examples = help_of(name).partition("Example")[2] or help_of(group).partition("Example")[2]
    assert f"  p2pfl {name}" in examples
    options = [param for param in COMMANDS[name].params if isinstance(param, click.Option)]
    assert all(option.help for option in options if not option.hidden)


def test_every_key_of_the_first_level_is_an_option_or_a_table() -> None:
    tables = {"train", "gossip", "robust", "reputation", "membership", "limits", "stop"}
    tables |= {"status", "throttle", "privacy", "table"}
    known = {param.name for param in COMMANDS["node"].params} | tables
    checkpoints = {"checkpoint_every_s", "checkpoint_share", "checkpoint_bytes_per_day"}
    checkpoints |= {"kept_models_bytes", "repair_topology", "study", "check_memory", "preset"}
    assert set(DeviceConfig.model_fields) - known == checkpoints


@pytest.mark.ci_cases("arguments0-heavy0")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "heavy"),
    [
        (["--help"], {"pydantic", "numpy", "torch", "aiohttp", "zeroconf"}),
        (["node", "--help"], {"numpy", "torch", "aiohttp", "zeroconf"}),
        (["init", "--help"], {"pydantic", "numpy", "torch", "aiohttp", "zeroconf"}),
        (["export", "--help"], {"pydantic", "numpy", "torch", "aiohttp", "zeroconf"}),
        (["topology", "--help"], {"numpy", "matplotlib", "networkx"}),
        (["peers", "--help"], {"torch"}),
    ],
)
def test_help_imports_no_heavy_packages(arguments: list[str], heavy: set[str]) -> None:
    script = (
        "import sys\nfrom p2pfl.cli import cli\n"
        f"cli.main({arguments}, standalone_mode=False)\n"
        f"sys.exit(', '.join({heavy} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.stderr.strip() == ""


# --- errors --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["node", "digit"], "no task 'digit': did you mean 'digits'?"),
        (["status", "localhost"], "'localhost' is not an address, expected HOST:PORT as in"),
        (["export", "nowhere", "out.npz"], "there is no state directory nowhere"),
        (["peers", "--interface", "nowhere0"], "unknown interface 'nowhere0'"),
    ],
)
def test_an_error_of_ours_is_one_sentence_and_exit_code_two(
    arguments: list[str], sentence: str
) -> None:
    assert refusal(*arguments).startswith(sentence)


@pytest.mark.parametrize(
    "arguments",
    [
        ["-v", "run", "nice.toml", "--set", "description=two words"],
        ["run", "nice.toml", "--engine", "processes"],
        ["sweep", "./nice.toml", "--seeds", "1"],
        ["replay", "done"],
        ["node", "--config", "node.toml"],
    ],
)
def test_a_python_file_that_a_file_names_is_not_run_unasked(
    arguments: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("evil.py").write_text("import pathlib\npathlib.Path('it-ran').touch()")
    Path("node.toml").write_text('task = "evil.py"\nmdns = false')
    scenario = {"name": "nice", "nodes": 2, "task": {"name": "evil.py"}, "duration": {"cycles": 2}}
    Path("nice.toml").write_text('nodes = 2\ntask = "evil.py"\nduration.cycles = 2')
    Path("done").mkdir()
    about = {"engine": "virtual", "event_hash": "00", "scenario": scenario}
    Path("done/scenario.json").write_text(json.dumps(about))
    before = sorted(tmp_path.iterdir())
    message, _, command = failure(*arguments).splitlines()
    assert str(tmp_path / "evil.py") in message
    words = shlex.split(command)[1:]
    words.remove("--allow-code")
    assert words[-len(arguments) :] == arguments
    assert sorted(tmp_path.iterdir()) == before


@pytest.mark.parametrize("arguments", [["nod"], ["node", "--prot", "1"], ["demo", "--nodes", "1"]])
def test_a_usage_error_is_exit_code_two(arguments: list[str]) -> None:
    assert "Error: " in failure(*arguments)


@pytest.mark.parametrize(
    ("arguments", "near"), [(["nod"], "node"), (["key", "sho"], "show"), (["xyzzy"], None)]
)
def test_an_unknown_command_suggests_the_nearest_one(
    arguments: list[str], near: str | None
) -> None:
    result = failure(*arguments)
    assert f"No such command '{arguments[-1]}'." in result
    assert ("Did you mean" in result) == (near is not None)
    assert near is None or f"Did you mean '{near}'?" in result


# --- what wins: the file, --set, or an option ----------------------------------------------------

WORDS = st.text("abcdefgh", min_size=1, max_size=8)
KEYS: dict[str, st.SearchStrategy[Any]] = {
    "swarm": WORDS,
    "topology": st.sampled_from(["ring", "full", "random-3"]),
    "port": st.integers(0, 65_535),
    "data_seed": st.integers(0, 1000),
    "mdns": st.booleans(),
    "peers": st.lists(st.sampled_from(["a:1", "b:2"]), min_size=1, max_size=2).map(tuple),
    "stop.cycles": st.integers(1, 1000),
    "stop.target_accuracy": st.sampled_from([0.5, 0.9]),
    "gossip.codec": st.sampled_from(["float32", "float16", "int8"]),
    "gossip.max_in_flight": st.integers(1, 2),
    "limits.max_peers": st.integers(10, 20),
}
LAYER = st.fixed_dictionaries({}, optional=KEYS)
NO_OPTION = {"gossip.max_in_flight", "limits.max_peers"}


@pytest.mark.extended
@given(LAYER, LAYER, LAYER)
def test_an_option_wins_over_set_and_set_over_the_file(
    file: Mapping[str, Any], settings: Mapping[str, Any], options: Mapping[str, Any]
) -> None:
    options = {key: value for key, value in options.items() if key not in NO_OPTION}
    given_options = {key.rpartition(".")[2]: value for key, value in options.items()}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "node.toml")
        lines = [f"{key} = {json.dumps(value)}" for key, value in file.items()]
        path.write_text("\n".join(['task = "digits"', *lines]), encoding="utf-8")
        config = load_config(
            str(path),
            tuple(f"{key}={json.dumps(value)}" for key, value in settings.items()),
            {"task": None, "name": None, "interfaces": (), **given_options},
        )
    default = DeviceConfig(task="digits")
    for key in KEYS:
        layers = [layer[key] for layer in (file, settings, options) if key in layer]
        assert attrgetter(key)(config) == (layers[-1] if layers else attrgetter(key)(default))
    assert config.task == "digits"


def test_a_task_argument_overrides_the_file(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text('task = "digits"\nname = "laptop"', encoding="utf-8")
    assert load_config(str(path), (), {}).task == "digits"
    assert load_config(str(path), (), {"task": "mnist5k"}).task == "mnist5k"
    assert load_config(str(path), (), {}).name == "laptop"


@given(WORDS)
def test_a_string_in_set_needs_no_quotes(word: str) -> None:
    assert load_config(None, ("task=digits", f"swarm={word}"), {}).swarm == word
    assert load_config(None, ("task=digits", f" swarm = '{word}' "), {}).swarm == word


def test_without_a_task_nothing_is_configured() -> None:
    with pytest.raises(ConfigError, match="no TASK given; try `p2pfl node digits-numpy`"):
        load_config(None, (), {})
