"""SIGKILL at every line that touches a state directory: what a node finds when it is started again.

A session opens the directory, loads, records, saves twice and flushes. It runs in a child that
kills itself before the k-th line of `p2pfl.lan` that it executes, for k up to the session's end.
Each completed step is acknowledged through a pipe. SQLite writes below our lines, so the journal's
writer is also killed from outside, at random times.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from fnmatch import fnmatch
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from p2pfl.support.atomic_write import TEMPORARY
from tests.tiers import extended_case

pytestmark = pytest.mark.slow

FILES = {
    "identity.json",
    "node.key",
    "lock",
    "checkpoint.safetensors",
    "checkpoint.previous.safetensors",
    "journal.sqlite",
    "journal.sqlite-wal",
    "journal.sqlite-shm",
    "journal.sqlite-journal",
}
"""What a kill may leave behind."""

ENVIRONMENT = os.environ | {"OPENBLAS_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(sys.path)}

SESSIONS = """
import json, os, shutil, signal, sys, warnings
from contextlib import ExitStack
from pathlib import Path
import numpy as np
import p2pfl.lan
import p2pfl.storage
from p2pfl.core.events import Cycle, Started
from p2pfl.core.parameters import Entry, Layout
from p2pfl.storage.checkpoint_file import Checkpoints
from p2pfl.storage.identity import StateDir
from p2pfl.storage.journal import SqliteJournal, events
from p2pfl.ports import Checkpoint

TRACED = tuple(str(Path(one.__file__).parent) for one in (p2pfl.lan, p2pfl.storage))
LAYOUT = Layout((Entry("w", (300,)),))

def session(path, ack):
    with ExitStack() as closing:
        state = closing.enter_context(StateDir.open(path, swarm="digits", layout=LAYOUT))
        ack("opened", state.node, state.incarnation)
        store = Checkpoints(
            path, LAYOUT, swarm="digits", node=state.node, incarnation=state.incarnation
        )
        saved = store.load()
        age = 0 if saved is None else saved.age
        assert saved is None or set(saved.weights.tolist()) == {age}
        ack("loaded", age)
        journal = SqliteJournal(path / "journal.sqlite")
        closing.callback(journal.close)
        who = (state.node, "us", "digits", LAYOUT.digest, "10.0.0.1:1", state.incarnation)
        journal.record(Started(0.0, *who, age, saved is not None))
        for _ in range(2):
            age += 1
            journal.record(Cycle(0.0, age, 1, age, age, 0.5, 0.1))
            journal.flush()
            ack("flushed", age)
            x = np.full(LAYOUT.size, age, np.float32)
            store.save(Checkpoint(x, x, None, age, age, age))
            ack("saved", age)

def killed(path, at):
    # what a child acked before it died at that line; whether it ran to the end
    out, into = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(out)
        lines = 0
        def traced(frame, event, _):
            nonlocal lines
            if not frame.f_code.co_filename.startswith(TRACED):
                return None
            if event == "line":
                lines += 1
                if lines == at:
                    os.kill(os.getpid(), signal.SIGKILL)
            return traced
        def ack(*values):
            os.write(into, json.dumps(values).encode() + b"\\n")
        sys.settrace(traced)
        session(path, ack)
        sys.settrace(None)
        os._exit(0)
    os.close(into)
    with os.fdopen(out) as pipe:
        acked = [json.loads(line) for line in pipe]
    status = os.waitpid(child, 0)[1]
    assert os.WIFSIGNALED(status) or os.waitstatus_to_exitcode(status) == 0, acked
    return acked, not os.WIFSIGNALED(status)

root, sessions_before, step = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
before = root / "before"
for _ in range(sessions_before):
    assert killed(before, 0)[1]
at, ended = 1, False
while not ended:
    path = root / "now"
    shutil.rmtree(path, ignore_errors=True)
    if sessions_before:
        shutil.copytree(before, path)
    first, ended = killed(path, at)
    left = sorted(file.name for file in path.iterdir()) if path.exists() else []
    # killed again, elsewhere, before a session that is whole
    second, _ = killed(path, 1 + (at * 7) % 400)
    third, whole = killed(path, 0)
    assert whole
    journal = path / "journal.sqlite"
    print(json.dumps({
        "acked": [first, second, third],
        "left": left,
        "kept": sorted(file.name for file in path.iterdir()),
        "cycles": [event.cycle for event in events(journal, Cycle)],
        "starts": [event.incarnation for event in events(journal, Started)],
        "damaged": sorted(file.name for file in path.glob("*damaged*")),
    }))
    at += step
