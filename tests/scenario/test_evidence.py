"""A program that does not work fails its rehearsal or is warned of, whatever its scores."""

import logging
import math
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial
from textwrap import dedent

import numpy as np
import pytest
from rich.console import Console

import p2pfl
from p2pfl.scenario.checks import figures, passed
from p2pfl.scenario.evidence import doubts, failures
from p2pfl.scenario.output.progress import print_result
from p2pfl.scenario.trace import Mark, Member
from p2pfl.testing import Swarm
from tests.scenario.test_programs import EXACT, ONLY_STEPS, ended, pull
from tests.scenario.traces import made, made_scenario


def scripted(rank, world_size, *, reports=(), size=lambda rank: 2, steps=10):
    """After its steps, a node makes the reports that are listed for its rank."""
    x = np.zeros(size(rank), np.float32)
    with p2pfl.join("own", x, quiet=True) as swarm:
        for _ in range(steps):
            x = swarm.mix(x + 0.1)
        for report in reports[rank] if reports else [{"accuracy": 1}]:
            swarm.report(**report)


def member(*partners, **changes):
    return Member(layout="a", parameters=1, steps=9, partners=frozenset(partners), **changes)


@pytest.mark.slow
def test_nodes_with_different_models_fail_and_warn_once(caplog, capsys):
    nodes = ended(partial(scripted, size=lambda rank: 2 + rank), nodes=3)
    with pytest.raises(AssertionError, match=r"n1 and n2 cannot mix.*\(2 and 3 values\)"):
        _ = nodes.accuracy
    assert not passed(nodes.trace)
    assert sum("does not mix with us" in line for line in caplog.messages) == 1
    assert "and 2 more: " in nodes.trace.warnings[0]
    print_result(nodes.trace, Console(width=200), [], "")
    assert "FAILED  nothing was expected, but n1 and n2 cannot mix" in capsys.readouterr().out


@pytest.mark.slow
def test_members_that_cannot_mix_are_not_left_to_wait_for_each_other():
    def waits(rank, world_size):
        with p2pfl.join("own", np.zeros(2 + rank), quiet=True) as swarm:
            swarm.epochs(1, range(5), wait_for=2)

    trace = ended(waits).trace
    assert trace.seconds < 20
    assert "cannot mix" in failures(trace)[0]


def test_a_program_that_never_steps_fails():
    with pytest.raises(AssertionError, match="no node has taken a step"):
        _ = ended(partial(scripted, steps=0)).accuracy


@pytest.mark.extended
def test_nodes_that_miss_each_other_fail_unless_the_scenario_parts_them():
    def late(rank, world_size):
        time.sleep(5 * rank)  # noqa: TID251
        scripted(rank, world_size)

    with pytest.raises(AssertionError, match="n1, n2 did not mix with any other node"):
        _ = ended(late).accuracy
    cut = ended(scripted, faults={"events": [{"at": 0, "partition": "n1"}]})
    assert cut.accuracy == 1
    assert "n1, n2 did not mix" in doubts(cut.trace)[0]
    assert failures(
        ended(late, faults={"events": [{"at": 0, "until": 0.1, "partition": "n1"}]}).trace
    )


def test_an_endless_program_without_a_step_keeps_no_bound_and_has_no_score():
    def idle(rank, world_size):
        with p2pfl.join("own", np.zeros(2), quiet=True) as swarm:
            swarm.report(accuracy=1)
            time.sleep(100)  # noqa: TID251

    for figure, expect in ("accuracy", {}), ("peers", {"mean_accuracy": ">= 0.9"}):
        nodes = Swarm(idle, nodes=2, expect=expect)
        nodes.run(2)
        with pytest.raises(AssertionError, match="no node has taken a step"):
            getattr(nodes, figure)


def test_a_fault_excuses_only_nodes_that_it_kept_apart_for_most_of_their_run():
    members = {"n1": member(), "n2": member("n3"), "n3": member()}
    trace = made(3, churn=0, marks=(), scenario=made_scenario(3, churn={}), members=members)
    third = trace.seconds / 3

    def cut(node, since, until):
        sides = frozenset({node}), frozenset({0, 1, 2} - {node})
        return Mark(since, until, "", (), "partition", sides=sides)

    def fails(*marks):
        return bool(failures(replace(trace, marks=marks, planned_links=())))

    kill = Mark(0, None, "", (0,), "kill")
    assert fails(cut(0, 0, third), cut(0, 0, third))
    assert fails(cut(2, 0, None))
    assert fails(kill, Mark(third, None, "", (0,), "start"))
    assert not fails(kill, Mark(2 * third, None, "", (0,), "start"))
    assert not fails(cut(0, 0, third), Mark(2 * third, None, "", (0,), "pause"))


def test_two_groups_that_never_meet_are_no_swarm():
    pairs = {"n1": member("n2"), "n2": member(), "n3": member("n4"), "n4": member("n3")}
    trace = made(4, churn=0, marks=(), scenario=made_scenario(4, churn={}), members=pairs)
    assert failures(trace) == ["n1, n2 did not mix with n3, n4, directly or by others"]
    assert failures(replace(trace, marks=(Mark(1, 2, "n1 frozen", (0,), "pause"),)))
    assert not failures(replace(trace, members=pairs | {"n2": member("n3")}))


