"""The bounded history of a run's pooled scores."""

import json
import math

import numpy as np
import pytest

from p2pfl.epochs.reporting.score_history import CURVES_MAX, POINTS_MAX, ScoreHistory

STORED = '1:{"run":2,"curves":{"loss":[[0.25,3.0,""],[0.5,null,"b"]]},"has_more":false}'


def test_a_long_run_is_thinned_evenly_and_keeps_its_ends_and_extremes():
    history, values = ScoreHistory(1), np.random.default_rng(0).normal(size=1001).tolist()
    for at, value in enumerate(values):
        history.record(at / 1000, {None: value}, ())
    shares, kept, _ = zip(*history.describe()["scores"]["score"], strict=True)
    assert len(kept) == POINTS_MAX
    assert {values[0], values[-1], min(values), max(values)} <= set(kept)
    assert np.diff(shares).max() < 2 / POINTS_MAX


def test_of_many_names_the_first_are_kept_and_that_is_said():
    history, names = ScoreHistory(1), [f"class {at}" for at in range(100)]
    history.record(0.5, dict.fromkeys(names, 1.0), ())
    assert list(history.describe()["scores"]) == names[:CURVES_MAX]
    assert history.describe()["has_more_scores"]


def test_a_test_after_the_last_validation_has_a_curve_of_its_own():
    history = ScoreHistory(1)
    for share, value in [(0.5, 3.0), (1.0, 2.0), (1.0, 9.0)]:
        history.record(share, {None: value}, ())
    scores = {"score": [[0.5, 3, ""], [1, 2, ""]], "score (2)": [[1, 9, ""]]}
    assert history.describe()["scores"] == scores


@pytest.mark.parametrize("value", [math.nan, math.inf, -1.7e308])
def test_a_score_that_cannot_be_drawn_is_null(value):
    history = ScoreHistory(2)
    history.record(0.25, {"loss": 3.0}, ())
    history.record(0.5, {"loss": value}, ["b"])
    assert history.as_text() == STORED
    assert json.loads(json.dumps(history.describe())) == ScoreHistory(2, STORED).describe()


def test_a_restart_that_goes_back_replaces_the_later_scores():
    history = ScoreHistory(2, STORED)
    history.record(0.5, {"loss": 2.0}, ())
    assert history.describe()["scores"] == {"loss": [[0.25, 3, ""], [0.5, 2, ""]]}


@pytest.mark.parametrize(("run", "text"), [(3, STORED), (2, "2" + STORED[1:]), (2, STORED[:30])])
def test_another_run_or_an_unreadable_history_begins_empty(run, text):
    assert ScoreHistory(run, text).describe()["scores"] == {}
