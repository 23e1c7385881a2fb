"""`p2pfl sweep` as a user runs it: interrupted, killed, resumed, mistaken, and on Ray."""

from __future__ import annotations

import csv
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner, Result

from p2pfl.cli.sweep import sweep
from p2pfl.scenario.load import load
from p2pfl.scenario.play import play
from tests.cli.commands import refusal
from tests.platforms import needs_posix

pytestmark = pytest.mark.slow

SCENARIO = """
nodes = 4
task = "averaging"
[duration]
cycles = 5
[expect]
consensus_distance = "<= 100"
stall_s = "<= 100"
"""
TASK = """
import os, time
from pathlib import Path

import numpy as np
from p2pfl.learning.numpy_learner import SoftmaxRegression

here, mode = Path(__file__).parent, Path(__file__).stem
while mode == "stuck" and (here / "hold").exists():
    time.sleep(0.01)
if not (here / "mended").exists():
    if mode == "broken":
        raise ValueError("no luck today")
    if mode == "crashing":
        print("last words", flush=True)
        os.abort()

def model():
    return SoftmaxRegression(2, 2)

def train_data():
    x = np.random.default_rng(0).normal(size=(64, 2)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(np.int64)

test_data = train_data
"""
TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A scenario, and a sweep of it that is done."""
    path = tmp_path_factory.mktemp("sweep")
    (path / "tiny.toml").write_text(SCENARIO, encoding="utf-8")
    done = run_sweep(path, "--seeds", "2", "--over", "nodes=4,8", "--jobs", "2")
    assert done.exit_code == 0, done.output
    assert "2 cells × 2 seeds = 4 runs, in" in done.output
    assert "4 runs, 2 at a time" in done.output
    assert "\n4/4  nodes=" in done.output
    return path


def run_sweep(path: Path, *options: str) -> Result:
    words = [str(path / "tiny.toml"), "--out", str(path / "out"), *options]
    return CliRunner().invoke(sweep, words, catch_exceptions=False)


@pytest.fixture
def workspace(tmp_path: Path) -> Path:
    """A scenario, tasks that fail or block while `hold` exists, and an untrusted module."""
    (tmp_path / "tiny.toml").write_text(SCENARIO, encoding="utf-8")
    for mode in ("broken", "crashing", "stuck"):
        (tmp_path / f"{mode}.py").write_text(TASK, encoding="utf-8")
    (tmp_path / "hold").touch()
    (tmp_path / "argparse.py").write_text("raise RuntimeError('a stranger was let in')")
    return tmp_path


@contextmanager
def started(path: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    """The command in a process group of its own; killed at the end if it still runs."""
    words = [sys.executable, "-P", "-m", "p2pfl", "sweep", "tiny.toml", "--out", "out", *options]
    with subprocess.Popen(
        words,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        process_group=0,
        cwd=path,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def until(process: subprocess.Popen[str], words: str) -> str:
    """Read its output up to the line with this text."""
    assert process.stdout is not None
    printed = ""
    for line in process.stdout:
        printed += line
        if words in line:
            return printed
    pytest.fail(f"it never said '{words}', but:\n{printed}")


def finished(path: Path, *options: str, code: int) -> str:
    with started(path, *options) as process:
        printed = until(process, "files ")
        assert process.wait(TIMEOUT_S) == code
    return printed


def rows(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


# --- output and files ----------------------------------------------------------------------------


@pytest.mark.extended
def test_a_sweep_leaves_its_tables_and_its_picture(folder: Path) -> None:
    out = folder / "out"
    assert [(row["nodes"], row["runs"]) for row in rows(out / "table.csv")] == [
        ("4", "2"),
        ("8", "2"),
    ]
    runs = [(row["nodes"], row["seed"], row["held"]) for row in rows(out / "runs.csv")]
    assert runs == [(n, seed, "True") for seed in "01" for n in "48"]
    assert (out / "sweep.png").read_bytes().startswith(b"\x89PNG")
    assert (
        "| nodes | runs | held | mean consensus distance (<= 100) |"
        in (out / "table.md").read_text()
    )


@pytest.mark.extended
def test_finished_runs_are_reused_and_json_is_one_object(folder: Path) -> None:
    options = ("--seeds", "2", "--over", "nodes=4,8", "--json")
    printed = run_sweep(folder, *options)
    found = json.loads(printed.stdout)
    assert (found["ok"], found["held"], found["runs"]) == (True, True, 4)
    assert found["over"] == {"nodes": [4, 8]}
    assert found["cells"][1]["values"] == {"nodes": 8}
    assert found["cells"][1]["figures"]["consensus_distance"]["n"] == 2
    assert "4 runs, 4 of them done before: they are kept" in printed.stderr
    assert "at a time" not in printed.stderr
    assert run_sweep(folder, *options, "--quiet").stderr == ""


def test_the_table_fits_into_the_columns_of_a_terminal(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for columns in (80, 40):
        monkeypatch.setenv("COLUMNS", f"{columns}")
        printed = run_sweep(folder, "--seeds", "2", "--over", "nodes=4,8")
        lines = printed.output.split("\n\n")[1].splitlines()
        assert len(lines) >= 4
        assert max(map(len, lines)) <= columns
        assert sum("2/2" in line for line in lines) == 2


@pytest.mark.extended
def test_strict_fails_where_an_expectation_did_not_hold(folder: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(folder, tmp_path / "copy")  # other tests read its tables
    options = ("--seeds", "1", "--quiet", "--set", "expect.consensus_distance=<= 1e-12")
    assert run_sweep(folder, *options).exit_code == 0
    assert run_sweep(folder, *options, "--strict").exit_code == 1
    assert (
        run_sweep(folder, "--seeds", "1", "--over", "nodes=4", "--quiet", "--strict").exit_code == 0
    )


# --- failing, killed, resumed -------------------------------------------------------------------


@pytest.mark.extended
def test_a_failed_or_crashed_run_is_isolated_reported_and_retried(workspace: Path) -> None:
    options = ("--seeds", "2", "--over", "task=averaging,broken.py,crashing.py", "--jobs", "2")
    printed = finished(workspace, *options, code=1)
    assert "6/6" in printed
    assert "task=broken.py seed=0: failed: " in printed
    assert "ValueError: no luck today" in printed
    assert "task=crashing.py seed=1: failed: killed by SIGABRT" in printed
    states = [row["state"] for row in rows(workspace / "out" / "runs.csv")]
    assert states == ["done", "failed", "failed"] * 2
    (log, _) = workspace.glob("out/runs/*crashing*/error.log")
    assert "last words" in log.read_text()
    (workspace / "mended").touch()
    printed = finished(workspace, *options, code=0)
    assert "2 of them done before: they are kept" in printed
    assert not list(workspace.glob("out/runs/*/error.log"))


@pytest.mark.extended
def test_a_worker_that_starts_after_its_sweep_has_ended_exits_silently() -> None:
    code = (
        "from p2pfl.scenario.sweep.workers import Guard, _init_worker\n"
        "guard = Guard(); guard.close(); _init_worker(guard.group); print('still running')"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (1, "", "")


LATE_FEEDER = """
import importlib, threading, time
from loky.backend import queues
from p2pfl.scenario.sweep import workers

