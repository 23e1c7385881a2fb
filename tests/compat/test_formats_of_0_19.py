"""What 0.19 was the first to store: origins of keys, desks, the facts of an experiment, and more.

`shop/` has files of three nodes, after the desk with the home `homes/office` had set the rate, and
anna had locked the laptop out. The till has joined by `shop/code.txt`. `homes/unnamed` is that of a
node without a swarm's name, and `homes/asking` that of a pairing whose answer was lost.

`loop.py` was interrupted in `loops/`, and `lockstep.py` was killed there. `fold.py` has run in
`fold/`, with the bound of a large model set to 0, so that its files have BLAKE3. `overfitted/` and
`absent/` are of simulated nodes.
"""

import json
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl.access import files, redeemed
from p2pfl.access.codes import key_of
from p2pfl.access.desk import desks
from p2pfl.access.ring import Refusal
from p2pfl.core.results.node_state import RateDecision
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.node.peers.peering import Peering
from p2pfl.scenario.sweep.sweep import read_summaries
from p2pfl.storage import checkpoint_file
from p2pfl.storage.checkpoint_file import NEWEST, newest, read_about
from p2pfl.storage.kept_models import list_models
from p2pfl.storage.provenance_text import stored_fields
from tests.compat.test_results import NORTH, leaves

pytestmark = pytest.mark.parametrize("release", ["0.19"], indirect=True)
OLD_KEY = SwarmKey(bytes.fromhex("2f0a99668d67aac6ede7af62e3942251"))
NEW_KEY = SwarmKey(bytes.fromhex("132b30984419e44c91947effc78d7734"))
LAPTOP, OFFICE = "71a31650356823343f5ef5d26be48da3", "fe1527bab4f684ba14d9e1093f50c3eb"


@pytest.fixture
def go_home(release, monkeypatch):
    return lambda name: monkeypatch.setenv("XDG_STATE_HOME", str(Path("homes", name).absolute()))


@pytest.fixture(autouse=True)
def _alone(monkeypatch):
    monkeypatch.setattr(Peering, "search", lambda _: None)  # a stored port may be another's by now


# --- keys ----------------------------------------------------------------------------------------


def test_a_ring_has_its_origin_its_desk_and_a_refusal(release):
    anna = Path("shop/anna")
    assert files.node_origin(anna) == files.Origin(device="d23cf20df96231ca", is_users=True)
    assert files.node_ring(anna).desks() == {OFFICE: "office"}
    refusal = Refusal(why="locked out", key=OLD_KEY.tag, node=LAPTOP, address="127.0.0.1:41751")
    assert files.node_origin(Path("shop/laptop")).refusal == refusal


def test_a_desk_keeps_its_id_its_key_and_its_mark(go_home):
    go_home("office")
    (desk,) = desks()
    assert (desk.swarm, desk.name, desk.key.node) == ("shop", "office", OFFICE)
    assert desk.ring.key == NEW_KEY and len(desk.addresses) == 3 and desk.file.exists()
    assert files.users_mark("shop", "0" * 16) == "9ae46cf0b24a2426"


def test_a_code_in_the_state_directory_is_not_asked_for_again(release):
    code = key_of(Path("shop/code.txt").read_text().strip())
    found = redeemed.once(code, Path("shop/till"), pytest.fail)
    assert (found.invitation.swarm, found.ring.key) == ("shop", OLD_KEY)


def test_a_code_whose_answer_was_lost_is_asked_for_by_the_same_caller(go_home):
    go_home("asking")
    (stored,) = Path("homes/asking").rglob("*.caller")
    before = NodeKey.load(stored).node

    def refuse(caller):
        raise TimeoutError(caller.node)

    with pytest.raises(TimeoutError, match=before):
        redeemed.once(SwarmKey(bytes(range(16))), None, refuse)


async def status_of_a_start(swarm, state_dir, **options):
    options = NORTH | {"task": "digits-linear", "state_dir": state_dir} | options
    async with p2pfl.start_node(swarm, **options) as running:
        return running.status()


@pytest.mark.slow
async def test_a_new_node_with_a_replaced_key_takes_its_successor(go_home):
    go_home("office")
    desks()[0].file.unlink()  # so only .changed-TAG.json knows it
    status = await status_of_a_start("shop", "new", key=OLD_KEY.text)
    assert status["keys"]["tag"] == NEW_KEY.tag


@pytest.mark.slow
async def test_a_new_node_without_a_swarms_name_takes_the_key_of_its_work(go_home):
    go_home("unnamed")
    await status_of_a_start(None, "new")
    assert files.node_ring(Path("new")).secret == "1ad3f90b0d170867a5c61c9610b648ed"
    assert files.node_origin(Path("new")).work == "5ff71bd92545f0f3"


