"""However a script ends, its status is not 0 after a partial result that nothing has raised."""

import asyncio
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.errors import PartialResultError
from p2pfl.loop.background.runtime import RUNTIME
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
