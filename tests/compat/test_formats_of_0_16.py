"""What 0.16 was the first to store: denials, a model's origin, and replaced models.

Each of four sites had one class. East was denied and allowed again at north, and west was denied at
south. `decisions/denied` is north's state after that, and `restored` the same after a `p2pfl
restore best` while it was stopped. The swarm went on from `denied`: `taken-over` is south's state
after `restore best` at the running north, and `anew` north's after a further `restore initial`.
The JSON files beside them have what those commands printed.
"""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.core.generations import generation_of
from p2pfl.node.peers.peering import Peering
from p2pfl.storage.checkpoint_file import NEWEST, newest, read_about
from p2pfl.storage.provenance_text import stored_fields
from tests.cli.commands import json_output, output
from tests.compat.test_results import NORTH, assert_kept

DECISIONS = Path("decisions")
GENERATIONS = {"denied": 0, "restored": 1, "taken-over": 1, "anew": 2}

pytestmark = pytest.mark.parametrize("release", ["0.16"], indirect=True)
each_state = pytest.mark.parametrize("state", GENERATIONS)


def printed(name):
    return json.loads((DECISIONS / f"{name}.json").read_text())


@each_state
def test_a_checkpoint_is_read_with_every_field(release, state):
    written = json.loads(read_about(DECISIONS / state / NEWEST)["provenance"])
    denials = {one["name"]: (one["by"], one["is_lifted"]) for one in written["denials"]}
    assert denials == {"east": ("north", True), "west": ("south", False)}
    assert all(written["origin"]["founders"].values()) == (state != "denied")
    assert bool(written["origin"]["anew_version"]) == (state == "anew")
    provenance = newest(DECISIONS / state).saved.provenance
    assert_kept(written, json.loads(json.dumps(stored_fields(provenance))))


@each_state
def test_it_exports_the_model_that_it_did(release, state):
    output("export", DECISIONS / state, "now.npz")
    with np.load(DECISIONS / f"{state}.npz") as before, np.load("now.npz") as now:
        for name in "weight", "bias":
            assert np.array_equal(now[name], before[name]), name


@each_state
def test_it_lists_the_models_that_it_did(release, state):
    before = printed(f"{state}-models")
    for model in before["models"]:
        del model["file"]  # the directory has moved
    assert_kept(before, json_output("models", DECISIONS / state))


def test_a_model_still_names_the_denied_member_that_has_trained_it(release):
    assert "earlier also by west (denied)" in output("export", DECISIONS / "taken-over", "now.npz")


@pytest.mark.parametrize(("state", "command"), [("restored", "stopped"), ("anew", "initial")])
def test_a_restore_can_still_be_undone(release, state, command):
    replaced = printed(command)["replaced"]
    output("export", DECISIONS / state, "replaced.npz", "--model", replaced)
    output("restore", DECISIONS / state, replaced)
    undone = newest(DECISIONS / state).saved
    with np.load("replaced.npz") as before:
        assert np.array_equal(undone.weights, np.append(before["weight"], before["bias"]))
    assert generation_of(undone.age) > GENERATIONS[state]
    assert len(undone.provenance.node_state.denials) == 2


@pytest.mark.slow
@each_state
async def test_a_node_goes_on_with_its_model_its_origin_and_the_denial(release, state, monkeypatch):
    monkeypatch.setattr(Peering, "search", lambda _: None)  # its peers' ports may be others' by now
    before = newest(DECISIONS / state).saved
    known = before.provenance.node_state
    (west,) = (one.node for one in known.denials if one.name == "west")
    is_south = state == "taken-over"
    task = runpy.run_path("decisions/classes.py")["Site"](int(is_south))
    options = NORTH | {"key_file": "swarm.key", "state_dir": DECISIONS / state, "cycles": 3}
    options["name"] = "south" if is_south else "north"
    async with p2pfl.start_node("stored", task=task, **options) as running:
        assert np.array_equal(running.node.state.x, before.weights)
        await running.stopped()
        assert running.status()["denied"] == [west]
    after = newest(DECISIONS / state).saved
    assert after.age > before.age
    assert generation_of(after.age) == GENERATIONS[state]
    assert after.provenance.origin == before.provenance.origin
    assert set(after.provenance.node_state.denials) == set(known.denials)
