"""Shell completion, through click's protocol and in real shells."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pfl.cli import main
from p2pfl.learning.task import BUILT_IN
from tests.cli.commands import output
from tests.platforms import needs_posix

HERE = Path(sys.executable).parent
type Complete = Callable[[str], list[str]]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A device on which two nodes ran, in a folder with a scenario."""
    for node in ("kitchen/laptop", "kitchen/phone", "lab/pi"):
        (tmp_path / "state/p2pfl" / node).mkdir(parents=True)
    (tmp_path / "scenarios").mkdir()
    (tmp_path / "scenarios/hello.toml").touch()
    (tmp_path / "mine.py").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def proposed(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Complete:
    """Requests completions as bash does; the last word is the one being typed."""

    def complete(line: str) -> list[str]:
        typed = line.split(" ")
        monkeypatch.setenv("_P2PFL_COMPLETE", "bash_complete")
        monkeypatch.setenv("COMP_WORDS", line)
        monkeypatch.setenv("COMP_CWORD", str(len(typed) - 1))
        with pytest.raises(SystemExit) as ended:
            main([])
        assert ended.value.code == 0
        return capsys.readouterr().out.split()

    return complete


def plain(*words: str) -> list[str]:
    return [f"plain,{word}" for word in words]


CASES = {
    "p2pfl ru": plain("run"),
    "p2pfl topology ": plain("list", "show"),
    "p2pfl demo --no-": plain("--no-faults"),
    "p2pfl node brea": plain("breast-cancer"),
    "p2pfl node mi": ["file,mi"],
    "p2pfl node digits --swarm ": plain("kitchen", "lab"),
    "p2pfl peers --swarm k": plain("kitchen"),
    "p2pfl doctor --task mn": plain("mnist5k", "mnist5k-linear"),
    "p2pfl run hel": plain("hello", "hello-8"),
    "p2pfl run scenarios/": ["file,scenarios/"],
    "p2pfl sweep he": plain("hello", "hello-8"),
    "p2pfl demo --task x": ["file,x"],
    "p2pfl record --task brea": plain("breast-cancer"),
    "p2pfl export run": ["dir,run"],
    "p2pfl completion ": plain("bash", "zsh", "fish"),
}


@pytest.mark.parametrize("line", CASES)
def test_a_partial_command_line_is_completed(line: str, proposed: Complete) -> None:
    assert proposed(line) == CASES[line]


def test_all_tasks_and_state_directories_are_proposed(home: Path, proposed: Complete) -> None:
    assert proposed("p2pfl node ") == plain(*sorted(BUILT_IN))
    states = home / "state/p2pfl"
    nodes = ("kitchen/laptop", "kitchen/phone", "lab/pi")
    assert proposed("p2pfl export ") == plain(*(str(states / node) for node in nodes))


def test_a_device_without_nodes_completes_no_swarm(
    monkeypatch: pytest.MonkeyPatch, home: Path, proposed: Complete
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(home / "none"))
    assert proposed("p2pfl node digits --swarm ") == []
    assert proposed("p2pfl export ") == ["dir,"]


def test_the_names_of_commands_cost_no_import() -> None:
    script = (
        "import os, sys\n"
        "from p2pfl.cli import main\n"
        "try:\n    main([])\nexcept SystemExit:\n    pass\n"
        "sys.exit(', '.join({'pydantic', 'numpy', 'aiohttp', 'rich'} & set(sys.modules)))"
    )
    variables = {"_P2PFL_COMPLETE": "bash_complete", "COMP_WORDS": "p2pfl ", "COMP_CWORD": "1"}
    done = subprocess.run(
        [sys.executable, "-c", script],
        capture_output=True,
        text=True,
        env={**os.environ, **variables},
    )
    assert done.stderr.strip() == ""
    assert len(done.stdout.split()) > 15


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_the_script_says_how_to_install_it(shell: str) -> None:
    first, _, script = output("completion", shell).partition("\n")
    assert first.startswith("# to install: ")
    assert f"p2pfl completion {shell}" in first
    assert f"_P2PFL_COMPLETE={shell}_complete" in script


def in_shell(*command: str) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join([str(HERE), os.environ.get("PATH", "")])
    return subprocess.run(command, capture_output=True, text=True, env={**os.environ, "PATH": path})


REAL_LINES = [
    ("p2pfl node brea", ["breast-cancer"]),
    ("p2pfl run hel", ["hello", "hello-8"]),
    ("p2pfl sw", ["sweep"]),
]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
@pytest.mark.parametrize(("line", "found"), REAL_LINES)
@needs_posix
def test_a_real_bash_completes(line: str, found: list[str]) -> None:
    script = (
        'eval "$(p2pfl completion bash)"\n'
        f"COMP_WORDS=({line}); COMP_CWORD=$(( ${{#COMP_WORDS[@]}} - 1 ))\n"
        '_p2pfl_completion p2pfl\nprintf "%s\\n" "${COMPREPLY[@]}"\n'
        "complete -p p2pfl >&2"
    )
    done = in_shell("bash", "--norc", "-c", script)
    assert done.stdout.split() == found, done.stderr
    assert "_p2pfl_completion" in done.stderr


@pytest.mark.slow
@pytest.mark.skipif(
    shutil.which("fish") is None, reason="no fish is installed: Debian has it as `fish`"
)
@pytest.mark.parametrize(("line", "found"), REAL_LINES)
def test_a_real_fish_completes(line: str, found: list[str]) -> None:
    script = f'p2pfl completion fish | source; complete -C "{line}"'
    done = in_shell("fish", "--no-config", "-c", script)
    result = [each.partition("\t")[0] for each in done.stdout.splitlines()]
    assert result == found, done.stderr
