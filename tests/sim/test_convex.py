"""The promise of docs/optimizer.md: no schedule makes the rule worse than plain averaging."""

import pytest

from tests.sim.convex import Case, run

FARTHEST_TOLERANCE, FINAL_TOLERANCE = 0.5, 0.15
IN_CI = {0, 11, 14, 21, 28, 31}
"""Each schedule once, and each optimizer in step and out of step."""
SEEDS = [
    pytest.param(seed, marks=[] if seed in IN_CI else pytest.mark.extended) for seed in range(144)
]


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("corrects", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_the_rule_stays_and_ends_about_as_near_the_optimum_as_plain_averaging(seed, corrects):
    case = Case.drawn(seed)
    rule, plain = run(case, drift_correction=corrects), run(case, momentum=0)
    assert rule.farthest <= plain.farthest + FARTHEST_TOLERANCE, case
    assert rule.final <= plain.final + FINAL_TOLERANCE, case


@pytest.mark.extended
def test_momentum_does_not_resonate_with_an_optimizers_own_in_cycles_of_one_step():
    case = Case(1, 8, "heavy ball", "constant", is_in_step=True, resumes=False)
    assert run(case, steps_max=1, cycle_min_s=0).farthest < 1
