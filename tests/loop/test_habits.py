"""Members with the same data and habits end about as well as a plain loop, or are told why not."""

from functools import partial

import numpy as np
import pytest

from p2pfl.errors import TaskError
from tests.loop.habits import HABITS, Run, splits_a_weight
from tests.loop.programs import STEP_S, Loops

STEPS = 120
SEEDS = range(8)


def drawn(seed):
    """Three habits, each with the steps before it."""
    rng = np.random.default_rng(seed)
    return dict(zip(rng.choice(HABITS, 3, replace=False), rng.integers(3, 20, 3), strict=True))


def program(habits, seed, options=None):
    run = Run(seed=seed)
    if options is not None:
        run.join(2, **options)
    try:
        for habit, steps in habits.items():
            run.train(steps)
            habit(run)
        run.train(STEPS - sum(habits.values()))
        if run.swarm:  # a loop whose peers have left may not hand over before this
            run.swarm.close()
    except TaskError as refusal:
        return str(refusal)
    return run


def test_every_habit_is_drawn():
    assert {habit for seed in SEEDS for habit in drawn(seed)} == set(HABITS)


@pytest.mark.ci_cases("3-rounds")
@pytest.mark.slow
@pytest.mark.each_choice
@pytest.mark.parametrize("options", [{}, {"members": 3, "steps": STEPS}], ids=["gossip", "rounds"])
@pytest.mark.parametrize("seed", SEEDS)
def test_members_end_about_as_well_as_a_plain_loop_with_their_habits(caplog, seed, options):
    habits, loops = drawn(seed), Loops(seed)
    loops.host("c", 1.2 * STEP_S)
    ends = loops.together(**{n: partial(program, habits, i, options) for i, n in enumerate("abc")})
    if splits_a_weight in habits:
        assert all("'0.parametrizations.weight' is new" in end for end in ends)
        assert "waiting for" not in caplog.text
        return
    plain = program(habits, 0)
    assert plain.accuracy() > 0.8, habits
    for end in ends:
        assert end.size() < 1.5 * plain.size(), habits
        assert end.accuracy() > plain.accuracy() - 0.1, habits
        assert not end.swarm.status()["warnings"], habits
