"""The table of transitions, under every combination of conditions."""

from itertools import product

import pytest

from p2pfl.results.seals.rules.phases import SIGNS, TRAINS, Condition, Phase, advance

COMBINATIONS = [
    dict(zip(Condition, values, strict=True))
    for values in product((False, True), repeat=len(Condition))
]


@pytest.mark.parametrize("phase", Phase)
def test_a_node_comes_to_rest_and_does_nothing_exactly_if_its_run_has_an_end(phase):
    for holds in COMBINATIONS:
        assert (advance(phase, holds) not in TRAINS | SIGNS) == holds[Condition.HAS_END]


def test_while_a_run_goes_on_the_order_of_statements_does_not_decide_its_phase():
    for holds in COMBINATIONS:
        assert len({advance(phase, holds) for phase in SIGNS}) == 1


def test_only_a_start_leads_to_handing_out():
    ways = product(Phase, COMBINATIONS)
    origins = {phase for phase, holds in ways if advance(phase, holds) is Phase.HANDING_OUT}
    assert origins == {Phase.STARTING, Phase.HANDING_OUT}


def test_a_swarm_that_was_too_large_never_signs_again():
    assert SIGNS.isdisjoint(advance(Phase.TOO_MANY, holds) for holds in COMBINATIONS)
