"""Which model the members' comparisons have a node serve."""

import math

import numpy as np
import pytest

from p2pfl.core.results.blocks import slices
from p2pfl.core.wire import pack_values, unpack_values
from p2pfl.ports import Evaluation
from p2pfl.results.choice import Comparison, Lead, Verdict, fits_clearly_worse, judge

AHEAD, BEHIND, OUTDATED, UNCLEAR = Verdict.AHEAD, Verdict.BEHIND, Verdict.OUTDATED, Verdict.UNCLEAR


def member(gain, accuracy=None, rows=100, blocks=20, **flags):
    """Its gains are in its own standard errors."""
    error = None if accuracy is None else 1.0
    return Comparison("id", lead=Lead(rows, blocks, float(gain), 1.0, accuracy, error), **flags)


SILENT = Comparison("id")
CASES = {
    "a clear lead": ([member(2.1)], False, AHEAD),
    "a lead within chance": ([member(1.9)], False, UNCLEAR),
    "small leads add up": ([member(1.5), member(1.5)], False, AHEAD),
    "a lead at one member that another loses": ([member(9), member(-10)], False, BEHIND),
    "few rows count little": ([member(9, rows=5), member(-1)], False, BEHIND),
    "the accuracy must lead too": ([member(9, 0.9)], False, UNCLEAR),
    "by one standard error": ([member(9, 1.1)], False, AHEAD),
    "the accuracy never overrules the loss": ([member(-1, 9.0)], False, BEHIND),
    "a choice holds while both lead": ([member(0.1, 0.1)], True, AHEAD),
    "and ends with the lead in the loss": ([member(0, 9.0)], True, BEHIND),
    "or with that in the accuracy": ([member(9, 0.0)], True, BEHIND),
    "a newcomer takes over the choice": ([member(0.5, is_served=True), member(0)], False, AHEAD),
    "too few blocks": ([member(9, blocks=9)], False, UNCLEAR),
    "enough blocks in all": ([member(9, blocks=5), member(9, blocks=5)], False, AHEAD),
    "nobody begins while a member has yet to score": ([member(9), None], False, UNCLEAR),
    "not even beside one that serves": ([member(9, is_served=True), None], False, UNCLEAR),
    "such a member does not end the choice": ([member(1), None], True, AHEAD),
    "but a lost lead does": ([member(-1), None], True, UNCLEAR),
    "a member without test rows has no say": ([member(3), SILENT], False, AHEAD),
    "no test rows show nothing": ([SILENT], False, UNCLEAR),
    "and change nothing": ([SILENT], True, AHEAD),
    "unless data have changed": ([Comparison("id", False, True)], True, UNCLEAR),
    "outdated test rows": ([member(9), member(9, is_outdated=True)], True, OUTDATED),
    "data that no test rows stand for": (
        [member(9), Comparison("id", False, True)],
        True,
        OUTDATED,
    ),
    "a figure that is no number": ([member(math.nan)], True, BEHIND),
}


@pytest.mark.parametrize(("members", "was_served", "verdict"), CASES.values(), ids=CASES)
def test_the_verdict(members, was_served, verdict):
    assert judge(members, was_served=was_served) is verdict


def evaluation(losses, **fields):
    blocks = [(len(losses[at]), losses[at].mean()) for at in slices(len(losses))]
    return Evaluation(losses.mean(), None, len(losses), blocks=blocks, **fields)


LOSSES, NOISE = np.random.default_rng(0).normal(size=(2, 400))


@pytest.mark.parametrize("constant", [0, -40, 1000])
def test_the_error_is_that_of_the_differences_whatever_the_size_of_the_loss(constant):
    lead = Lead.of(evaluation(LOSSES + constant), evaluation(LOSSES + constant + 0.1 * NOISE + 1))
    assert lead.gain == pytest.approx(1, abs=0.02)
    assert lead.error == pytest.approx(0.1 / 20, rel=0.35)


def test_without_blocks_no_lead_is_clear():
    lead = Lead.of(Evaluation(0.1, 0.9, 1000), Evaluation(9.0, 0.1, 1000))
    assert judge([Comparison("id", lead=lead)] * 9, was_served=False) is UNCLEAR


@pytest.mark.parametrize(("mode", "gain"), [("max", 0.25), ("min", -0.25)])
def test_a_monitor_decides_alone(mode, gain):
    one, other = (
        Evaluation(loss, accuracy, 100, {"recall": recall}, monitor=("recall", mode))
        for loss, accuracy, recall in [(9.0, 0.1, 0.75), (1.0, 0.9, 0.5)]
    )
    lead = Lead.of(one, other)
    assert (lead.gain, lead.accuracy_gain) == (gain, None)


@pytest.mark.parametrize(
    ("shift", "is_worse"), [(-1, False), (0, False), (1, True), (math.nan, True)]
)
def test_other_rows_are_fitted_worse_only_beyond_chance(shift, is_worse):
    assert fits_clearly_worse(evaluation(LOSSES + shift), evaluation(NOISE)) == is_worse


@pytest.mark.parametrize("stated", [member(2, 0.5, is_served=True), member(-1), SILENT])
def test_a_comparison_survives_the_status(stated):
    told = unpack_values(pack_values({"best": [*stated[:3], *stated.lead]}))
    assert Comparison.parse(told["best"]) == stated


@pytest.mark.parametrize(
    "value",
    [
        None,
        "id",
        [],
        ["id", True, False, -1, 20, 1.0, 1.0, None, None],
        ["id", True, False, 9, 20, None, 1.0, None, None],
        ["id", True, False, 9, 20, 1.0, 1.0, 1.0, None],
        ["id", True, False, 9, 20, 1.0, 1.0, "1", "1"],
    ],
)
def test_a_malformed_comparison_counts_as_none(value):
    assert Comparison.parse(value) is None