synchronize = importlib.import_module("loky.backend.synchronize")
feed, unlink, unlinked = queues.Queue._feed, synchronize.sem_unlink, threading.Event()
def feed_late(*arguments):
    feed(*arguments)
    time.sleep(0.5)
def unlink_slowly(name):
    unlink(name)
    if threading.current_thread().name == "QueueFeederThread":
        unlinked.set()
        time.sleep(0.5)
queues.Queue._feed, synchronize.sem_unlink = staticmethod(feed_late), unlink_slowly
workers.dump, workers.run_scenario = int, max
with workers.workers(jobs=1) as pool:
    pool.submit(1, 2, 3).result()
assert unlinked.wait(20)
"""


@pytest.mark.extended
def test_a_sweep_that_ends_while_a_queue_frees_its_semaphores_exits_silently() -> None:
    done = subprocess.run([sys.executable, "-c", LATE_FEEDER], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.extended
@needs_posix
@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"])
def test_an_interrupted_sweep_leaves_no_process_and_resumes(workspace: Path, name: str) -> None:
    number = signal.Signals[name]
    options = ("--seeds", "2", "--over", "task=averaging,stuck.py", "--jobs", "2")
    with started(workspace, *options) as process:
        until(process, "2/4")
        children = psutil.Process(process.pid).children(recursive=True)
        assert len(children) >= 3  # the guard and two workers
        # as a terminal does it: to the whole group, and somebody presses Ctrl-C twice
        os.killpg(process.pid, number)
        if number == signal.SIGINT:
            process.send_signal(number)
        assert process.stdout is not None
        printed = process.stdout.read()
        code = process.wait(TIMEOUT_S)
    _, alive = psutil.wait_procs(children, timeout=TIMEOUT_S)
    assert alive == []
    if number != signal.SIGKILL:
        assert code == 130
        assert printed.splitlines()[-1] == (
            "interrupted; 2 of 4 runs are kept in out, the same command resumes the sweep"
        )
        assert "Traceback" not in printed
        return
    (workspace / "hold").unlink()
    printed = finished(workspace, *options, code=0)
    assert "2 of them done before: they are kept" in printed
    assert [row["state"] for row in rows(workspace / "out" / "runs.csv")] == ["done"] * 4


BADLY_TIMED = """
import atexit, pkgutil, runpy, signal, sys

