"""`peek` recognises a node's records in the bases that it sends, and no others."""

import json
from itertools import islice

import numpy as np
import pytest
from click.testing import CliRunner

from p2pfl.cli import cli
from p2pfl.config import PrivacyConfig
from p2pfl.learning.task import find_task
from p2pfl.scenario.sim_engine.peek import Peek
from p2pfl.scenario.sim_engine.spans import bases_along_records, recognised

TASK = """
import numpy as np
from p2pfl.learning.numpy_learner import MLP
def rows(seed):
    x = np.random.default_rng(seed).standard_normal((60, {inputs}), np.float32)
    return x, (x[:, 0] > 0).astype(int)
model = lambda: MLP({inputs}, {hidden}, 2)
train_data = lambda: rows(0)
test_data = lambda: rows(1)
batch_size = 8
"""


def task(folder, inputs=150, hidden=100):
    (path := folder / "task.py").write_text(TASK.format(inputs=inputs, hidden=hidden))
    return str(path)


@pytest.mark.parametrize("hidden", [100, 200], ids=["more inputs", "more outputs"])
def test_records_that_were_trained_on_are_recognised_and_others_are_not(tmp_path, hidden):
    peek = Peek(find_task(task(tmp_path, hidden=hidden), allow_code=True))
    assert peek.recognise().recognised > 50
    bases = bases_along_records(next(peek._learners(PrivacyConfig())), peek.target)
    others, held_out = np.random.default_rng(2).standard_normal((2, 60, 150))
    assert recognised(islice(bases, 50), others, held_out).recognised < 6


def test_a_tiny_model_is_not_tried(tmp_path):
    assert Peek(find_task(task(tmp_path, 20, 10), allow_code=True)).recognise() is None


def test_peek_tells_what_was_recognised(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfl.scenario.sim_engine.peek.STEPS", {"curious": 5, "trap": 2})
    ran = CliRunner().invoke(cli, ["peek", task(tmp_path), "--json"])
    found = json.loads(ran.stdout)["low_rank"]
    assert found["recognised"] > 10 * found["by_chance"] > 0
    assert f"{found['recognised']} of 60 records recognised in 5 steps" in ran.stderr
