"""The demo and sweeps on Windows: they work, and leave no process however they end."""

import os
import signal

import pytest

DEMO = "-m", "p2pfl", "demo", "--nodes", "3", "--out", "out"
SWEEP = "-m", "p2pfl", "sweep", "tiny.toml", "--out", "out", "--jobs", "2", "--seeds"


@pytest.fixture(autouse=True)
def _scenario(tmp_path):
    (tmp_path / "tiny.toml").write_text('nodes = 4\ntask = "averaging"\nduration.cycles = 5\n')


def test_the_demo_passes_and_its_bounds_are_legible(start):
    demo = start("windows", *DEMO)
    demo.ends_with(0)
    assert ">= " in demo.output
    assert "?" not in demo.output


def test_a_sweep_finishes_and_removes_the_logs_of_good_runs(start, tmp_path):
    start("windows", *SWEEP, "3").ends_with(0)
    assert len(list(tmp_path.glob("out/runs/*/summary.json"))) == 3
    assert not list(tmp_path.glob("out/runs/*/error.log"))


@pytest.mark.parametrize("is_killed", [False, True], ids=["ctrl-c", "kill"])
@pytest.mark.parametrize(
    ("command", "words"),
    [(DEMO, "know each other"), ((*SWEEP, "100"), "3/100")],
    ids=["demo", "sweep"],
)
def test_no_process_is_left(start, command, words, is_killed):
    program = start("windows", *command)
    program.until(words)
    assert len(program.family()) >= 3
    if is_killed:
        program.process.kill()
    else:
        os.killpg(program.process.pid, signal.SIGINT)  # Wine turns it into Ctrl-C
    program.ends_with(-signal.SIGKILL if is_killed else 130)
