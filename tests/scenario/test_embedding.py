"""A program that runs scenarios and sweeps gets its interpreter back as it was."""

import subprocess
import sys

import pytest

from tests.scenario.test_experiments import folder as folder

PROGRAM = """
import os, random, sys
from pathlib import Path
import numpy as np
import pytest
import threadpoolctl  # sets a variable
from p2pfl.errors import TaskError
from p2pfl.learning.task import find_task
from p2pfl.scenario.load import load
from p2pfl.scenario.play import play
from p2pfl.scenario.sweep.workers import workers

hooks = []
sys.addaudithook(lambda event, _: event == "sys.addaudithook" and hooks.append(event))

def interpreter():
    finders = [one for one in sys.meta_path if "p2pfl" in one.__module__]
    generators = np.random.default_rng, np.random.get_bit_generator(), random.getstate()
    return finders, generators, dict(os.environ), type(os.environ).__getitem__, len(hooks)

before = interpreter()
play(scenario := load("apart.py"))
assert interpreter() == before, "after a run"
Path("broken.py").write_text("1 / 0")
with pytest.raises(TaskError):
    find_task("broken.py", allow_code=True)
assert interpreter() == before, "after an error"
with workers(jobs=1) as pool:
    assert pool.submit(scenario, "", Path("log")).result()["inputs"]["files"]
assert interpreter() == before, "after a sweep"
"""


@pytest.mark.slow
def test_nothing_stays_patched():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
