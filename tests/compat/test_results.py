"""Seals, image models, answers and approvals of releases from 0.4 on.

The state directories are those of the site north. `printed/` has what the release said of them.
"""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import p2pfl
from p2pfl.build.next_run import DataMark, finished_run
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.node.peers.peering import Peering
from p2pfl.products.study import check
from p2pfl.storage.checkpoint_file import NEWEST, newest
from tests.cli.commands import json_output, output

HERE = Path(__file__).parent
NORTH = {"name": "north", "bind": "127.0.0.1", "mdns": False}

since_0_4 = pytest.mark.parametrize(
    "release",
    [
        "0.4",
        "0.5",
        "0.6",
        "0.7",
        "0.8",
        "0.9",
        "0.10",
        "0.11",
        "0.12",
        "0.13",
        "0.14",
        "0.15",
        "0.16",
        "0.17",
        "0.18",
    ],
    indirect=True,
)
since_0_5 = pytest.mark.parametrize(
    "release",
    [
        "0.5",
        "0.6",
        "0.7",
        "0.8",
        "0.9",
        "0.10",
        "0.11",
        "0.12",
        "0.13",
        "0.14",
        "0.15",
        "0.16",
        "0.17",
        "0.18",
    ],
    indirect=True,
)
since_0_6 = pytest.mark.parametrize(
    "release",
    [
        "0.6",
        "0.7",
        "0.8",
        "0.9",
        "0.10",
        "0.11",
        "0.12",
        "0.13",
        "0.14",
        "0.15",
        "0.16",
        "0.17",
        "0.18",
    ],
    indirect=True,
)


def printed(name):
    return json.loads(Path("printed", f"{name}.json").read_text())


def leaves(value, path=""):
    """The plain values below a JSON value, by their paths."""
    if not isinstance(value, dict | list):
        return {path: value}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return {at: leaf for key, inner in items for at, leaf in leaves(inner, f"{path}.{key}").items()}


def assert_kept(before, now):
    """Every field keeps its value; new ones may be added."""
    before, now = leaves(before), leaves(now)
    assert {path: now.get(path, "gone") for path in before} == pytest.approx(before)


def probabilities(path, name):
    with Path(path).open(newline="", encoding="utf-8-sig") as file:
        return [float(row[f"probability_{name}"]) for row in csv.DictReader(file)]


@since_0_4
@pytest.mark.parametrize("model", ["sealed.safetensors", "sealed-north"])
def test_a_seal_is_verified_and_tells_what_its_sites_signed(release, model):
    before, now = printed("report"), json_output("report", model)
    assert now["verification"]["status"] == "verified"
    for part in ("model_id", "verification", "subject", "run", "sites"):
        assert_kept(before[part], now[part])


@pytest.mark.slow
@since_0_4
@pytest.mark.parametrize("model", ["sealed.safetensors", "sealed-north"])
def test_a_sealed_model_predicts_as_it_did(release, model):
    output("predict", model, "new.csv", "--out", "now.csv")
    before = probabilities("printed/predicted.csv", "ill")
    assert probabilities("now.csv", "ill") == pytest.approx(before, abs=1e-4)


@pytest.mark.slow
@since_0_4
def test_every_kept_model_is_exported_by_its_id_and_by_its_names(release):
    for model in printed("models")["models"]:
        for name in {model["id"], *model["names"]}:
            exported = json_output("export", "sealed-north", f"{name}.npz", "--model", name)
            assert exported["age"] == model["age"], name


@pytest.mark.slow
@since_0_4
async def test_a_site_whose_run_has_ended_starts_with_its_result(release, monkeypatch):
    monkeypatch.setattr(Peering, "search", lambda _: None)  # south's port may be another's by now
    options = {"label": "state", "members": 2, "key_file": "swarm.key", "state_dir": "sealed-north"}
    async with p2pfl.start_node("stored", task="north.csv", **NORTH, **options) as node:
        assert printed("report")["model_id"] in json.dumps(node.status()["progress"])


@since_0_6
def test_a_checkpoint_keeps_the_swarms_mean(release):
    stored = load_file(f"sealed-north/{NEWEST}")["p2pfl:mean"]
    assert np.array_equal(newest(Path("sealed-north")).saved.mean, stored)


@since_0_6
def test_a_site_knows_whether_its_data_are_those_of_its_last_run(release):
    digest = "0f107216ab0dd63b6983d68d3001037cebe0e8b2e3b2c49f77f7655e181e48ca"
    assert finished_run(Path("sealed-north"), DataMark(120, digest)).has_new_data is False
    assert finished_run(Path("sealed-north"), DataMark(120, "other")).has_new_data is True


@pytest.mark.slow
@since_0_4
def test_an_image_model_predicts_as_it_did(release):
    """All releases had the same tiny backbone, with random weights."""
    pytest.importorskip("transformers")
    images, backbone = HERE / "0.4/images", HERE / "0.4/backbone"
    output("predict", "images.safetensors", images, "--image-model", backbone, "--out", "now.csv")
    before = probabilities("printed/images-predicted.csv", "red")
    assert probabilities("now.csv", "red") == pytest.approx(before, abs=5e-3)


@since_0_4
def test_an_answer_by_secure_sums_keeps_every_figure(release):
    assert_kept(printed("answer"), json_output("regress", "sums-north", "--question", 1))


@pytest.mark.slow
@since_0_4
async def test_a_site_of_a_roster_starts_and_keeps_its_answer(release):
    files = {"spec": "spec.toml", "roster": "roster.toml", "key_file": "swarm.key"}
    async with p2pfl.start_node(
        "stored", task="north.csv", state_dir="sums-north", **NORTH, **files
    ):
        pass
    assert_kept(printed("answer"), json_output("regress", "sums-north", "--question", 1))


@since_0_5
def test_a_study_keeps_its_digest_and_a_site_its_approval(release):
    site = check(
        Invitation.parse("it.study"), Path("north.csv"), NORTH | {"state_dir": "study-north"}
    )
    assert site.is_approved
    assert json_output("invite", "study.toml", "--out", "new.study")["digest"] == site.study.digest
