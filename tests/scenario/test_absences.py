"""A result states the churn that it had."""

import math

import pytest

from p2pfl import Scenario


def run(seconds=4, samples=2, nodes=4, seed=0, **churn):
    return Scenario(
        nodes=nodes,
        task="averaging",
        churn=churn,
        compute={"step_s": 1},
        duration={"seconds": seconds},
        measure={"samples": samples},
    ).run(seed=seed)


def churn_notes(result):
    return [note for note in result.trace.notes if note.startswith("churn:")]


def test_the_share_away_counts_absences_between_two_samples():
    events = [{"at": 0.5, "kill": "n1"}, {"at": 1.5, "start": "n1"}, {"at": 3, "start": "n4"}]
    result = run(absent="n4", events=events)
    assert result.figures["offline_share"] == pytest.approx((1 + 3) / 16)
    assert "offline_share 0.25" in repr(result)
    assert math.isnan(run().figures["offline_share"])


def test_a_short_run_says_that_it_had_less_churn_unless_it_starts_steady():
    keys = {"nodes": 40, "mode": "on-off", "offline": 0.8, "state": "kept"}
    mild, steady = run(**keys), run(**keys, steady_start=True)
    (note,) = churn_notes(mild)
    assert f"away {mild.figures['offline_share']:.0%} of the time" in note
    assert "churn.steady_start = true" in note
    assert steady.figures["offline_share"] == pytest.approx(0.8, abs=0.1)
    assert churn_notes(steady) == []


def test_a_day_that_ends_before_its_night_says_so():
    (note,) = churn_notes(run(mode="diurnal", offline=0.6))
    assert "away 0% of the time" in note


def test_churn_is_judged_only_while_it_lasts():
    keys = {"mode": "on-off", "offline": 0.5, "session_s": 0.05, "state": "kept"}
    result = run(**keys, begins_s=1, ends_s=2)
    assert result.figures["offline_share"] == pytest.approx(0.125, abs=0.03)
    assert churn_notes(result) == []


def test_a_steady_start_may_begin_without_nodes_and_never_starts_an_absent_one():
    keys = {"mode": "on-off", "offline": 0.95, "session_s": 0.05, "steady_start": True}
    trace = run(**keys, seed=1, absent="n4").trace
    assert trace.uptimes[:, 0].min() > 0
    assert set(trace.uptimes[:, 2]) == {0, 1, 2}
