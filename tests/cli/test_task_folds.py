"""A task's node does not go on from a model that has trained on its test rows."""

import os
import subprocess
import sys

import pytest

TASK = """
import numpy as np
from p2pfl.learning.numpy_learner import MLP
x = np.random.default_rng(0).normal(size=({rows}, 4)).astype("float32")
y, held = (x[:, 0] > 0).astype(int), np.isin(np.arange({rows}) % 8, {held})
def model(): return MLP(4, 2)
def train_data(): return x[~held], y[~held]
def test_data(): return x[held], y[held]
"""


@pytest.mark.extended
def test_another_fold_is_refused_but_more_rows_resume(tmp_path):
    def start(held, rows=400, swarm="first", options=""):
        (tmp_path / "task.py").write_text(TASK.format(rows=rows, held=held), "utf-8")
        words = f"node task.py --swarm {swarm} --state-dir {swarm} --cycles 2 --no-seal --no-mdns"
        words += options
        command = [sys.executable, "-B", "-m", "p2pfl", *words.split(), "--bind", "127.0.0.1"]
        env = os.environ | {"XDG_STATE_HOME": str(tmp_path)}
        ended = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, check=False)
        return ended.returncode and ended.stderr.decode()

    assert not start([0, 1])
    assert "has trained on rows that the task now holds out" in start([2, 3])
    assert not start([2, 3], swarm="second", options=" --shard 1/2")
    assert "now holds out" in start([0, 1], swarm="second", options=" --shard 1/2")
    assert not start([0])
    assert not start([0], rows=480)
