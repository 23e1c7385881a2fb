"""What 0.18 was the first to store: key rings, spent codes, experiments and restrictions.

`keys/keyring.json` is from after two members had locked each other out, and a user had settled
that. Its key was made by the merge, and one member has not confirmed it. `paired/south` has
joined by the code in `paired/code.txt`, and `paired/home` is its user's folder of states.

`folds/ended` is the state of a gossiping loop with a denial and a data plan, after its end.
`folds/north` is the same after a second start with `resume=False`, which was interrupted.
"""

import json
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.access.files import RING_FILE, node_ring
from p2pfl.errors import ProtectionError, StateError
from p2pfl.node.peers.peering import Peering
from p2pfl.storage.checkpoint_file import NEWEST, newest, read_about
from p2pfl.storage.identity import default_path
from p2pfl.storage.provenance_text import stored_fields
from tests.compat.test_results import NORTH, assert_kept

pytestmark = pytest.mark.parametrize("release", ["0.18"], indirect=True)
TAGS = ["dc0e969509085e7e", "0a186a26d73def1e", "25f61078ce9938e9", "7787afa0fb567bc2"]
RESTRICTED = {"deny": ["0123456789abcdef" * 2], "data_plan": "2GB/day"}


@pytest.fixture
def file(release):
    return Path("keys", RING_FILE)


def test_a_ring_is_read_with_every_field(file):
    ring = node_ring(file.parent)
    assert_kept(json.loads(file.read_bytes()), json.loads(ring.encode()))
    assert [key.tag for key in ring.all_keys()] == TAGS
    assert ring.unconfirmed() == ["b" * 32] and ring.dispute() is None


async def keys_of_a_start(state_dir):
    options = {"task": "digits-linear", "mdns": False, "bind": "127.0.0.1", "state_dir": state_dir}
    async with p2pfl.start_node("stored", **options) as running:
        return running.status()["keys"]


@pytest.mark.slow
async def test_a_node_goes_on_with_the_ring_and_leaves_one_of_a_later_format_as_it_is(file):
    users = default_path("stored", "any").with_name(f".{RING_FILE}")
    users.parent.mkdir(parents=True)
    file.rename(users)
    assert await keys_of_a_start("node") == {
        "tag": TAGS[0],
        "unconfirmed": {"b" * 32: "Küche"},
        "desks": {},
        "locked_out_desks": {},
        "locked_out": {"c" * 32: "laptop", "d" * 32: "phone"},
    }
    for state_dir, stored in ("node", Path("node", RING_FILE)), ("further", users):
        stored.write_text(later := json.dumps(json.loads(stored.read_bytes()) | {"format": 2}))
        with pytest.raises(StateError, match="of a later p2pfl"):
            await keys_of_a_start(state_dir)
        assert stored.read_text() == later


@pytest.fixture
def code(release, monkeypatch):
    monkeypatch.setattr(Peering, "search", lambda _: None)  # north's port may be another's by now
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("paired/home").absolute()))
    return Path("paired/code.txt").read_text().strip()


@pytest.mark.slow
@pytest.mark.parametrize("has_code", [True, False])
async def test_a_paired_device_starts_again_with_its_key(code, has_code):
    state = Path("paired/south")
    ring, before = node_ring(state), newest(state).saved
    options = NORTH | {"name": "south", "task": "digits-linear", "state_dir": state}
    options |= {"join": code} if has_code else {"swarm": "stored"}
    async with p2pfl.start_node(**options) as running:
        assert running.status()["keys"]["tag"] == ring.all_keys()[0].tag
        assert np.array_equal(running.node.state.x, before.weights)


@pytest.mark.parametrize(("state", "left"), [("folds/ended", 0), ("folds/north", 2)])
def test_a_checkpoint_is_read_with_its_experiment(release, state, left):
    written = json.loads(read_about(Path(state, NEWEST))["provenance"])
    assert [len(written["experiment"][part]) for part in ("keys", "left")] == [2, left]
    now = json.loads(json.dumps(stored_fields(newest(Path(state)).saved.provenance)))
    assert_kept(written, now)


def join(state, **options):
    weights = np.ones(8, np.float32)
    return p2pfl.join("stored", weights, state_dir=state, quiet=True, **NORTH, **options)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["folds/north", "folds/ended"])
def test_a_loop_goes_on_with_its_model(release, state):
    before = newest(Path(state)).saved
    with join(state, resume=True, **RESTRICTED) as swarm:
        assert np.array_equal(swarm.mix(np.ones(8, np.float32)), before.weights)


@pytest.mark.parametrize("forgotten", RESTRICTED)
def test_a_start_that_forgets_a_restriction_is_refused(release, forgotten):
    with pytest.raises(ProtectionError, match=forgotten.replace("_", ".")):
        join("folds/north", **{key: one for key, one in RESTRICTED.items() if key != forgotten})