"""


def script(text: str, *values: object) -> list[Any]:
    """What a script printed, line by line; its directory lies in memory where there is one.

    A killed process leaves what it wrote to the system, so no disk is needed.
    """
    where = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with TemporaryDirectory(prefix="p2pfl-killed-", dir=where) as folder:
        done = subprocess.run(
            [sys.executable, "-W", "error", "-c", text, folder, *map(str, values)],
            capture_output=True,
            text=True,
            check=False,
            timeout=300,
            env=ENVIRONMENT,
        )
    assert done.returncode == 0, done.stderr[-3000:]
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.extended
@pytest.mark.parametrize(("sessions_before", "step"), [(0, 17), extended_case(2, 47)])
def test_a_kill_at_any_line_loses_no_acknowledged_state(sessions_before: int, step: int) -> None:
    places = script(SESSIONS, sessions_before, step)
    assert len(places) * step > 300
    for found in places:
        node, incarnation, saved = None, sessions_before, 2 * sessions_before
        flushed = list(range(1, saved + 1))
        for acked in found["acked"]:
            for action, *values in acked:
                match action:
                    case "opened":
                        # an id or an incarnation that was acked is never given again, and with
                        # a new incarnation every number of an exchange is new
                        assert node in (None, values[0]), found
                        assert values[1] > incarnation, found
                        node, incarnation = values
                    case "loaded":
                        # the last that was saved, or the one that was being saved
                        assert values[0] in (saved, saved + 1), found
                        saved = values[0]
                    case "saved":
                        assert values[0] == saved + 1, found
                        saved = values[0]
                    case "flushed":
                        flushed += values
        left = Counter(found["cycles"])
        assert not Counter(flushed) - left, found
        assert found["starts"] == sorted(set(found["starts"])), found
        assert found["damaged"] == [], found
        passing = {name for name in found["left"] if fnmatch(name, TEMPORARY)}
        assert len(passing) <= 1, found
        assert set(found["left"]) - passing <= FILES, found
        assert not any(fnmatch(name, TEMPORARY) for name in found["kept"]), found


JOURNALS = """
import json, os, signal, sys, time
from pathlib import Path
import numpy as np
from p2pfl.core.events import Cycle
from p2pfl.storage.journal import SqliteJournal, events

path, rounds = Path(sys.argv[1]) / "journal.sqlite", int(sys.argv[2])
rng = np.random.default_rng(int(sys.argv[3]))
done = 0
for _ in range(rounds):
    out, into = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(out)
        # few rows are kept, so that pages are freed and used again while it is killed
        journal = SqliteJournal(path, rows=500)
        number = done
        while True:
            for _ in range(int(rng.integers(1, 60))):
                number += 1
                journal.record(Cycle(0.0, number, 1, 1, 1, 0.5, 0.1))
            journal.flush()
            os.write(into, b"%d\\n" % number)
    os.close(into)
    with os.fdopen(out) as pipe:
        # after so many flushes, and then anywhere in the next ones
        flushed = [pipe.readline() for _ in range(int(rng.integers(0, 4)))]
        time.sleep(rng.uniform(0, 0.01))
        os.kill(child, signal.SIGKILL)
        acked = [done, *map(int, flushed + pipe.read().split())][-1]
    os.waitpid(child, 0)
    kept = [event.cycle for event in events(path, Cycle)] if path.exists() else []
    print(json.dumps([acked, kept[-1] if kept else 0, kept == sorted(set(kept))]))
    done = kept[-1] if kept else 0
print(json.dumps(sorted(file.name for file in path.parent.glob("*damaged*"))))
"""


@pytest.mark.extended
def test_a_journal_whose_writer_is_killed_at_any_time_keeps_what_was_flushed() -> None:
    *rounds, damaged = script(JOURNALS, 40, 1)
    for acked, newest, is_in_order in rounds:
        assert newest >= acked, "a flush that was acked is lost"
        assert is_in_order, "a row is there twice"
    assert rounds[-1][1] > 500, "no row was ever forgotten"
    assert damaged == []