def interrupt_before(owner, name):
    original = getattr(owner, name)
    def interrupted(*arguments, **options):
        signal.raise_signal(signal.SIGINT)
        return original(*arguments, **options)
    setattr(owner, name, interrupted)

for place in sys.argv.pop(1).split():
    owner, name = place.rsplit(".", 1)
    interrupt_before(pkgutil.resolve_name(owner), name)
atexit.register(signal.raise_signal, signal.SIGINT)
runpy.run_module("p2pfl", run_name="__main__")
"""


@pytest.mark.ci_cases("again before the workers are ended")
@pytest.mark.parametrize(
    "places",
    [
        "concurrent.futures._base._AcquireFutures.__exit__",
        "p2pfl.scenario.sweep.sweep.wait p2pfl.scenario.process_engine.guard.Guard.close",
    ],
    ids=["while a lock is held", "again before the workers are ended"],
)
def test_ctrl_c_ends_a_sweep_at_any_moment(workspace, places):
    words = ["sweep", "tiny.toml", "--out", "out", "--seeds", "1", "--over", "task=stuck.py"]
    done = subprocess.run(
        [sys.executable, "-P", "-c", BADLY_TIMED, places, *words],
        cwd=workspace,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert (done.returncode, done.stderr) == (130, "")
    assert done.stdout.splitlines()[-1].startswith("interrupted; 0 of 1 runs are kept")


def test_on_a_terminal_there_is_a_bar(workspace: Path) -> None:
    ours, theirs = os.openpty()
    words = [sys.executable, "-P", "-m", "p2pfl", "sweep", "tiny.toml", "--over", "task=broken.py"]
    with subprocess.Popen(
        [*words, "--seeds", "2", "--out", "out"],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        process_group=0,
        env={**os.environ, "COLUMNS": "90", "TERM": "xterm"},
        cwd=workspace,
    ) as process:
        os.close(theirs)
        shown = b""
        try:
            while data := os.read(ours, 65536):
                shown += data
        except OSError:  # the end of a terminal that nobody holds open any more
            pass
        assert process.wait(TIMEOUT_S) == 1
    os.close(ours)
    text = shown.decode()
    assert "2/2 runs" in text
    assert "2 failed" in text
    assert "no luck today" in text
    assert text.rindex("\x1b[?25h") > text.rindex("\x1b[?25l"), "the cursor did not come back"


# --- mistakes -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (["--over", "gossip.codek=int8"], "unknown key 'node.gossip.codek', did you mean 'codec'?"),
        (["--set", "topologie=ring"], "unknown key 'topologie', did you mean 'topology'?"),
        (["--ray", "here:there"], "--ray here:there: expected HOST:PORT"),
        (["--ray", "127.0.0.1:1"], "--ray 127.0.0.1:1: cannot connect"),
    ],
)
def test_a_mistake_is_a_clear_error(workspace: Path, options: list[str], sentence: str) -> None:
    if "--ray" in options and find_spec("ray") is None:
        sentence = "--ray needs ray, which is not installed; pip install 'p2pfl-node[ray]'"
    command = "sweep", workspace / "tiny.toml", "--quiet", "--out", workspace / "out"
    assert sentence in refusal(*command, *options)


# --- on Ray -------------------------------------------------------------------------------------


@pytest.mark.skipif(find_spec("ray") is None, reason="needs ray: pip install 'p2pfl-node[ray]'")
@pytest.mark.extended
def test_ray_gives_the_same_result_and_uses_only_loopback(workspace: Path) -> None:
    tasks = "task=averaging,stuck.py,broken.py"
    with started(
        workspace, "--seeds", "1", "--over", tasks, "--ray", "local", "--jobs", "2"
    ) as process:
        printed = until(process, "2/3")
        children = psutil.Process(process.pid).children(recursive=True)
        bound = set()
        for one in children:
            with suppress(psutil.NoSuchProcess):  # Ray ends idle workers
                bound |= {at.laddr.ip for at in one.net_connections("tcp")}
        (workspace / "hold").unlink()
        printed += until(process, "files ")
        assert process.wait(TIMEOUT_S) == 1, printed
    assert "ValueError: no luck today" in printed
    assert len(children) >= 3
    assert set() < bound <= {"127.0.0.1", "::ffff:127.0.0.1", "::1"}
    _, alive = psutil.wait_procs(children, timeout=TIMEOUT_S)
    for one in alive:
        one.kill()
    assert alive == []
    runs = rows(workspace / "out" / "runs.csv")
    assert [row["state"] for row in runs] == ["done", "done", "failed"]
    assert runs[0]["event_hash"] == play(load(str(workspace / "tiny.toml"))).event_hash
