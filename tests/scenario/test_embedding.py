"""A program that runs scenarios and sweeps gets its interpreter back as it was."""

import subprocess
import sys

import pytest

from tests.scenario.test_experiments import folder as folder

PROGRAM = """
import os, random, socket, sys
hooks = []
sys.addaudithook(lambda event, _: event == "sys.addaudithook" and hooks.append(event))
from pathlib import Path
import numpy as np
import pytest
import threadpoolctl  # sets a variable
from p2pfl.errors import TaskError
from p2pfl.learning.task import find_task
from p2pfl.scenario.load import load
from p2pfl.scenario.play import play
from p2pfl.scenario.sweep.workers import workers
from p2pfl.testing import Swarm

def interpreter():
    finders = [one for one in sys.meta_path if "p2pfl" in one.__module__]
    generators = np.random.default_rng, np.random.get_bit_generator(), random.getstate()
    methods = type(os.environ).__getitem__, socket.socket.__init__
    return finders, generators, methods, dict(os.environ)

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
assert Swarm("digits-numpy", 2, duration={"seconds": 0.2}).accuracy > 0
assert interpreter() == before, "after the fixture"
assert not hooks
"""

TORCH_PROGRAM = """
import sys
from pathlib import Path
from p2pfl.testing import Swarm

Path("threaded.py").write_text('''
import torch
from p2pfl.learning.datasets import digits
def model(): return torch.nn.Linear(64, 10)
def train_data(): return digits().train
def test_data(): return digits().test
if not hasattr(torch, "was_imported"):  # as on a machine with three cores
    torch.was_imported = torch.set_num_threads(3)
''')
assert "torch" not in sys.modules
for measure in ({}, {"fedavg": True}):
    assert Swarm("threaded.py", 2, duration={"seconds": 0.2}, measure=measure).accuracy > 0
    assert sys.modules["torch"].get_num_threads() == 3, measure
"""


@pytest.mark.extended
def test_nothing_stays_patched():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)


@pytest.mark.extended
def test_torch_gets_its_threads_back():
    pytest.importorskip("torch")
    subprocess.run([sys.executable, "-c", TORCH_PROGRAM], check=True)
