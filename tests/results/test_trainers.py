"""The set of trainers follows the weights."""

from p2pfl.results.trainers import Trainers, pack_keys, unpack_keys

ME, ANNA, BEN = "a" * 8, "b" * 8, "c" * 8


def test_a_node_counts_from_its_first_step_and_keeps_those_that_it_mixes_with():
    trainers = Trainers(ME * 4, (), own_steps=0, lineage=0)
    trainers.add({ANNA})
    assert trainers.keys == {ANNA}
    trainers.follow(own_steps=5, lineage=0)
    assert trainers.keys == {ME, ANNA}


def test_a_copied_model_brings_its_own_trainers():
    trainers = Trainers(ME, [ME, ANNA], own_steps=5, lineage=0)
    trainers.offer(frozenset({BEN}))
    assert trainers.keys == {ME, ANNA}
    trainers.follow(own_steps=5, lineage=1)
    assert trainers.keys == {BEN}


def test_a_roll_back_keeps_the_trainers():
    trainers = Trainers(ME, [ME, ANNA], own_steps=5, lineage=0)
    trainers.follow(own_steps=5, lineage=1)
    assert trainers.keys == {ME, ANNA}


def test_keys_survive_the_wire_and_a_broken_tail_is_left_out():
    assert unpack_keys(pack_keys({ANNA, BEN}) + b"\x01") == {ANNA, BEN}
