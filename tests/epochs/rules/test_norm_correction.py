"""The shift and the scale that lead from one member's batches to the pooled data."""

import numpy as np
import pytest

from p2pfl.epochs.rules.local.norm_correction import NormCorrection
from p2pfl.epochs.rules.model.update import BatchStatistics

SHARES = {"a": 0.75, "b": 0.25}
NONE = np.array([[0, 0], [1, 1]])


def compared(own, theirs, delay=0, channels=(1, 1), **changed):
    """Each argument gives the statistics of two channels, by the span's number."""
    a, b, sent = NormCorrection(channels), NormCorrection(channels), []
    for span in range(40):
        a.record_own(span, span + 1, np.float32(own(span)))
        sent.append(b.record_own(span, span + 1, np.float32(theirs(span))))
        if span >= delay:
            a.compare("b", sent[span - delay]._replace(**changed))
    return a


def test_it_leads_to_the_mean_and_deviation_of_the_pooled_rows_of_those_present():
    rule = compared(lambda _: [[1, 5], [1, 2]], lambda _: [[7, 5], [3, 4]])
    rows = np.array([[0, 3], [2, 7]] * 3 + [[4, 1], [10, 9]])
    shift, scale = rule.correction(SHARES)[:2]
    assert shift + scale == pytest.approx((rows[1] - rows.mean(0)) / rows.std(0), abs=0.003)
    assert shift - scale == pytest.approx((rows[0] - rows.mean(0)) / rows.std(0), abs=0.003)
    assert rule.correction({"a": 0.75})[:2] == pytest.approx(NONE)


def test_late_statistics_are_compared_with_those_of_their_time():
    def rising(span):
        return [[span / 10] * 2, [1, 1]]

    assert compared(rising, rising, delay=8).correction(SHARES)[:2] == pytest.approx(NONE)


def test_a_layer_whose_statistics_jump_by_themselves_is_left_alone():
    rule = compared(lambda span: [[3 * (span % 2), 0], [1, 1]], lambda _: [[4, 4], [1, 1]])
    assert rule.correction(SHARES)[:2] == pytest.approx(np.array([[0, -0.5], [1, 0.5]]), abs=0.001)


def test_a_layer_without_batches_does_not_disturb_the_others():
    rule = compared(lambda _: [[np.nan, 0], [np.nan, 1]], lambda _: [[4, 4], [1, 1]])
    assert rule.correction(SHARES)[:2] == pytest.approx(np.array([[0, -0.5], [1, 0.5]]), abs=0.001)


def test_any_bytes_of_a_peer_leave_it_bounded():
    rule, rng = compared(lambda _: NONE, lambda _: NONE), np.random.default_rng(0)
    for size in rng.choice([0, 7, 8, 8, 8, 12], 200):
        rule.compare("b", BatchStatistics(39, 40, rng.bytes(size), means=rng.bytes(4)))
        assert np.isfinite(rule.correction(SHARES)).all()
        correction = rule.correction(SHARES)[:2]
        assert np.abs(correction).max() < 1.2
        assert correction[1].min() > 0


def test_a_column_that_one_member_lacks_is_corrected_although_its_layer_drifts():
    rule = compared(lambda at: [[at % 2, 0], [1, 0.01]], lambda _: [[0.5, 0], [1, 2]], channels=[2])
    _, scale, slope, intercept = rule.correction(SHARES)
    assert scale == pytest.approx([1, 0.01], rel=0.01)
    # a rare value in it must not blow up the running variance
    assert intercept[1] + slope[1] * np.array([0, 0.01]) == pytest.approx([1, 1], abs=0.11)


def test_a_span_in_which_a_peer_diverged_is_ignored():
    rule = compared(lambda _: NONE, lambda span: NONE + 1e6 * (span == 39))
    assert rule.correction(SHARES)[:2] == pytest.approx(NONE)


def test_a_constant_channel_whose_exact_mean_is_missing_is_no_difference():
    constant = [[101.3, 2019], [0.003, 0.003]]
    rule = compared(lambda _: constant, lambda _: constant, means=b"")
    assert rule.correction(SHARES)[:2] == pytest.approx(NONE, abs=0.001)


def test_a_single_comparison_counts_only_if_it_is_far_beyond_the_drift():
    own, theirs = lambda at: [[at % 2 / 4] * 2, [1, 1]], lambda _: [[2, 80], [1, 1]]
    assert compared(own, theirs).correction(SHARES)[0, 0] < -0.3
    rule = compared(own, lambda _: NONE)
    rule.compare("c", NormCorrection([1, 1]).record_own(39, 40, np.float32(theirs(39))))
    assert rule.correction({"a": 0.5, "c": 0.5})[0] == pytest.approx([0, -1], abs=0.01)
