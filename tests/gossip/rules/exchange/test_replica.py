"""What an update, a merge and a replacement do to a node's own model and to its counts."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.wire.messages import AGE_MAX
from tests.core.world import gossip_state, make_request, respond, run_all

ONES = np.ones(64, np.float32)


def test_an_update_counts_its_steps_and_sets_the_scale_of_distances():
    state = gossip_state(0 * ONES)
    run_all(state.apply(ONES, 4, 0.1, state.lineage))
    assert (state.age, state.own_steps, state.cycle_steps) == (1004, 4, 4)
    assert state.distances.norm == state.distances.update_norm == 8


def test_a_caller_that_changes_the_weights_itself_sets_the_counts():
    state = gossip_state(ONES)
    for steps in (3, 4):
        state.count_steps(steps, 0.5)
    state.weights.age = 7
    assert (state.age, state.own_steps, state.cycle_steps, state.cycle_s) == (7, 7, 4, 0.5)


def test_the_age_never_exceeds_what_the_wire_can_carry():
    state = gossip_state(ONES)
    state.take_over(ONES.copy(), AGE_MAX + 1)
    assert state.age == AGE_MAX
    run_all(state.apply(ONES, 4, 0.1, state.lineage))
    assert state.age == AGE_MAX


def test_a_merge_counts_as_a_mix_unless_its_weights_were_replaced():
    state = gossip_state(ONES)
    for lineage in (state.lineage, state.lineage - 1):
        run_all(state.merge(ONES, lineage))
    assert (state.x[0], state.mixes) == (2, 1)


def test_a_newcomer_takes_its_scale_from_the_new_model_and_wants_no_other():
    state = gossip_state(0 * ONES, age=0)
    state.catching_up.on_older_model("j", 1000)
    state.take_over(ONES.copy(), 1000)
    assert (state.distances.norm, state.catching_up.take_older()) == (8, None)


def test_a_model_that_breaks_off_replaces_nothing():
    state = gossip_state(ONES, age=0)
    *_, mixing = state.on_request("j", 1, make_request(2 * ONES), newest_steps=0, now=0.0)
    mixing.abort()
    assert (state.age, state.lineage, state.x[0]) == (0, 0, 1)


def test_a_node_that_has_mixed_is_no_longer_behind():
    state = gossip_state(ONES)
    state.catching_up.fall_behind()
    respond(state, make_request(ONES))
    assert state.can_initiate()


@pytest.mark.parametrize(("clip", "flows"), [(7.0, False), (9.0, True)])
def test_a_model_takes_no_flow_that_the_initiator_would_not_subtract(clip, flows):
    state = gossip_state(ONES)
    respond(state, replace(make_request(2 * ONES), clip=clip))
    assert (state.x[0] > 1) == flows


def test_of_several_older_models_the_oldest_is_fetched():
    catching_up = gossip_state(np.zeros(4)).catching_up
    for peer, age in ("a", 500), ("b", 900), ("c", 600):
        catching_up.on_stale(peer, age)
    assert catching_up.take_older() == ("b", 900)