@pytest.mark.slow
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_a_score_that_is_not_finite_keeps_no_bound(value):
    reports = [[{"r2": 0.9, "loss": 0.1}], [{"r2": value, "loss": np.float64(value)}]]
    nodes = ended(partial(scripted, reports=reports))
    assert nodes.loss == math.inf
    assert math.isnan(nodes.metrics["r2"])
    assert figures(nodes.trace)["metrics.r2"] is None
    assert "the r2 that n2 reported last is NaN or infinite" in doubts(nodes.trace)


@pytest.mark.slow
def test_each_figure_holds_until_it_is_reported_again_and_a_gap_is_named():
    reports = [[{"accuracy": 0.2}, {"seconds": 3}], [{"accuracy": 0.8}], [{"seconds": 1}], []]
    nodes = ended(partial(scripted, reports=reports), nodes=4)
    assert (nodes.accuracy, nodes.metrics) == (0.5, {"seconds": 2})
    assert doubts(nodes.trace) == [
        "the final scores leave out n4, without a call of swarm.report",
        "the mean accuracy leaves out n3, which did not report any",
    ]


def test_a_score_from_before_the_training_is_named_and_shows_no_recovery():
    def early(rank, world_size):
        with p2pfl.join("own", np.zeros(2), quiet=True) as swarm:
            swarm.report(accuracy=1)
            for _ in range(20):
                swarm.mix(np.ones(2))

    trace = ended(early, faults={"events": [{"at": 0.3, "until": 0.5, "pause": "n2"}]}).trace
    assert doubts(trace) == ["n1, n2 took most steps after the last report of the accuracy"]
    assert figures(trace)["recovery_s"] is None


def test_one_node_has_no_spread_and_one_without_privacy_has_no_epsilon():
    accuracy = np.tile([0.9, np.nan], (100, 1))
    members = {"n1": member("n2", is_private=True), "n2": member()}
    found = figures(made(2, marks=(), accuracy=accuracy, members=members, epsilon=1.0))
    assert (found["std_accuracy"], found["epsilon"]) == (None, math.inf)


def test_a_fault_that_hits_nobody_is_named_and_has_no_recovery():
    trace = ended(
        compute=EXACT | {"distribution": "factors", "factors": [2, 1]},
        churn={"events": [{"at": 1.5, "kill": "n2"}, {"at": 1.6, "start": "n1"}]},
        faults={"events": [{"at": 1.7, "until": 1.8, "partition": "n2"}]},
    ).trace
    assert doubts(trace) == [
        "the kill at 1.5 s hit nobody (n2: ended)",
        "the start at 1.6 s hit nobody (n1: still running)",
        "the partition at 1.7 s hit nobody (n2: ended)",
    ]
    assert figures(trace)["recovery_s"] is None


@pytest.mark.slow
def test_a_stop_ends_a_sleep_and_a_start_waits_for_the_stop():
    def slow(rank, world_size):
        try:
            time.sleep(100 * rank * (time.monotonic() < 1))  # noqa: TID251
        finally:
            time.sleep(rank)  # noqa: TID251
        pull(rank, world_size, steps=20 if rank else 100)

    events = [{"at": 1, "stop": "n2"}, {"at": 1.5, "start": "n2"}]
    nodes = ended(slow, compute=ONLY_STEPS, churn={"events": events})
    assert nodes.ended_s["n2"] == pytest.approx(4, abs=0.2)


def test_a_swarm_that_is_never_read_says_so(caplog):
    with caplog.at_level(logging.WARNING):
        Swarm(pull).run(1)
    assert "nothing was simulated" in caplog.text


@pytest.mark.extended
def test_pytest_runs_what_is_not_read_and_shows_the_warnings_of_a_test_that_passes(tmp_path):
    source = dedent("""
        import time, numpy as np, p2pfl, pytest
        pytest_plugins = ["p2pfl.testing"]

        def test_broken(swarm):
            swarm(lambda rank, size: 1 / 0).run(1)

        def test_late(swarm):
            nodes = swarm(lambda *_: p2pfl.join("own", np.ones(1)).mix(np.ones(1)), nodes=1)
            nodes.run(5)
            nodes.kill("n1")

        def train(rank, size, grows=0, late=0, steps=0):
            time.sleep(late * rank)
            x = np.ones(1 + grows * rank)
            with p2pfl.join("own", x) as own:
                for _ in range(steps):
                    own.mix(x)
                time.sleep(1)

        @pytest.mark.parametrize("how", [{"grows": 1}, {"late": 9, "steps": 3}, {}])
        def test_results(swarm, how):
            nodes = swarm(train, nodes=2, arguments=how)
            nodes.run()
            assert len(nodes.results) == 2

        def test_expected(swarm):
            nodes = swarm(train, nodes=2, arguments={"grows": 1})
            nodes.run()
            with pytest.raises(AssertionError):
                nodes.consensus_distance
    """)
    (tmp_path / "test_own.py").write_text(source)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True)
    printed = done.stdout.decode()
    assert "3 failed, 3 passed in" in printed
    assert "::test_results[how0]" in printed.partition("short test summary")[2]
    assert "::test_results[how1]" in printed.partition("short test summary")[2]
    assert "at 5 s" in printed.partition("warnings of simulated swarms")[2]
