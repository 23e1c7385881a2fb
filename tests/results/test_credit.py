"""Who has trained a node's weights, as the node changes its run."""

from types import SimpleNamespace

import pytest

from p2pfl.core.results.provenance import Provenance
from p2pfl.results.credit import Credit

TRAINERS = {"aaaaaaaa": "a", "bbbbbbbb": "b"}


def in_second_run():
    state = SimpleNamespace(age=100, own_steps=50, lineage=0)
    saved = Provenance(0.0, 100, run=2, trained_by=TRAINERS)
    return Credit(me="aaaaaaaa", name="a", state=state, peers=None, saved=saved), state


def test_a_moment_in_the_last_run_undoes_none_of_the_steps_in_this_one():
    credit, _ = in_second_run()
    credit.enter_run(1)
    assert not credit.keys()
    credit.enter_run(2)
    assert credit.keys() == TRAINERS.keys()


@pytest.mark.parametrize(("run", "lineage"), [(3, 0), (2, 1)], ids=["a new run", "other weights"])
def test_those_steps_count_only_for_their_run_and_their_weights(run, lineage):
    credit, state = in_second_run()
    credit.enter_run(1)
    state.lineage = lineage
    credit.enter_run(run)
    assert not credit.keys()