# --- checkpoints ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("state", "fields"),
    [
        ("loops/gossip", ["experiment.loaded_mark"]),
        ("loops/epochs", ["experiment.keys.0", "experiment.sources.0.1"]),
        ("fold", ["experiment.mark", "experiment.sources.0.1", "experiment.split.ranked.table"]),
        ("overfitted", ["beaten_by", "baseline.is_current"]),
        ("absent", ["keeps_absent"]),
        ("shop/anna", ["swarm_rate.version", "excluded.0"]),
    ],
)
def test_a_checkpoint_is_read_with_every_field(release, state, fields):
    written = leaves(json.loads(read_about(Path(state, NEWEST))["provenance"]))
    assert all(written[f".{name}"] for name in fields)
    now = leaves(json.loads(json.dumps(stored_fields(newest(Path(state)).saved.provenance))))
    # the hashes by which 0.19 guessed whether to resume are the only fields that nothing reads
    hashes = tuple(f".experiment.{name}" for name in ("recipe", "program", "rows"))
    written = {path: value for path, value in written.items() if not path.startswith(hashes)}
    assert written.items() <= now.items()  # exactly, since the marks have 64 bits


@pytest.mark.parametrize(
    ("state", "name", "reason"),
    [("overfitted", "best", "later models score worse"), ("absent", "mean", "keeps the classes")],
)
def test_a_stopped_node_serves_the_model_that_it_served(release, state, name, reason):
    choice = list_models(Path(state)).choose()
    assert choice.name == name and reason in choice.reason


def test_the_swarms_rate_and_a_lock_out_are_kept(release):
    state = newest(Path("shop/anna")).saved.provenance.node_state
    assert state.swarm_rate == RateDecision(0.02, 1799508432, "anna")
    assert [*state.excluded] == [LAPTOP]


def test_a_checksum_by_blake3_is_checked(release):
    path = Path("fold", NEWEST)
    assert "blake3" in read_about(path) and checkpoint_file.read(path).saved.age == 171
    data = path.read_bytes()
    path.write_bytes(data[:-4] + bytes([data[-4] ^ 1]) + data[-3:])
    with pytest.raises(StateError, match="its checksum is"):
        checkpoint_file.read(path)


@pytest.fixture
def next_fold(release):
    Path("next.py").write_text(Path("fold.py").read_text().replace("% 3 == 0", "% 3 == 1"))
    return "next.py"


@pytest.mark.slow
async def test_a_task_goes_on_with_its_split_and_refuses_another(next_fold):
    with pytest.raises(StateError, match="rows that the task now holds out"):
        await status_of_a_start("stored", "fold", task=next_fold)
    assert (await status_of_a_start("stored", "fold", task="fold.py"))["age"] >= 171


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gossip", "epochs"])
def test_an_unfinished_loop_resumes_when_it_is_told_to(release, monkeypatch, kind):
    pytest.importorskip("torch", reason="torch is missing")
    before, found = newest(Path("loops", kind)).saved, []

    def on_step(_, model):
        found.extend(one.detach().numpy().ravel().copy() for one in model.parameters())
        raise KeyboardInterrupt

    monkeypatch.setattr(sys, "argv", ["loop.py", kind])
    monkeypatch.delenv("P2PFL_RESUME")
    with pytest.raises(StateError, match="a run that has not ended"):
        runpy.run_path("loop.py", {"on_step": on_step}, "__main__")
    monkeypatch.setenv("P2PFL_RESUME", "1")
    with pytest.raises(KeyboardInterrupt):
        runpy.run_path("loop.py", {"on_step": on_step}, "__main__")
    assert np.concatenate(found) == pytest.approx(before.weights)


@pytest.mark.slow
def test_a_lockstep_that_has_crashed_goes_on_when_it_is_told_to(release, monkeypatch):
    pytest.importorskip("torch", reason="torch is missing")
    before, found = newest(Path("loops/lockstep")).saved, []

    def on_step(_, model):
        found.extend(one.detach().numpy().ravel().copy() for one in model.parameters())
        raise KeyboardInterrupt

    monkeypatch.setattr(sys, "argv", ["lockstep.py"])
    with pytest.raises(KeyboardInterrupt):
        runpy.run_path("lockstep.py", {"on_step": on_step}, "__main__")
    assert before.age > 1 and np.concatenate(found) == pytest.approx(before.weights)


# --- exports and runs ----------------------------------------------------------------------------


@pytest.mark.slow
def test_a_desks_export_names_the_local_layers_that_it_lacks(release):
    pytest.importorskip("torch", reason="torch is missing")
    with pytest.raises(ConfigError, match=r"lacks '1\.weight', which is local"):
        p2pfl.load("from-desk.npz", task="own_head.py")


def test_a_runs_summary_has_each_nodes_gain(release):
    summary = read_summaries(Path("sweep"), [SimpleNamespace(id="alone")])["alone"]
    loss = {"alone": 0.5003, "swarm": 0.7651, "margin": 0.0381, "verdict": "worse"}
    assert summary["gains"]["n1"]["loss"] == pytest.approx(loss, abs=1e-4)
