"""Updates grow while line and processor have room, and the last ones keep to their time."""

import pytest

from p2pfl.updates.rules.budget import Ranks
from p2pfl.updates.rules.closing import Closing, too_little
from p2pfl.updates.rules.coding import FACTOR_VALUES_MAX
from p2pfl.updates.rules.pace import UpdatePace
from p2pfl.updates.rules.products import Matrix


def blocks(count):
    matrices = [Matrix(at * 2048**2, 2048, 2048) for at in range(count)]
    return matrices[-1].span.stop, matrices


def settled(step_s, bytes_per_s, filled=1):
    size, matrices = blocks(4)
    pace = UpdatePace(size, 0.01, matrices)
    for _ in range(60):
        pace.on_update(0, 0.05 + 1e-7 * pace.count, step_s, filled * pace.count)
        pace.on_delivered(pace.count / bytes_per_s, 0, may_grow=True)
    return pace


def test_an_update_grows_until_the_line_or_the_processor_is_used():
    assert settled(0.1, 1e9).count < 100_000
    assert settled(4, 1e9).count == pytest.approx(2e6, rel=0.05)
    assert settled(4, 1e5).count == pytest.approx(0.7 * 4e5)
    assert settled(4, 1e9, filled=0).count < 100_000
    assert not settled(4, 1e5).is_cut_by_line
    assert settled(0.1, 1e5).is_cut_by_line


@pytest.mark.parametrize(("count", "least_rank"), [(256, 16), (512, 8)])
def test_the_largest_update_of_billions_of_values_has_every_matrix_and_fits(count, least_rank):
    size, matrices = blocks(count)
    nbytes = UpdatePace(size, 0.01, matrices).closing_count(1000)
    ranks, _ = Ranks(matrices).take(matrices, size, nbytes)
    assert min(ranks[one] for one in matrices) >= least_rank
    assert 4096 * sum(ranks.values()) <= FACTOR_VALUES_MAX


@pytest.mark.parametrize(("trained_s", "allowed_s"), [(200, 10), (36_000, 60)])
def test_the_last_updates_take_a_twentieth_of_the_run_and_a_minute_at_most(trained_s, allowed_s):
    closing, now, line_s = Closing(0, trained_s), 0, 0.02
    assert not closing.wants_more(0.01)
    while closing.wants_more(0.9):
        before_s, line_s = line_s, 0.02 * closing.times
        closing.on_update(now, 0, before_s)
        now += line_s
        assert line_s < 1
    assert 0.8 * allowed_s < now + line_s <= allowed_s


def test_few_updates_are_worth_a_warning_only_if_each_had_many_steps():
    assert "400 steps went out in too few updates" in too_little(0, 12, 400, is_cut_by_line=False)
    assert not too_little(0, 12, 45, is_cut_by_line=False)
    assert not too_little(0, 1000, 30_000, is_cut_by_line=False)
