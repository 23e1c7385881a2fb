"""What 0.15 was the first to store: retirements, a teacher, a baseline, and a namesake's note.

Each of four sites had one class. South was retired and came back, west was retired, and east left.
`members/absent` is north's state after that, and `restored` the same after `p2pfl restore best`.
`taken-over` is south's, once it had taken that model over.
"""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import p2pfl
from p2pfl.core.generations import generation_of
from p2pfl.node.peers.peering import Peering
from p2pfl.storage.checkpoint_file import NEWEST, newest, read_about
from p2pfl.storage.provenance_text import stored_fields
from p2pfl.storage.state_files import noted_in
from tests.cli.commands import json_output, output
from tests.compat.test_results import NORTH, assert_kept

MEMBERS = Path("members")

pytestmark = pytest.mark.parametrize("release", ["0.15"], indirect=True)
each_state = pytest.mark.parametrize("state", ["absent", "restored", "taken-over"])


@each_state
def test_a_checkpoint_is_read_with_every_field(release, state):
    written = json.loads(read_about(MEMBERS / state / NEWEST)["provenance"])
    returns = {one["name"]: one["has_returned"] for one in written["retirements"]}
    assert returns == {"south": True, "west": False}
    assert written["baseline"]["peaks"]
    provenance = newest(MEMBERS / state).saved.provenance
    assert_kept(written, json.loads(json.dumps(stored_fields(provenance))))


@each_state
def test_it_exports_the_model_that_it_did(release, state):
    output("export", MEMBERS / state, "now.npz")
    with np.load(MEMBERS / f"{state}.npz") as before, np.load("now.npz") as now:
        for name in "weight", "bias":
            assert np.array_equal(now[name], before[name]), name


@each_state
def test_it_lists_the_models_that_it_did(release, state):
    before = json.loads((MEMBERS / f"{state}-models.json").read_text())
    for model in before["models"]:
        del model["file"]  # the directory has moved
    assert_kept(before, json_output("models", MEMBERS / state))


def test_a_seal_is_verified_and_says_who_was_retired(release):
    before = json.loads((MEMBERS / "absent-report.json").read_text())
    now = json_output("report", MEMBERS / "absent", "--model", "sealed")
    assert now["verification"]["status"] == "verified"
    for part in ("model_id", "verification", "subject", "run", "sites"):
        assert_kept(before[part], now[part])
    assert "retired: west" in output("export", MEMBERS / "absent", "now.npz", "--model", "sealed")


def test_a_restore_can_still_be_undone(release):
    output("restore", MEMBERS / "restored", "72578c")  # as that release has printed it
    undone = newest(MEMBERS / "restored").saved
    assert np.array_equal(undone.weights, newest(MEMBERS / "absent").saved.mean)
    assert generation_of(undone.age) > 1


def test_a_note_still_leads_to_the_later_node_of_a_name(release):
    assert noted_in(Path("renamed/north")) == [Path("renamed/north-2").absolute()]


@pytest.fixture
def start_north(monkeypatch):
    monkeypatch.setattr(Peering, "search", lambda _: None)  # its peers' ports may be others' by now

    def start(state):
        task = runpy.run_path("members/classes.py")["Site"](0)
        options = {"key_file": "swarm.key", "state_dir": MEMBERS / state, "cycles": 3}
        return p2pfl.start_node("stored", task=task, **options, **NORTH)

    return start


@pytest.mark.slow
async def test_a_node_goes_on_with_its_teacher_and_its_retirements(release, start_north):
    state = MEMBERS / "absent"
    before = newest(state).saved.provenance
    stored = load_file(state / f"models/{before.node_state.teacher}.safetensors")
    async with start_north("absent") as running:
        await running.stopped()
        teacher = running.node.learner._teacher
    assert teacher.classes.tolist() == [False, False, False, True]
    assert np.array_equal(teacher.weights, np.append(stored["weight"], stored["bias"]))
    after = newest(state).saved.provenance
    assert (after.retired, after.node_state.kept_classes) == (["west"], (3,))
    assert after.node_state.baseline.at == before.node_state.baseline.at


@pytest.mark.slow
async def test_a_node_goes_on_with_the_restored_model_and_its_generation(release, start_north):
    before = newest(MEMBERS / "restored").saved
    async with start_north("restored") as running:
        assert np.array_equal(running.node.state.x, before.weights)
        await running.stopped()
    after = newest(MEMBERS / "restored").saved
    assert after.age > before.age
    assert generation_of(after.age) == generation_of(before.age) == 1
    assert after.provenance.retired == ["west"]
