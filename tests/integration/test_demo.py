"""`p2pfl demo` as a user runs it: real nodes, real faults, and no process stays behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Thread

import psutil
import pytest

from p2pfl.scenario.output.tables import SERIES, SUMMARY
from p2pfl.storage.journal import read

DEMO = (sys.executable, "-m", "p2pfl", "demo", "--nodes", "3")
NAMES = ("n1", "n2", "n3", "n4")
PATIENCE_S = 120.0


class Run:
    """A demo on its way; `family` is every process it was ever seen to have."""

    def __init__(self, process: subprocess.Popen[bytes], output: Iterator[str]) -> None:
        self.process = process
        self.family: set[psutil.Process] = set()
        self.lines: list[str] = []
        self._output = output

    def until(self, words: str) -> None:
        """Read what it says until these words come."""
        for line in self._output:
            self.lines.append(line)
            self.track_children()
            if words in line:
                return
        pytest.fail(f"it never said '{words}', but:\n{''.join(self.lines)}")

    def track_children(self) -> None:
        """Note the processes it has now."""
        if self.process.poll() is None:
            self.family |= set(psutil.Process(self.process.pid).children(recursive=True))

    def nodes(self) -> list[str]:
        """Names of the nodes among the processes that were seen."""
        names = set()
        for one in self.family:
            with suppress(psutil.Error):
                if "--name" in (words := one.cmdline()):
                    names.add(words[words.index("--name") + 1])
        return sorted(names)

    def left(self) -> list[psutil.Process]:
        """Those that still live, after the time the system needs to sweep up."""
        _, alive = psutil.wait_procs(list(self.family), timeout=PATIENCE_S)
        return alive


@contextmanager
def demo(folder: Path, *options: str) -> Iterator[Run]:
    """Start a demo; if the test did not end it, it is killed, and all that it left as well."""
    command = [*DEMO, "--out", str(folder), *options]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, process_group=0
    ) as process:
        assert process.stdout is not None
        run = Run(process, (line.decode() for line in process.stdout))
        try:
            yield run
        finally:
            run.track_children()
            process.kill()
            for one in run.left():
                one.kill()


def test_a_short_demo_shows_learning_faults_and_recovery(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    with demo(folder, "--seconds", "15", "--seed", "1") as run:
        run.until("expectations held")
        code = run.process.wait(PATIENCE_S)
        assert run.left() == []
        text = "".join(run.lines)
        assert "Traceback" not in text

    for output in ("n2 killed", "n2 started", "n4 started", "n3 frozen"):
        assert output in text
    assert "watch it: http://127.0.0.1:" in text
    summary = json.loads((folder / SUMMARY).read_text())
    assert code == (0 if summary["ok"] else 1), summary["expectations"]
    # how good they become in so short a time depends on the machine; that they live does not
    assert summary["deaths"] == {}
    assert summary["figures"]["mean_accuracy"] > summary["figures"]["alone_accuracy"]
    for name in ("report.html", "curves.png", SERIES):
        assert (folder / name).stat().st_size > 0

    assert len({row["node"] for name in NAMES[:3] for row in started(folder, name)}) == 3
    # on a slow day it is not back in time
    assert [row["resumed"] for row in started(folder, "n2")] in ([False], [False, True])
    asked = read(folder / "n1" / "journal.sqlite", "exchanged")
    assert {row["outcome"] for row in asked} & {"flow", "catch-up"}


def started(folder: Path, name: str) -> list[dict[str, object]]:
    return read(folder / name / "journal.sqlite", "started")


def test_a_signal_ends_all_nodes_in_order(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    with demo(folder, "--seconds", "60") as run:
        run.until("3 nodes train and know each other")
        run.track_children()
        assert run.nodes() == list(NAMES[:3])
        run.process.send_signal(signal.SIGTERM)
        run.until("interrupted")
        assert run.process.wait(PATIENCE_S) == 130
        assert run.left() == []
    for name in NAMES[:3]:
        assert (folder / name / "checkpoint.safetensors").is_file()


def test_on_a_terminal_the_table_is_redrawn_and_ctrl_c_gives_it_back(tmp_path: Path) -> None:
    ours, theirs = os.openpty()
    command = [*DEMO, "--out", str(tmp_path / "run"), "--seconds", "60"]
    environment = {**os.environ, "COLUMNS": "80", "LINES": "30", "TERM": "xterm"}
    shown: list[bytes] = []

    def read_all() -> None:
        # the end of a terminal that nobody holds open any more is an error on Linux
        with suppress(OSError):
            while data := os.read(ours, 65536):
                shown.append(data)

    reading = Thread(target=read_all)
    with subprocess.Popen(
        command, stdin=theirs, stdout=theirs, stderr=theirs, process_group=0, env=environment
    ) as process:
        os.close(theirs)
        reading.start()
        run = Run(process, iter(()))
        try:
            while process.poll() is None and b"consensus distance" not in b"".join(shown):
                run.track_children()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(0.1)
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE_S) == 130
            assert run.left() == []
        finally:
            process.kill()
            for one in run.left():
                one.kill()
    reading.join()
    os.close(ours)
    text = b"".join(shown).decode()
    assert "consensus distance" in text
    assert "n3" in text
    assert "\x1b[?25l" in text, "the cursor was never hidden"
    assert text.rindex("\x1b[?25h") > text.rindex("\x1b[?25l"), "the cursor did not come back"


def test_a_task_that_cannot_be_trained_is_one_clear_error(tmp_path: Path) -> None:
    task = tmp_path / "mine.py"
    task.write_text(
        "import numpy as np\n"
        "def train_data(): return np.zeros((90, 3)), np.arange(90) % 3\n"
        "def test_data(): return train_data()\n"
        "def model(): raise RuntimeError('no model today')\n"
    )
    with demo(tmp_path / "run", "--task", str(task)) as run:
        run.until("no model today")
        assert run.process.wait(PATIENCE_S) == 2
        assert run.left() == []
    text = "".join(run.lines)
    assert "exited unexpectedly (exit code 2)" in text
    assert "line 4: model(): RuntimeError: no model today" in text
    assert "Traceback" not in text
