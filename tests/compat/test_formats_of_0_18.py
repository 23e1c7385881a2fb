"""What 0.18 was the first to store: a node's key ring.

`keys/keyring.json` is from after two members had locked each other out, and a user had settled
that. Its key was made by the merge, and one member has not confirmed it.
"""

import json
from pathlib import Path

import pytest

import p2pfl
from p2pfl.access.files import RING_FILE, node_ring
from p2pfl.errors import StateError
from p2pfl.storage.identity import default_path
from tests.compat.test_results import assert_kept

pytestmark = pytest.mark.parametrize("release", ["0.18"], indirect=True)
TAGS = ["dc0e969509085e7e", "0a186a26d73def1e", "25f61078ce9938e9", "7787afa0fb567bc2"]


@pytest.fixture
def file(release):
    Path("keys", RING_FILE).chmod(0o600)  # git keeps no mode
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
        "locked_out": {"c" * 32: "laptop", "d" * 32: "phone"},
    }
    for state_dir, stored in ("node", Path("node", RING_FILE)), ("further", users):
        stored.write_text(later := json.dumps(json.loads(stored.read_bytes()) | {"format": 2}))
        with pytest.raises(StateError, match="of a later p2pfl"):
            await keys_of_a_start(state_dir)
        assert stored.read_text() == later
