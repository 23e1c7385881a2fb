"""What 0.17 was the first to store: BatchNorm's correction, marks of a restore, and `starve`.

`batchnorm/north` has gossiped with south until both corrected their layers. `restored/stopped` is a
loop's state after `p2pfl restore latest`, and `restored/loop` the same after its next start.
"""

import json
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.core.generations import generation_of
from p2pfl.node.peers.peering import Peering
from p2pfl.scenario.load import load
from p2pfl.scenario.replay import read_manifest
from p2pfl.storage.checkpoint_file import NEWEST, newest, read_about
from p2pfl.storage.provenance_text import stored_fields
from tests.cli.commands import output
from tests.compat.test_results import NORTH, assert_kept

pytestmark = pytest.mark.parametrize("release", ["0.17"], indirect=True)


@pytest.mark.parametrize(
    ("state", "field"),
    [
        ("batchnorm/north", '"usual_speed"'),
        ("restored/stopped", '"is_just_restored": true'),
        ("restored/loop", '"is_just_restored": false'),
    ],
)
def test_a_checkpoint_is_read_with_every_field(release, state, field):
    written = read_about(Path(state, NEWEST))["provenance"]
    assert field in written
    now = json.loads(json.dumps(stored_fields(newest(Path(state)).saved.provenance)))
    assert_kept(json.loads(written), now)


def test_a_corrected_model_is_exported_as_it_was(release):
    output("export", "batchnorm/north", "now.npz")
    with np.load("batchnorm/exported.npz") as before, np.load("now.npz") as now:
        for name in "0.weight", "1.weight", "1.running_mean", "1.running_var", "3.weight":
            assert np.array_equal(now[name], before[name]), name


@pytest.mark.slow
async def test_a_node_goes_on_correcting_batchnorm(release, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setattr(Peering, "search", lambda _: None)  # south's port may be another's by now
    state = Path("batchnorm/north")
    before = newest(state).saved
    options = {"task": "batchnorm/task.py", "shard": "1/2", "state_dir": state, "cycles": 1}
    async with p2pfl.start_node("stored", open=False, **NORTH, **options) as running:
        assert np.array_equal(running.node.state.x, before.weights)
        await running.stopped()
    assert "batchnorm" in before.learner.keys() & newest(state).saved.learner.keys()


@pytest.mark.slow
@pytest.mark.parametrize("state", ["restored/stopped", "restored/loop"])
def test_a_loop_goes_on_from_the_restored_model(release, state):
    before, weights = newest(Path(state)).saved, np.ones(8, np.float32)
    with p2pfl.join("stored", weights, state_dir=state, quiet=True, open=True, **NORTH) as swarm:
        assert np.array_equal(swarm.mix(weights), before.weights)
    assert generation_of(newest(Path(state)).saved.age) == 1


def test_a_run_folder_gives_its_scenario_with_the_starved_node(release):
    scenario, _ = read_manifest(Path("run"), allow_code=False)
    assert scenario == load("tiny.toml")
    (event,) = scenario.faults.events
    assert (event.starve, event.cpu_share, event.every_s) == (("n1",), 0.1, 0.5)
