"""Updates grow while line and processor have room."""

import pytest

from p2pfl.epochs.rules.local.budget import Ranks
from p2pfl.epochs.rules.local.unsent import too_little
from p2pfl.epochs.rules.model.coding import FACTOR_VALUES_MAX
from p2pfl.epochs.rules.model.products import MatrixPlace
from p2pfl.epochs.rules.network.pace import UpdatePace


def blocks(count):
    matrices = [MatrixPlace(at * 2048**2, 2048, 2048) for at in range(count)]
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
    pace = UpdatePace(size, 0.01, matrices)
    for _ in range(20):
        pace.on_update(0, 0.01, 10, pace.count)
        pace.on_delivered(0.01, 0, may_grow=True)
    nbytes = pace.closing_count
    ranks, _ = Ranks(matrices).take(matrices, size, nbytes)
    assert min(ranks[one] for one in matrices) >= least_rank
    assert 4096 * sum(ranks.values()) <= FACTOR_VALUES_MAX


def test_few_updates_are_worth_a_warning_only_if_each_had_many_steps():
    assert "400 steps went out in too few updates" in too_little(0, 12, 400, is_cut_by_line=False)
    assert not too_little(0, 12, 45, is_cut_by_line=False)
    assert not too_little(0, 1000, 30_000, is_cut_by_line=False)


def test_one_slow_update_sets_the_size_that_fits_the_line():
    pace = settled(4, 1e9)
    pace.on_delivered(pace.count / 1e5, 0, may_grow=True)
    assert pace.count == pytest.approx(0.7 * 4e5)


def test_moments_and_statistics_get_a_tenth_of_the_bytes():
    pace, measures = settled(4, 1e5), []
    for _ in range(200):
        measures.append(2 * pace.count * pace.can_measure)
        pace.on_measures(measures[-1], pace.count + measures[-1])
    assert sum(measures) / (sum(measures) + 200 * pace.count) == pytest.approx(0.1, abs=0.01)


@pytest.mark.parametrize(("cost_s", "beside_s", "due"), [(0.05, 0.3, 0.35), (0.2, 0.3, 0.8)])
def test_the_node_may_work_beside_an_accelerator_for_most_of_the_time(cost_s, beside_s, due):
    pace = UpdatePace(1000, 0.01)
    pace.on_update(0, cost_s, 0.06, pace.count, beside_s)
    assert pace.due == pytest.approx(due)
