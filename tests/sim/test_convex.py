"""The promise of docs/optimizer.md: no schedule makes the rule worse than plain averaging."""

import pytest

from tests.sim.convex import Case, run

FARTHEST_TOLERANCE, FINAL_TOLERANCE = 0.5, 0.15
SEEDS = [*range(36), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(36, 144))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_the_rule_stays_and_ends_about_as_near_the_optimum_as_plain_averaging(seed):
    case = Case.drawn(seed)
    rule, plain = run(case), run(case, momentum=0)
    assert rule.farthest <= plain.farthest + FARTHEST_TOLERANCE, case
    assert rule.final <= plain.final + FINAL_TOLERANCE, case
