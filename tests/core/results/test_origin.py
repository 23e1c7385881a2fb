"""Which of two models a restore has put first, and the generation that carries that out."""

import pytest

from p2pfl.core.generations import GENERATION_MAX, age_of
from p2pfl.core.results.origin import (
    FOUNDERS_MAX,
    Origin,
    Relation,
    generation_beside,
    pack_origin,
    relation,
    unpack_origin,
)
from p2pfl.errors import WireError

A, B, C = (8 * digit for digit in "abc")
SWARM, STRANGER = Origin({A: 0, B: 0}), Origin({C: 0})


def test_a_restore_binds_those_that_share_a_founder():
    restored = SWARM.restored(A, 100)
    assert relation(Origin({B: 0}), restored) is Relation.LATER
    assert relation(restored, SWARM) is Relation.EARLIER
    assert relation(STRANGER, restored) is Relation.STRANGER


def test_averaging_with_a_restored_stranger_does_not_put_a_member_ahead_of_its_peers():
    assert relation(SWARM, SWARM.merged(STRANGER.restored(C, 100))) is Relation.SAME


def test_an_average_keeps_the_later_new_beginning_whichever_side_knows_it():
    anew = SWARM.restored(A, 100, is_anew=True)
    assert SWARM.merged(anew).anew_version == anew.merged(SWARM).anew_version == anew.version > 0


def test_a_restore_beats_one_that_it_knows_of_whatever_the_clocks():
    first = SWARM.restored(A, 2e9)
    assert relation(first, first.restored(B, 0)) is Relation.LATER


@pytest.mark.parametrize(("at_a", "at_b"), [(3e9, 3e9), (5, 900)])
def test_two_restores_do_not_tie_at_one_instant_or_with_clocks_that_are_behind(at_a, at_b):
    earlier = SWARM.restored(A, 2e9)
    one, other = earlier.restored(A, at_a), earlier.restored(B, at_b)
    assert {relation(one, other), relation(other, one)} == {Relation.EARLIER, Relation.LATER}


def test_a_restore_by_an_older_release_is_judged_by_its_generation_until_a_version_is_known():
    undated, dated = Origin.of_trainers([A], age_of(1, 5)), SWARM.restored(B, 100)
    assert relation(dated, undated) is Relation.UNKNOWN
    assert undated.merged(dated) == dated.merged(undated) == dated


@pytest.mark.parametrize(
    ("found", "theirs", "needed"),
    [
        (Relation.STRANGER, 16, 16),
        (Relation.STRANGER, 1, 2),
        (Relation.STRANGER, GENERATION_MAX + 1, 2),
        (Relation.SAME, 16, 16),
        (Relation.EARLIER, 2, 3),
        (Relation.EARLIER, 1, 2),
        (Relation.LATER, 16, 2),
        (Relation.UNKNOWN, 16, 2),
    ],
)
def test_the_generation_of_a_model_of_the_second(found, theirs, needed):
    assert generation_beside(age_of(2, 50), theirs, found) == needed


def test_the_origin_of_a_large_swarm_fits_a_packet():
    origin = SWARM
    for number in range(100):
        origin = origin.merged(Origin({f"{number:08x}": number}))
    assert len(origin.founders) == FOUNDERS_MAX
    assert unpack_origin(pack_origin(origin, 7)) == (origin, 7)


@pytest.mark.parametrize("data", [b"", 14 * b"\0", 25 * b"\xff", (13 + 9 * 12) * b"\0"])
def test_a_malformed_origin_is_refused(data):
    with pytest.raises(WireError):
        unpack_origin(data)
