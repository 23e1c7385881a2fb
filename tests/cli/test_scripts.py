"""What a script can rely on: which flags a command has, and what is on which output."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import pytest

from p2pfl.cli.output import progress_note
from tests.cli.commands import p2pfl
from tests.cli.test_cli import COMMANDS

QUIET, JSON = "--quiet", "--json"
BOTH = {QUIET, JSON}

FLAGS = {
    # long work: progress that can be turned off, and the answer as JSON
    "demo": BOTH,
    "run": BOTH,
    "sweep": BOTH,
    "replay": BOTH,
    "record": BOTH,
    "topology show": BOTH,
    "topology list": BOTH,
    "export": BOTH,
    "init": BOTH,
    "backbones": BOTH,
    "regress": BOTH,
    "train": BOTH,
    "join": BOTH,
    "retire": BOTH,
    "deny": BOTH,
    "allow": BOTH,
    "lock-out": BOTH,
    # runs until it is stopped; `status --json` asks it
    "node": {QUIET},
    "serve": {QUIET},
    "finish": {QUIET},
    # print their answer and nothing else
    "invite": {JSON},
    "pair": {JSON},
    "key new": {JSON},
    "key show": {JSON},
    "id": {JSON},
    "cert issue": {JSON},
    "cert revoke": {JSON},
    "evidence": {JSON},
    "peers": {JSON},
    "status": {JSON},
    "page": {JSON},
    "watch": {JSON},
    "doctor": {JSON},
    "peek": {JSON},
    "models": {JSON},
    "stats": {JSON},
    "questions": {JSON},
    "roll-call": {JSON},
    "predict": BOTH,
    "report": BOTH,
    "restore": BOTH,
    "samples": BOTH,
    "rate": BOTH,
    "score": BOTH,
    "spec": BOTH,
    "study": BOTH,
    # a script for a shell
    "completion": set(),
}
"""The scripting flags of every command; a new command must be added here."""

SMALL = """\
nodes = 4
task = "averaging"
duration = { seconds = 2 }
expect = { mass_drift = "< 1e-3" }
"""


@pytest.fixture
def scenario(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SMALL, encoding="utf-8")
    return path


def run_into(stdout: Any, folder: Path, *arguments: object) -> subprocess.CompletedProcess[str]:
    """Run a command as a process with this standard output."""
    command = [sys.executable, "-m", "p2pfl", *map(str, arguments)]
    return subprocess.run(command, stdout=stdout, stderr=subprocess.PIPE, text=True, cwd=folder)


# --- flags ---------------------------------------------------------------------------------------


def test_every_command_has_the_flags_that_scripts_need() -> None:
    found = {
        name: {option for param in command.params for option in param.opts} & BOTH
        for name, command in COMMANDS.items()
        if not isinstance(command, click.Group)
    }
    assert found == FLAGS


# --- one JSON document, and nothing else beside it -----------------------------------------------


@pytest.mark.slow
def test_json_goes_to_stdout_and_progress_to_stderr(scenario: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    done = p2pfl("run", scenario, "--no-report", "--json", "--out", out)
    assert json.loads(done.stdout)["scenario"] == "small"
    assert "small, 4 nodes" in done.stderr
    assert "PASSED" in done.stderr
    again = p2pfl("replay", out, "--json")
    assert json.loads(again.stdout)["same"] is True
    assert "replay of small" in again.stderr
    quiet = p2pfl("replay", str(out), "--json", "--quiet")
    assert json.loads(quiet.stdout)["same"] is True
    assert quiet.stderr == ""


@pytest.mark.extended
def test_a_quiet_run_reports_only_by_its_exit_code(scenario: Path, tmp_path: Path) -> None:
    quiet = ("--no-report", "--quiet", "--out")
    done = run_into(subprocess.PIPE, tmp_path, "run", scenario, *quiet, "a")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    another = (str(tmp_path / "b"), "--set", "expect.mass_drift='> 1'")
    missed = p2pfl("run", str(scenario), *quiet, *another)
    assert (missed.exit_code, missed.output) == (1, "")


# --- full and closed outputs ---------------------------------------------------------------------

SCRIPTED: Sequence[tuple[str, ...]] = (
    ("run", "small.toml", "--no-report", "--out", "out"),
    ("sweep", "small.toml", "--seeds", "1", "--jobs", "1", "--out", "out", "--json", "--quiet"),
    ("topology", "show", "ring", "--no-picture"),
    ("key", "new"),
    ("--version",),
    ("node", "--help"),
)
"""One for each way in which commands write: tables, JSON, text, and what click writes itself."""


@pytest.mark.ci_cases("key new")
@pytest.mark.slow
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="has no device that is always full")
@pytest.mark.parametrize("arguments", SCRIPTED, ids=" ".join)
def test_a_full_stdout_is_a_clear_error(arguments: tuple[str, ...], scenario: Path) -> None:
    with Path("/dev/full").open("w") as full:
        done = run_into(full, scenario.parent, *arguments)
    assert done.returncode == 2
    assert done.stderr == "p2pfl: standard output cannot be written: No space left on device\n"


@pytest.mark.extended
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="has no device that is always full")
def test_a_node_survives_a_full_stdout_and_warns_once(tmp_path: Path) -> None:
    alone = ("--no-mdns", "--bind", "127.0.0.1", "--state-dir", str(tmp_path), "--minutes", "0.01")
    with Path("/dev/full").open("w") as full:
        done = run_into(full, tmp_path, "node", "digits-numpy", *alone)
    assert done.returncode == 0
    reason = "standard output cannot be written: No space left on device"
    assert done.stderr == f"p2pfl: {reason}; the node goes on\n"


@pytest.mark.slow
def test_run_and_replay_restore_the_log_level(
    scenario: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    caplog.set_level(logging.INFO, "p2pfl.node")
    for command in (["run", scenario, "--no-report", "--out"], ["replay"]):
        assert p2pfl(*command, tmp_path / "out", QUIET).exit_code == 0
        assert logging.getLogger("p2pfl.node").level == logging.INFO


@pytest.mark.ci_cases("run small.toml --no-report --out out")
@pytest.mark.slow
@pytest.mark.parametrize("arguments", SCRIPTED, ids=" ".join)
def test_a_closed_pipe_ends_a_command_quietly(arguments: tuple[str, ...], scenario: Path) -> None:
    ours, theirs = os.pipe()
    os.close(ours)  # as `| head` does when it has enough
    try:
        done = run_into(theirs, scenario.parent, *arguments)
    finally:
        os.close(theirs)
    assert (done.returncode, done.stderr) == (1, "")


# --- tables in a pipe ----------------------------------------------------------------------------


@pytest.mark.extended
def test_a_table_in_a_pipe_is_neither_wrapped_nor_cut_off(scenario: Path, tmp_path: Path) -> None:
    folder = tmp_path / ("long-" * 30)
    done = p2pfl("run", scenario, "--no-report", "--out", folder)
    assert f"  {folder / 'summary.json'}" in done.stdout.splitlines()
    over = ("--over", "gossip.codec=float32,float16")
    swept = p2pfl("sweep", scenario, "--seeds", 1, *over, "--jobs", 1, "--out", tmp_path / "s")
    assert "mean over seeds" in swept.stdout
    assert "…" not in swept.stdout


def test_a_sentence_in_a_pipe_is_one_line() -> None:
    lines = p2pfl("topology", "show", "random-2", "--no-picture").stdout.splitlines()
    assert [line for line in lines if line.startswith(" ")] == []


# --- progress notes ------------------------------------------------------------------------------


def test_progress_notes_go_to_stderr_unless_quiet(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with progress_note("measuring"):
        pass
    assert capsys.readouterr() == ("", "measuring ...\n")
    with progress_note("measuring", quiet=True):
        pass
    assert capsys.readouterr() == ("", "")


def test_a_large_graph_prints_a_progress_note() -> None:
    arguments = ["topology", "show", "ring", "--nodes", "500", "--no-picture"]
    result = p2pfl(*arguments, JSON)
    assert result.stderr == "measuring 500 nodes ...\n"
    assert json.loads(result.stdout)["nodes"] == 500
    assert p2pfl(*arguments, QUIET).stderr == ""
