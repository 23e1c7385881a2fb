"""Measured costs decide the length of a cycle and its exchanges, unless the user has."""

import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.cycle.cues import Cues
from p2pfl.gossip.rules.pace import BALANCED_STEPS, SHARE, Pace

STEP_S = 0.01


def paced(costs_s, *, is_loop=False, are_alike=False, by_epochs=False, **train):
    """The pace and cues after cycles of these costs, which node and learner share."""
    cues = Cues(4, lambda: 0.0)
    pace = Pace(NodeConfig(train=train), cues, is_loop=is_loop, by_epochs=by_epochs)
    pace.are_alike = are_alike
    for cost_s in costs_s:
        pace.work.seconds += cost_s / 2
        cues.work.seconds += cost_s / 2
        pace.end_cycle(10, 10 * STEP_S + (0 if is_loop else cost_s / 2))  # a task's hand-over
    return pace, cues


def plan(costs_s, **train):
    pace, cues = paced(costs_s, is_loop=True, **train)
    pace.begin_cycle(0)
    return cues.plan


def steps(costs_s, **train):
    return paced(costs_s, **train)[0].begin_cycle(0)


def trainings_s(cost_s, **options):
    """Of a loop and of a task."""
    costs_s = [cost_s] * 5
    return plan(costs_s, **options).training_s, STEP_S * steps(costs_s, steps_max=10**6, **options)


@pytest.mark.parametrize("cost_in_steps", [4, 25, 400])
def test_the_steps_of_tasks_and_loops_grow_as_the_root_of_the_cost(cost_in_steps):
    for training_s in trainings_s(cost_in_steps * STEP_S):
        assert training_s / STEP_S == pytest.approx(BALANCED_STEPS * cost_in_steps**0.5)


@pytest.mark.parametrize("cost_s", [0.2, 3.0])
def test_with_like_data_they_train_until_the_cost_is_its_share_of_the_cycle(cost_s):
    for training_s in trainings_s(cost_s, are_alike=True):
        assert cost_s / (cost_s + training_s) == pytest.approx(SHARE, rel=0.02)


def test_slow_steps_share_a_costly_exchange_except_by_epochs_or_for_a_small_model():
    def steps_of(**options):
        pace = Pace(NodeConfig(), **options)
        for _ in range(5):
            pace.work.seconds += 0.25
            pace.end_cycle(1, 1.0)
        return pace.begin_cycle(0)

    assert (steps_of(), steps_of(by_epochs=True), steps_of(is_small=True)) == (3, 1, 1)


def test_keys_that_are_set_take_precedence():
    costly = [3.0] * 5
    assert steps(costly, cycle_target_s=0.1) == 10
    assert plan(costly, cycle_target_s=0.3).training_s == 0.3
    assert plan(costly, cycle_min_s=99).least_s == 99
    assert steps(costly, steps_max=7) == steps(costly, steps_max=7, is_loop=True) == 7


def test_a_task_takes_more_than_twenty_steps_only_where_like_data_allow_a_costly_cycle():
    assert steps([0.0] * 5, are_alike=True, cycle_target_s=9) == 20
    assert steps([0.02] * 5, are_alike=True) == 10
    assert steps([3.0] * 5, are_alike=True) == steps([3.0] * 5, by_epochs=True) == 1200
    assert steps([3.0] * 5) == 20 < steps([3.0] * 5, is_loop=True)


@pytest.mark.parametrize("before", [0, 1, 9])
@pytest.mark.parametrize("after", [0, 1, 2])
def test_one_stall_decides_nothing(before, after):
    assert plan([0.001] * before + [600] + [0.001] * after).training_s == 0.04


@pytest.mark.parametrize(("of_budget", "affords"), [(0.1, True), (0.9, False)])
def test_a_further_exchange_must_fit_into_the_usual_cycle(of_budget, affords):
    cost_s = of_budget * SHARE * 0.1
    pace, _ = paced([cost_s] * 5)
    pace.work.seconds += cost_s
    assert pace.affords_another() == affords


def test_a_stall_in_a_tasks_steps_does_not_lengthen_its_next_cycle():
    pace, _ = paced([0.02] * 5, are_alike=True)
    pace.end_cycle(10, 600.0, queued_s=600.0 - 10 * STEP_S)
    assert pace.begin_cycle(0) == 10


def test_a_node_that_is_always_called_still_takes_turns_of_its_own():
    pace, _ = paced([0.0] * 5)
    pace.begin_cycle(0)
    assert [pace.take_turn(0.06 * n, was_called=True) for n in range(4)] == [True, False] * 2
    assert pace.take_turn(0.19, was_called=False)


@pytest.mark.parametrize("answer_s", [0.005, 0.05, 0.5])
def test_a_node_that_many_call_spends_at_most_twice_the_share(answer_s):
    """A peer asks after every step, and ends the cycle if it may."""
    pace, _ = paced([0.0], is_loop=True, are_alike=True)
    now, marks = 0.0, []
    for _ in range(30):
        pace.begin_cycle(now, was_called=True)
        taken = 0
        while not pace.is_callable(now):
            now, taken = now + STEP_S, taken + 1
            if not pace.busy_s(now):
                pace.on_answer(1.0)
                pace.work.seconds += answer_s
                now += answer_s
        pace.end_cycle(taken, taken * STEP_S)
        marks.append((now, pace.work.seconds))
        assert taken < 100 * answer_s / SHARE / STEP_S, "cycles grow without end"
    since, spent_s = marks[9]
    assert 0 < (pace.work.seconds - spent_s) / (now - since) <= 2 * SHARE * 1.05


def test_a_loops_pauses_are_no_steps_even_at_its_start_or_in_every_other_cycle():
    pace, _ = paced([], is_loop=True)
    for _ in range(4):
        pace.end_cycle(1, 30.0)
        assert pace.least_cycle_s <= 0.5
        pace.end_cycle(4, 2.0)
    assert pace.least_cycle_s == 0.5
    for _ in range(3):
        pace.end_cycle(1, 30.0)
    assert pace.least_cycle_s == 30, "steps that stay slow count"


def test_a_loop_without_cues_is_paced_by_steps_and_pauses():
    pace = Pace(NodeConfig(), is_loop=True)
    assert (pace.begin_cycle(0), pace.pause_s(0)) == (1, 0.1)


def test_waiting_for_a_processor_takes_no_steps_from_a_cycle():
    def steps_beside(queued_s):
        pace = Pace(NodeConfig())
        for now in range(20):
            steps = pace.begin_cycle(now)
            pace.end_cycle(steps, 0.01 * steps + queued_s, queued_s)
        return steps, pace.steps

    assert steps_beside(0.5) == steps_beside(0.0) == (10, 10)


def test_a_short_cycle_is_padded_to_the_minimum_duration():
    assert paced([], cycle_min_s=0.1)[0].pause_s(0.03) == pytest.approx(0.07)
    assert paced([], cycle_min_s=0.1)[0].pause_s(0.3) == 0
    assert paced([], cycle_min_s=0)[0].pause_s(0.0) == 0


@pytest.mark.parametrize(("fault_model", "refuses"), [("crash", True), ("byzantine", False)])
def test_robust_mode_leaves_no_exchanges_to_attackers_by_being_busy(fault_model, refuses):
    pace = Pace(NodeConfig(fault_model=fault_model))
    pace.begin_cycle(0.0)
    for _ in range(3):
        pace.on_answer(1.0)
        pace.work.seconds += 0.1
    assert (pace.busy_s(0.05) > 0) == refuses
