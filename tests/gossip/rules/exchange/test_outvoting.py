"""A slow member is outvoted only if its data differ from those of the fast ones."""

import numpy as np
import pytest

from p2pfl.gossip.rules.exchange.outvoting import Outvoting, are_alike

SPEEDS = {"fast": 30.0, "slow": 1.0}


def outvoted(speeds, rows):
    outvoting = Outvoting()
    outvoting.update(speeds, {}, lambda member: np.array(rows[member], float), 0.0)
    return outvoting.outvoted


def test_class_counts_decide_at_once():
    assert outvoted(SPEEDS, {"fast": [96, 0], "slow": [0, 96]}) == {"slow"}
    assert not outvoted(SPEEDS, {"fast": [96, 48], "slow": [48, 48]})
    assert not outvoted({"fast": 3.0, "slow": 1.0}, {"fast": [96, 0], "slow": [0, 96]})


@pytest.mark.parametrize(
    ("theirs", "expected"),
    [([48, 48], True), ([0, 96], False), ([96, 48, 0], False), (None, False)],
)
def test_data_are_known_to_be_alike_only_if_all_state_a_like_mix_of_classes(theirs, expected):
    rows = {"own": np.array([96.0, 48.0]), "peer": theirs and np.array(theirs, float)}
    assert are_alike(rows, rows.get) == expected


def test_many_slow_members_do_not_hide_that_one_outvotes_them():
    slow = {f"slow {at}": 1.0 for at in range(12)}
    rows = {"fast": [96, 0]} | {name: [0, 96] for name in slow}
    assert outvoted({"fast": 30.0} | slow, rows) == slow.keys()


@pytest.mark.parametrize(("slow_loss", "expected"), [(1.5, {"slow"}), (0.45, set())])
def test_without_counts_the_losses_decide_and_waiting_does_not_undo_that(slow_loss, expected):
    outvoting = Outvoting()
    outvoting.first_loss = 2.0
    for speeds, loss in ((SPEEDS, slow_loss), ({"fast": 1.0, "slow": 1.0}, 0.3)):
        for now in range(40):
            outvoting.on_loss("fast", 0.3)
            outvoting.on_loss("slow", loss)
            outvoting.update(speeds, {}, lambda _: None, now)
        assert outvoting.outvoted == expected


def test_data_of_which_nothing_is_known_are_taken_to_differ_after_a_while():
    outvoting = Outvoting()
    for now, expected in ((0, set()), (29, set()), (30, {"slow"})):
        outvoting.update(SPEEDS, {}, lambda _: None, now)
        assert outvoting.outvoted == expected
