"""When a loop hands over, with steps of a quarter of a second."""

import pytest

from p2pfl.core.parameters import LARGE_VALUES
from p2pfl.loop.hand_over_pace import HandOverPace

STEP_S = 0.25
LARGE = LARGE_VALUES + 1


def cycles(costs, steps=400, size=LARGE, *, has_peers=True, mixed_at=()):
    """The steps of each cycle, and those after which the loop refreshed; the last cost repeats."""
    pace = HandOverPace(size)
    lengths = []
    refreshes = []
    for step in range(1, steps + 1):
        now = step * STEP_S
        age = sum(lengths)
        pace.on_step(sum(at <= step for at in mixed_at), now)
        if pace.is_due(step - age, age, now, has_peers=has_peers):
            cost_s = costs[min(len(lengths), len(costs) - 1)]
            pace.on_hand_over(step - age if has_peers else 0, now - cost_s, now, cost_s)
            lengths.append(step - age)
        elif pace.take_refresh(now):
            refreshes.append(step)
    return lengths, refreshes


def test_cycles_grow_until_hand_overs_take_their_share_of_the_time():
    lengths, _ = cycles([0.1])
    assert lengths[:6] == [1, 9, 11, 14, 17, 20]
    assert lengths == sorted(lengths)
    assert 0.1 / (lengths[-1] * STEP_S) == pytest.approx(0.015, rel=0.05)


def test_a_busy_machine_does_not_leave_a_short_training_with_two_cycles():
    assert cycles([2.0], 60)[0] == [1, 9, 11, 14, 17]


def test_a_slow_first_hand_over_and_a_busy_moment_do_not_lengthen_a_cycle():
    assert cycles([1.0, 0.099, 0.099, 0.9, 0.099]) == cycles([0.099])


def test_a_loop_that_is_alone_hands_over_only_so_that_its_node_keeps_up():
    assert cycles([0.1], has_peers=False)[0] == [1, 9, 21, 63, 189]


def test_a_small_model_is_handed_over_at_every_step_and_never_refreshed():
    assert cycles([0.001], 10, 1000, mixed_at=range(10)) == ([1] * 10, [])


def test_a_refresh_waits_for_the_last_part_and_is_limited_in_a_cycle():
    _, refreshes = cycles([0.1], 20, mixed_at=[11, 12, 13, 15, 17])
    assert refreshes == [14, 16]


def test_a_loop_follows_a_peers_update_but_not_the_exchange_of_its_own():
    assert cycles([0.1], 52, mixed_at=[47])[0] == [1, 9, 11, 14, 17]
    assert cycles([0.1], 52, mixed_at=[36, 47])[0] == [1, 9, 11, 14, 12]


def test_a_stalled_hand_over_of_a_small_model_does_not_put_off_the_next():
    assert cycles([0.001] * 100 + [4.0, 0.001], size=1000)[0] == [1] * 400


def test_stalls_in_a_row_put_it_off_by_ten_seconds_at_most():
    lengths, _ = cycles([0.001] * 100 + [4.0] * 3 + [0.001], size=1000)
    assert max(lengths) * STEP_S == 10
    assert lengths[-1] == 1


@pytest.mark.parametrize("cpu_s", [0.003, 0.0, 1 / 64])
def test_a_cpu_clock_that_counts_in_ticks_gives_the_same_pace(cpu_s):
    pace = HandOverPace(1000)
    pace.on_hand_over(100, -0.003, 0.0, cpu_s)
    assert not pace.is_due(1, 100, 0.19, has_peers=True)
    assert pace.is_due(1, 100, 0.21, has_peers=True)
