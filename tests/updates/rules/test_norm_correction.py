"""The shift and the scale that lead from one member's batches to the pooled data."""

import numpy as np
import pytest

from p2pfl.updates.rules.local.norm_correction import NormCorrection
from p2pfl.updates.rules.model.update import BatchStatistics

SHARES = {"a": 0.75, "b": 0.25}
NONE = np.array([[0, 0], [1, 1]])


def compared(own, theirs, delay=0):
    """Each argument gives the statistics of two layers with one channel, by the span's number."""
    a, b, sent = NormCorrection([1, 1]), NormCorrection([1, 1]), []
    for span in range(40):
        a.record_own(span, span + 1, np.float32(own(span)))
        sent.append(b.record_own(span, span + 1, np.float32(theirs(span))))
        if span >= delay:
            a.compare("b", sent[span - delay])
    return a


def test_it_leads_to_the_mean_and_deviation_of_the_pooled_rows_of_those_present():
    rule = compared(lambda _: [[1, 5], [1, 2]], lambda _: [[7, 5], [3, 4]])
    rows = np.array([[0, 3], [2, 7]] * 3 + [[4, 1], [10, 9]])
    shift, scale = rule.correction(SHARES)
    assert shift + scale == pytest.approx((rows[1] - rows.mean(0)) / rows.std(0), abs=0.003)
    assert shift - scale == pytest.approx((rows[0] - rows.mean(0)) / rows.std(0), abs=0.003)
    assert rule.correction({"a": 0.75}) == pytest.approx(NONE)


def test_late_statistics_are_compared_with_those_of_their_time():
    def rising(span):
        return [[span / 10] * 2, [1, 1]]

    assert compared(rising, rising, delay=8).correction(SHARES) == pytest.approx(NONE)


def test_a_layer_whose_statistics_jump_by_themselves_is_left_alone():
    rule = compared(lambda span: [[3 * (span % 2), 0], [1, 1]], lambda _: [[4, 4], [1, 1]])
    assert rule.correction(SHARES) == pytest.approx(np.array([[0, -0.5], [1, 0.5]]), abs=0.001)


def test_a_layer_without_batches_does_not_disturb_the_others():
    rule = compared(lambda _: [[np.nan, 0], [np.nan, 1]], lambda _: [[4, 4], [1, 1]])
    assert rule.correction(SHARES) == pytest.approx(np.array([[0, -0.5], [1, 0.5]]), abs=0.001)


def test_any_bytes_of_a_peer_leave_it_bounded():
    rule, rng = compared(lambda _: NONE, lambda _: NONE), np.random.default_rng(0)
    for size in rng.choice([0, 7, 8, 8, 8, 12], 200):
        rule.compare("b", BatchStatistics(39, 40, rng.bytes(size)))
        correction = rule.correction(SHARES)
        assert np.abs(correction).max() < 1.2
        assert correction[1].min() > 0
