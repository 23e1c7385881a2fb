"""The map from which all members compute one progress."""

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.results.rules.progress import DONE, MEMBERS_MAX, SwarmProgress, TimeLeft


def member(number, plan, batches=0, *, incarnation=1, run=1, knows=()):
    progress = SwarmProgress(f"{number:08x}", incarnation, plan, run)
    for other in knows:
        progress.merge(other.pack())
    progress.count(batches)
    return progress


@given(st.integers(1, 2**40), st.floats(0, 1))
def test_a_lone_member_gets_its_own_count_back(plan, share):
    batches = int(plan * share)
    alone = member(1, plan, batches)
    assert alone.value() * plan // DONE == batches
    assert alone.batches_left == plan - batches


def test_batches_count_by_the_plan_of_their_member():
    small = member(1, 10, 200, knows=[member(2, 100, 10)])
    assert small.value() / DONE == pytest.approx((10 * 200 + 100 * 10) / (10**2 + 100**2))
    assert small.value(further=small.batches_left) == DONE > small.value(small.batches_left - 1)


def test_maps_may_arrive_in_any_order_and_twice():
    maps = [member(2, 50, 5), member(2, 50, 9), member(2, 60, 7, incarnation=2), member(3, 9, 1)]
    found = [member(1, 10, knows=order * 2).others for order in permutations(maps)]
    assert all(one == found[0] for one in found)
    assert found[0]["00000002"][-2:] == (60, 9)


def test_a_newcomer_lets_the_progress_stand_still_and_joins_it_there():
    first = member(1, 100, 50)
    late = member(2, 100, knows=[first])
    first.merge(late.pack())
    assert first.value() == late.value() == late.value(further=50) == DONE // 2 < late.value(51)


def test_a_tiny_member_that_began_alone_does_not_move_a_large_one():
    tiny = member(1, 10, 9)
    large = member(2, 100, knows=[tiny])
    tiny.merge(large.pack())
    assert large.value() / DONE < 0.01
    assert tiny.value() / DONE == pytest.approx(0.9)


def test_half_of_the_weight_is_enough_to_go_on():
    assert member(1, 10, knows=[member(2, 10)]).has_half(())
    smaller = member(1, 10, knows=[member(2, 11)])
    assert not smaller.has_half(())
    assert smaller.has_half({"00000002"})


def test_a_checkpoint_counts_only_the_batches_that_its_weights_have():
    before = member(1, 100, 25)
    before.on_hand_over()
    before.count(10)
    after = member(1, 100, incarnation=2)
    after.merge(before.pack(for_checkpoint=True))
    assert after.value() == DONE // 4
    after.count(25)
    after.merge(after.pack())  # as a peer sends it back
    assert after.value() == DONE // 2


def test_a_restart_with_more_epochs_is_not_as_far():
    assert member(1, 200, incarnation=2, knows=[member(1, 100, 50)]).value() == DONE // 4


def test_each_run_has_its_own_map():
    assert not member(1, 10, run=2, knows=[member(2, 10, 10)]).others
    follower = member(1, 10, incarnation=2, knows=[member(1, 10, 5), member(2, 10, 5)])
    follower.enter_run(2)
    assert (follower.value(), follower.others) == (0, {})


def test_the_time_left_forgets_the_jump_at_a_return():
    time_left = TimeLeft(0.0)
    time_left.record(0.0, 0.9)
    assert time_left.seconds(0.0, 0.9) is None
    for now in range(1, 11):
        time_left.record(now, 0.5 - now / 100)
    assert time_left.seconds(10, 0.4) == pytest.approx(40)


def test_the_map_is_bounded():
    crowd = member(0, 10, knows=[member(number, 10) for number in range(1, 300)])
    assert len(crowd.others) + 1 == MEMBERS_MAX


@given(st.binary(max_size=40) | st.binary(min_size=33, max_size=33))
def test_any_bytes_leave_a_valid_progress(data):
    progress = member(1, 10, 3)
    progress.merge(progress.pack()[:8] + data)
    assert 0.3 * DONE <= progress.value() <= DONE
