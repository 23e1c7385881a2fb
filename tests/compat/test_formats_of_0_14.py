"""What 0.14 was the first to store: the members of gossip, and a model's time in training.

`gossip/west-away` is north's state. Each of three sites had one class, and west had left.
"""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import p2pfl
from p2pfl.storage.checkpoint_file import NEWEST, newest, read_about
from p2pfl.storage.provenance_text import stored_fields
from tests.cli.commands import output
from tests.compat.test_results import NORTH, assert_kept

STATE = Path("gossip/west-away")

pytestmark = pytest.mark.parametrize("release", ["0.14"], indirect=True)


def test_a_checkpoint_is_read_with_its_correction_its_members_and_its_time(release):
    stored, saved = load_file(STATE / NEWEST), newest(STATE).saved
    for name in "momentum", "previous", "correction", "mean":
        assert stored[f"p2pfl:{name}"].any(), name
        assert np.array_equal(getattr(saved, name), stored[f"p2pfl:{name}"]), name
    written = json.loads(read_about(STATE / NEWEST)["provenance"])
    assert sorted(one["name"] for one in written["members"]) == ["south", "west"]
    assert written["training_time"][0] > 0
    assert_kept(written, json.loads(json.dumps(stored_fields(saved.provenance))))


def test_it_exports_the_model_that_it_did(release):
    output("export", STATE, "now.npz")
    with np.load("gossip/west-away.npz") as before, np.load("now.npz") as now:
        for name in "weight", "bias":
            assert np.array_equal(now[name], before[name]), name


@pytest.mark.slow
async def test_a_node_goes_on_keeping_the_classes_of_those_who_are_away(release):
    before, task = newest(STATE).saved, runpy.run_path("gossip/classes.py")["Site"](0)
    options = NORTH | {"state_dir": STATE, "cycles": 3, "open": False}
    async with p2pfl.start_node("stored", task=task, **options) as running:
        assert np.array_equal(running.node.state.x, before.weights)
        await running.stopped()
        assert running.node.learner._teacher.classes.tolist() == [False, True, True]
    stated = [
        {one.name: one.stated for one in saved.provenance.node_state.members}
        for saved in (before, newest(STATE).saved)
    ]
    assert stated[0] == stated[1]
