"""A torch node of 0.7 or later that has gossiped, with Adam at a rate that its schedule halved."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import p2pfl
from p2pfl.node.peers.peering import Peering
from p2pfl.storage.checkpoint_file import NEWEST, newest
from tests.cli.commands import output

STATE = Path("gossip/north")
RATES = 0.005, 0.01
TERMS = "momentum", "previous", "correction"

pytestmark = pytest.mark.parametrize(
    "release",
    ["0.7", "0.8", "0.9", "0.10", "0.11", "0.12", "0.13", "0.14", "0.15", "0.16", "0.17", "0.18"],
    indirect=True,
)


def test_its_checkpoint_is_read_with_every_vector_and_its_rates(release):
    stored, saved = load_file(STATE / NEWEST), newest(STATE).saved
    for name in (*TERMS, "mean"):
        assert stored[f"p2pfl:{name}"].any(), name
        assert np.array_equal(getattr(saved, name), stored[f"p2pfl:{name}"]), name
    assert saved.rates == RATES


def test_it_exports_the_model_that_it_did(release):
    output("export", STATE, "now.npz")
    with np.load("gossip/exported.npz") as before, np.load("now.npz") as now:
        for name in ("0.weight", "0.bias", "2.weight", "2.bias"):
            assert np.array_equal(now[name], before[name]), name


@pytest.mark.slow
async def test_a_node_goes_on_with_its_model_update_rule_and_schedule(release, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setattr(Peering, "search", lambda _: None)  # south's port may be another's by now
    before = newest(STATE).saved
    options = {"task": "gossip/task.py", "shard": "1/2", "state_dir": STATE, "cycles": 1}
    options["open"] = True
    options["train"] = {"drift_correction": True}  # the default of those releases
    async with p2pfl.start_node("stored", bind="127.0.0.1", mdns=False, **options) as running:
        state = running.node.state
        assert np.array_equal(state.x, before.weights)
        assert np.array_equal(state.mean.weights, before.mean)
        terms = state.rule.saved(has_room=True, is_last=True)
        for name in TERMS:
            assert np.array_equal(terms[name], getattr(before, name)), name
        await running.stopped()
    after = newest(STATE).saved
    assert after.age > before.age
    assert after.rates == pytest.approx(RATES)
