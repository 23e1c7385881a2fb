"""A model that stood still is replaced; one that went on learning, or always lags, is averaged."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.config import GossipConfig
from p2pfl.core.exchange.absence import FEW_CYCLES, Absences
from p2pfl.core.wire.messages import CatchUp, CaughtUp, Flow
from tests.core.world import gossip_state, initiate, make_request, normal, respond, run_all, settle


def train(state, cycles):
    for _ in range(cycles):
        run_all(state.apply(np.full(8, 0.01, np.float32), 5, 0.1, state.lineage))


def exchange(initiator, responder):
    opened, request = initiate(initiator, "peer", 0.0)
    reply = respond(responder, request, peer="peer")[0]
    settle(initiator, opened, reply)
    return reply


def acquainted(**config):
    pair = [gossip_state(normal(8, seed), config=GossipConfig(**config)) for seed in (0, 1)]
    for state in pair:
        train(state, 1)
    exchange(*pair)
    exchange(*reversed(pair))
    return pair


@pytest.mark.parametrize("initiates", [True, False])
def test_a_model_that_slept_is_replaced_and_drags_nobody_back(initiates):
    sleeper, awake = acquainted()
    train(awake, 100)
    ahead = awake.x.copy()
    reply = exchange(sleeper, awake) if initiates else exchange(awake, sleeper)
    assert isinstance(reply, CatchUp if initiates else CaughtUp)
    np.testing.assert_array_equal([sleeper.x, awake.x], [ahead, ahead])
    assert sleeper.can_initiate()


@pytest.mark.parametrize("key", ["missed_cycles", "staleness_exponent", "catch_up_ratio"])
def test_plain_averaging_can_be_asked_for(key):
    sleeper, awake = acquainted(**{key: 0})
    train(awake, 100)
    assert isinstance(exchange(sleeper, awake), Flow)


def test_a_node_that_was_cut_off_keeps_what_it_has_learnt():
    apart, others = acquainted()
    train(apart, 20)
    train(others, 200)
    assert isinstance(exchange(apart, others), Flow)


@pytest.mark.parametrize(("steps_apart", "reply"), [(0, CaughtUp), (500, Flow)])
def test_a_restart_keeps_what_was_learnt_while_cut_off(steps_apart, reply):
    restarted = gossip_state(normal(8, 0), age=1500, steps_apart=steps_apart)
    others = gossip_state(normal(8, 1), age=2500)
    train(restarted, 1)
    assert isinstance(exchange(others, restarted), reply)


def test_a_node_that_always_lags_is_averaged():
    slow, fast = acquainted()
    for cycles in (40, 100, 100, 100):
        train(slow, 1)
        train(fast, cycles)
        assert isinstance(exchange(slow, fast), Flow)


def test_a_peer_that_declines_our_model_is_averaged_the_next_time():
    sleeper, awake = acquainted()
    train(awake, 100)
    _, request = initiate(sleeper, "peer", 0.0)
    again = replace(request, seq=request.seq + 1)
    replies = [respond(awake, one, peer="peer")[0] for one in (request, again)]
    assert [type(reply) for reply in replies] == [CatchUp, Flow]


def test_a_replaced_model_is_not_replaced_again_before_it_has_finished_a_cycle():
    fast, slow = acquainted()
    train(fast, 100)
    assert isinstance(exchange(fast, slow), CaughtUp)
    train(fast, 100)
    assert isinstance(exchange(fast, slow), Flow)


def test_only_what_was_learnt_since_the_last_flow_protects_a_model():
    absences = Absences(missed_cycles=60, limit=8, steps_apart=1000)
    for _ in range(2):
        for _ in range(FEW_CYCLES + 1):
            absences.on_cycle(5, has_moved=True)
        assert not absences.have_we_missed("peer", 1000)
        absences.on_flow("peer", 0)
        assert absences.have_we_missed("peer", 1000)


@pytest.mark.parametrize(("own", "peers"), [(50, 5), (5, 50)])
def test_missed_progress_is_counted_in_the_longest_cycle_of_either_node(own, peers):
    absences = Absences(missed_cycles=60, limit=8)
    for own_steps, peers_steps in [(own, peers), (1, 1)]:
        absences.on_cycle(own_steps, has_moved=True)
        absences.on_flow("peer", 0, replace(make_request(normal(8)), cycle_steps=peers_steps))
    assert [absences.have_we_missed("peer", lead) for lead in (3000, 3001)] == [False, True]


def test_a_flow_that_a_node_has_asked_for_counts_as_sharing_what_it_has_learnt():
    sleeper, awake = acquainted()
    for state in (sleeper, awake):
        train(state, FEW_CYCLES + 1)
    exchange(sleeper, awake)
    train(awake, 100)
    assert isinstance(exchange(awake, sleeper), CaughtUp)
