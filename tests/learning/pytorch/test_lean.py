"""Task nodes with a large model, which start from the base and hold their estimates in 16 bits."""

import asyncio

import numpy as np
import pytest

import p2pfl
from p2pfl.core.parameters.halves import Halves
from p2pfl.learning.slow_device import SlowDevice
from p2pfl.ports import OPTIMIZER, with_prefix
from p2pfl.storage.checkpoint_file import newest

TASK = """
import torch

optimizer, learning_rate = "adamw", 0.02

def train_data():
    x = torch.randn(256, 7, generator=torch.Generator().manual_seed(0))
    return x, x[:, :3].argmax(dim=1)

test_data = train_data

def model():
    return torch.nn.Linear(7, 3)
"""


@pytest.mark.slow
async def test_lean_nodes_learn_and_resume_with_their_estimates_and_moments(tmp_path, monkeypatch):
    for module in ("learning.pytorch.learner", "build.assembly"):
        monkeypatch.setattr(f"p2pfl.{module}.PART_VALUES", 0)
    (task := tmp_path / "lean.py").write_text(TASK)

    def start(name, **options):
        options |= {"bind": "127.0.0.1", "mdns": False, "device": "cpu", "name": name}
        options["train"] = {"drift_correction": True}
        return p2pfl.start_node("lean", task=str(task), state_dir=tmp_path / name, **options)

    async with start("a") as a, start("b", peers=[a.node.transport.address]), asyncio.timeout(120):
        state = a.node.state
        while not (np.any(state.rule.correction.term) and (a.node.progress.accuracy or 0) > 0.9):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert isinstance(state.rule.momentum.estimate.drift, Halves)
    assert not SlowDevice(a.node.learner, 1).is_lean, "its step may expect plain arrays"
    before = newest(tmp_path / "a").saved
    np.testing.assert_array_equal(before.correction, state.rule.correction.term)

    monkeypatch.setattr("p2pfl.node.gossip_mode.GossipMode._is_halted", lambda _: True)
    async with start("a") as again:
        await again.node.prepare_export()
    after = newest(tmp_path / "a")
    assert int(after.about["incarnation"]) > a.node.incarnation
    np.testing.assert_array_equal(after.saved.momentum, before.momentum)
    np.testing.assert_array_equal(after.saved.correction, before.correction)
    moments = with_prefix(before.learner, OPTIMIZER)
    assert moments
    np.testing.assert_equal(with_prefix(after.saved.learner, OPTIMIZER), moments)
