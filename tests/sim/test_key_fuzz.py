"""Some seeds of the search over pairings and lock-outs, and that it finds planted faults."""

import logging

import pytest

from p2pfl.access import files, nearby, redeemed
from p2pfl.access.holder import KeyHolder
from p2pfl.access.keeping import Keys
from p2pfl.access.ring import Ring
from p2pfl.access.spreading import Spreading
from tests.sim import key_fuzz
from tests.sim.fuzz import report
from tests.sim.key_world import Credentials
from tests.tiers import slow_cases


@pytest.fixture(autouse=True)
def _quiet():
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


def check(seed):
    fleet = key_fuzz.KeyedFleet(seed)
    result = fleet.play(key_fuzz.plan_of(seed))
    assert not result.failures, report("keys", seed, result)
    assert fleet.agreed, "no two members have ended under a later key"
    return result


@pytest.mark.ci_cases("3141")
@pytest.mark.parametrize("seed", [68, 37, *slow_cases(8, 44, 82, 1021, 3058, 3141)])
def test_no_lost_device_gets_a_key_and_all_others_end_under_one(seed):
    """Seeds 68 and 82 have found the last two faults of `PLANTED` in the product.

    In 8, a member was refused since a second merge had replaced the key of its call.
    In 1021, a site behind a NAT took a key in a routine call, and then never confirmed it.
    In 3058, two members lock each other out. In 3141, a relay kept a denied site's spec.
    """
    check(seed)


@pytest.mark.extended
def test_a_seed_tells_the_same_story_again():
    assert check(68) == check(68)


def without_own_device(swarm, ring, origin, update=files.update_users_ring):
    others = {node: one for node, one in ring.members.items() if one.device != origin.device}
    update(swarm, ring.model_copy(update={"members": others}), origin)


def only_first_hand(self, nodes, unlisted=Spreading._unlisted):
    return unlisted(self, [one for one in nodes if one in self._node.peers.alive_first_hand()])


def only_at_home(self, folder, keep=redeemed.Redeemed.keep):
    if folder == files.users_states():
        keep(self, folder)


PLANTED = {
    "any id gets a ring": (68, "gives a ring to", [(KeyHolder, "check", lambda *_: None)]),
    "the old key stays in use": (
        68,
        "gives a packet to",
        [(Credentials, "rekey", lambda *_: None), (Keys, "is_locked_out", lambda *_: False)],
    ),
    "an earlier key needs no place on the list": (
        15,
        "not meant for it",
        [(Ring, "admits", lambda self, node, key: node not in self.locked_out)],
    ),
    "of two lock-outs at once, one wins": (
        44,
        "not meant for it",
        [(Ring, "covers", lambda self, other: len(self.made) >= len(other.made))],
    ),
    "a new key is saved late": (
        68,
        "gone back on a key",
        [(Keys, "_try_to_save", lambda *_: None)],
    ),
    "earlier keys are forgotten": (
        37,
        "stay under several keys",
        [(Ring, "all_keys", lambda self: [self.key])],
    ),
    "all nodes are of other devices": (
        37,
        "a node of the lost device",
        [(nearby, "device_mark", lambda *_: "")],
    ),
    "the user's ring lacks this device": (
        68,
        "a member that it must know",
        [(files, "update_users_ring", without_own_device)],
    ),
    "members behind a NAT stay unlisted": (
        82,
        "a member that it must know",
        [(Spreading, "_unlisted", only_first_hand)],
    ),
    "other state directories are not read": (
        68,
        "in a new state directory",
        [(nearby, "kept_rings", lambda *_, **__: [])],
    ),
    "only the home has the mark": (
        5,
        "a node of the lost device",
        [(nearby, "_stored_mark", lambda _: "")],
    ),
    "only the home has what a code brought": (
        68,
        "a restart needs its code again",
        [(redeemed.Redeemed, "keep", only_at_home)],
    ),
    "each try is another caller": (
        5,
        "has spent its code",
        [(redeemed, "_stored_key", lambda _: None)],
    ),
    "a key file is read once": (
        44,
        "ignores its key file",
        [(KeyHolder, "replace_key", lambda *_: None)],
    ),
}


@pytest.mark.ci_cases(
    "any id gets a ring",
    "an earlier key needs no place on the list",
    "of two lock-outs at once, one wins",
    "members behind a NAT stay unlisted",
)
@pytest.mark.slow
@pytest.mark.parametrize("fault", PLANTED)
def test_a_planted_fault_is_found(fault, monkeypatch):
    seed, failure, patches = PLANTED[fault]
    for one in patches:
        monkeypatch.setattr(*one)
    assert failure in " ".join(key_fuzz.play(seed).failures)
