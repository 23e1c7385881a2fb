"""However a script ends, its status is not 0 after a partial result that nothing has raised."""

import asyncio
import subprocess
import sys
import threading
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.errors import PartialResultError
from p2pfl.loop.background.runtime import RUNTIME
from p2pfl.support import exit_status
from tests.loop.programs import Loops, join

pytestmark = pytest.mark.slow


def train(steps=100):
    weights = np.zeros(4, np.float32)
    swarm = join(weights)
    numbers = swarm.steps(100, wait_for=2)
    for _ in range(steps):
        if next(numbers, None) is not None:
            weights = swarm.mix(weights + 1)
    return swarm, numbers


def leaves_it_open():
    swarm, numbers = train()
    list(numbers)
    return swarm


def closes_while_it_handles_an_error():
    swarm = leaves_it_open()
    try:
        raise ValueError
    except ValueError:
        swarm.close()


def catches_the_partial_result():
    with suppress(PartialResultError):
        leaves_it_open().close()


@pytest.mark.parametrize(
    ("script", "does_other_crash", "statuses"),
    [
        (leaves_it_open, False, []),
        (leaves_it_open, True, [3]),
        (closes_while_it_handles_an_error, True, [3]),
        (catches_the_partial_result, True, []),
        (lambda: train(steps=3), False, [3]),
    ],
)
def test_the_status_of_a_script(script, does_other_crash, statuses, monkeypatch):
    monkeypatch.delattr(sys, "last_value", raising=False)  # pytest leaves a failed test's there
    loops, given = Loops(), []

    def program():
        RUNTIME.set(replace(RUNTIME.get(), exit_with=given.append))
        return script()

    async def story():
        await asyncio.gather(loops.run("a", program), loops.run("b", catches_the_partial_result))

    if does_other_crash:
        loops.world.loop.call_at(0.5, loops.world.kill, loops.host("b"))
    loops.play(story)
    assert given == statuses


PROGRAM = """
import atexit, multiprocessing, sys, threading
from p2pfl.support.exit_status import replace_exit_status

def main():
    atexit.register(print, "an earlier handler has run")
    threading._register_atexit(replace_exit_status, 3)

if __name__ == "__main__" and sys.argv[1]:
    child = multiprocessing.get_context(sys.argv[1]).Process(target=main)
    child.start(), child.join()
    sys.exit(child.exitcode)
elif __name__ == "__main__":
    main()
    unclosed = open("log.txt", "w")
    unclosed.write("buffered")
"""


@pytest.mark.parametrize("worker", ["", "spawn", *["forkserver"] * (sys.platform == "linux")])
def test_a_real_process_gets_the_status_and_loses_nothing_by_it(worker, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "program.py", worker]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (3, "an earlier handler has run\n"), done.stderr
    assert worker or (tmp_path / "log.txt").read_text() == "buffered"


IN_A_THREAD = """
import asyncio, threading, p2pfl

async def train():
    options = {"mdns": False, "bind": "127.0.0.1", "wait_minutes": 0.01, "state_dir": "node"}
    async with p2pfl.start_node(task="digits-linear", members=2, cycles=2, **options) as node:
        await node.stopped()

thread = threading.Thread(target=asyncio.run, args=[train()])
thread.start(), thread.join()
"""


@pytest.mark.extended
def test_a_partial_result_that_ends_a_side_thread_gives_its_process_the_status(tmp_path):
    command = [sys.executable, "-c", IN_A_THREAD]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, "PartialResultError: " in done.stderr) == (3, True), done.stderr


@pytest.mark.parametrize(
    ("ending", "statuses"),
    [(None, []), (SystemExit(0), []), (SystemExit(1), [3]), (OSError(), [3])],
)
def test_a_side_thread_that_catches_it_decides_the_status(ending, statuses, monkeypatch):
    def work():
        try:
            raise ExceptionGroup("tasks", [exit_status.partial_result("partial")])
        except ExceptionGroup as group:
            if ending is not None:
                raise ending from group

    given, reported = [], []
    monkeypatch.setattr(exit_status, "replace_exit_status", given.append)
    monkeypatch.setattr(threading, "excepthook", reported.append)
    (thread := threading.Thread(target=work)).start()
    thread.join()
    assert (given, len(reported)) == (statuses, ending is not None)
