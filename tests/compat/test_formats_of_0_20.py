"""What 0.20 was the first to store: who has paired whom, the swarm's best model, and more.

In `shop/`, anna has paired the laptop, that the till and the desk `tablet`, and the till the desk
with the home `homes/office`. Then anna has locked the laptop out, and kept the till. The three
nodes shared a machine. The till has joined by `shop/code.txt`.

`overfitted/` is of one of two nodes with `noisy.py`, and `best.npz` its export. `twice/` is the
same after two runs that `p2pfl finish` has ended. `loop.py` was interrupted in `loops/`.
"""

import json
import runpy
import sys
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.access import files, redeemed
from p2pfl.access.codes import key_of
from p2pfl.access.desk import desks
from p2pfl.epochs.rules.plan.saved import from_text
from p2pfl.errors import StateError
from p2pfl.learning.datasets import digits
from p2pfl.node.peers.peering import Peering
from p2pfl.results.seals.rules.statement import unpack_statement
from p2pfl.storage import checkpoint_file
from p2pfl.storage.checkpoint_file import NEWEST, newest, read_about
from p2pfl.storage.documents_file import load_documents
from p2pfl.storage.export import export
from p2pfl.storage.kept_models import choose_model, list_models
from p2pfl.storage.provenance_text import stored_fields
from tests.compat.test_results import NORTH, leaves

pytestmark = pytest.mark.parametrize("release", ["0.20"], indirect=True)
ANNA, LAPTOP = "2934bc550c9db927a2b7618b90cf16a5", "e748a406f167d2212a1a6244a69d45ed"
TILL, OFFICE = "4c0f2a2fef0e7beed5a157b829799360", "6eeb7360da9a9e8975b983650ee615f6"
BEST = "b1af21b633a0"


@pytest.fixture(autouse=True)
def _alone(monkeypatch):
    monkeypatch.setattr(Peering, "search", lambda _: None)  # a stored port may be another's by now


# --- keys ----------------------------------------------------------------------------------------


def test_a_ring_knows_who_has_paired_whom_and_its_locked_out_desk(release):
    till = Path("shop/till")
    ring = files.node_ring(till)
    assert files.node_origin(till).admitted_by == ring.members[TILL].admitted_by == LAPTOP
    assert ring.lost_with({TILL}, spared={ANNA}) == {TILL, OFFICE}
    are_desks = {one.name: one.is_desk for one in ring.locked_out.values()}
    assert are_desks == {"tablet": True, "laptop": False}


def test_a_desk_keeps_who_has_paired_it(release, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("homes/office").absolute()))
    (desk,) = desks()
    desk.save(name="attic")
    saved = json.loads(desk.file.read_bytes())
    assert (desk.key.node, saved["name"], saved["admitted_by"]) == (OFFICE, "attic", TILL)


def test_a_spent_code_knows_its_giver(release):
    code = key_of(Path("shop/code.txt").read_text().strip())
    assert redeemed.once(code, Path("shop/till"), pytest.fail).giver == LAPTOP


# --- checkpoints and kept models -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("file", "fields"),
    [
        (
            f"overfitted/models/best-{BEST}.safetensors",
            ["digest", "score.monitor.0", "score.error"],
        ),
        (f"overfitted/{NEWEST}", ["beaten_by", "baseline.score.monitor.0"]),
        (f"loops/gossip/{NEWEST}", ["experiment.sources.0.1"]),
        (f"loops/rounds/{NEWEST}", ["progress"]),
    ],
)
def test_a_model_is_read_with_every_field(release, file, fields):
    written = leaves(json.loads(read_about(Path(file))["provenance"]))
    assert all(written[f".{name}"] for name in fields)
    now = stored_fields(checkpoint_file.read(Path(file)).saved.provenance)
    assert written.items() <= leaves(json.loads(json.dumps(now))).items()


def test_a_stopped_node_and_its_export_have_the_swarms_best_model(release):
    listing, (x, y) = list_models(Path("overfitted")), digits().test
    assert (listing.choose().name, listing.best.id) == ("best", BEST)
    for path in "overfitted", "best.npz":
        model = p2pfl.load(path, task="noisy.py")
        assert model.id == BEST
        assert np.mean(model.predict(x).argmax(1) == y) == pytest.approx(0.649, abs=0.001)


def test_the_members_statements_have_their_offer(release):
    stated = [unpack_statement(one.data) for one in load_documents(Path("overfitted"))]
    found = {one.name: (one.takes_offers, one.offer.model[:6].hex()) for one in stated}
    assert found == {"north": (True, BEST), "south": (True, BEST)}


@pytest.mark.slow
async def test_a_node_starts_with_the_best_model_that_it_served(release):
    options = NORTH | {"task": "noisy.py", "shard": "1/2", "state_dir": "overfitted"}
    async with p2pfl.start_node("stored", **options) as running:
        assert (running.model().name, running.model().age) == ("best", 202)


@pytest.mark.parametrize("run", [1, 2])
def test_each_run_has_its_own_seal_of_the_same_best_model(release, run):
    provenance = choose_model(Path("twice"), f"run-{run}").saved.provenance
    seal = provenance.sealed.seal
    assert (provenance.run, seal.model_id, seal.is_of_best, seal.is_final) == (
        run,
        BEST,
        True,
        True,
    )


def test_an_export_of_a_wrapped_model_has_the_keys_of_the_plain_one(release):
    export(Path("loops/gossip"), Path("plain.npz"))
    with np.load("plain.npz") as arrays:
        assert {*arrays} == {"0.weight", "0.bias", "__metadata__"}


def test_a_run_in_rounds_is_known_as_one(release):
    provenance = newest(Path("loops/rounds")).saved.provenance
    (seat,) = from_text(provenance.progress, provenance.trained_by).seats
    assert seat.is_in_rounds and seat.plan == 40


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gossip", "rounds"])
def test_an_unfinished_loop_resumes_only_under_the_name_of_its_run(release, monkeypatch, kind):
    pytest.importorskip("torch", reason="torch is missing")
    before, found = newest(Path("loops", kind)).saved, []

    def on_step(_, model):
        found.extend(one.detach().numpy().ravel().copy() for one in model.parameters())
        raise KeyboardInterrupt

    monkeypatch.setattr(sys, "argv", ["loop.py", kind, "fold-3"])
    with pytest.raises(StateError, match="a run with another run="):
        runpy.run_path("loop.py", {"on_step": on_step}, "__main__")
    monkeypatch.setattr(sys, "argv", ["loop.py", kind, "fold-2"])
    with pytest.raises(KeyboardInterrupt):
        runpy.run_path("loop.py", {"on_step": on_step}, "__main__")
    assert np.concatenate(found) == pytest.approx(before.weights)
