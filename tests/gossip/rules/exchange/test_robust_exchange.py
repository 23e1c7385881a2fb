"""Exchanges in robust mode: the distance filter, clipping, aggregation and resync."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.config import RobustConfig
from p2pfl.core.codecs import CODECS, encode
from p2pfl.core.parameters import read_only
from p2pfl.core.wire.messages import (
    Busy,
    CatchUp,
    CaughtUp,
    Flow,
    Model,
    ModelReply,
    Reason,
    Refused,
)
from p2pfl.gossip.rules.exchange import GossipState
from tests.core.world import gossip_state, initiate, make_request, respond, run_all, settle

CLIP = RobustConfig()
MEDIAN = RobustConfig(rule="median", window=4)
RNG = np.random.default_rng(0)


def model(scale: float = 1.0, seed: int = 0, size: int = 300) -> np.ndarray:
    return (scale * np.random.default_rng(seed).normal(size=size)).astype(np.float32)


X = read_only(model())


def near(x: np.ndarray, distance: float, seed: int = 1) -> np.ndarray:
    direction = np.random.default_rng(seed).normal(size=x.size)
    return (x + distance * direction / np.linalg.norm(direction)).astype(np.float32)


def robust(x: np.ndarray, config: RobustConfig = CLIP, **options: int) -> GossipState:
    return gossip_state(x, robust=config, **options)


def encoded(payload: np.ndarray):
    return encode("float32", payload, RNG)


def test_a_model_out_of_reach_is_refused_and_changes_nothing():
    state = robust(X)
    reply, mixed = respond(state, make_request(near(X, 0.31 * np.linalg.norm(X))))
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.DISTANCE
    assert mixed.outcome == "rejected: distance"
    size = np.linalg.norm(X)
    assert (mixed.distance, mixed.reach) == pytest.approx((0.31 * size, 0.3 * size), rel=1e-3)
    assert (state.x == X).all()


def test_a_refused_exchange_never_takes_effect_later():
    state = robust(X)
    request = make_request(-X)
    respond(state, request)
    state.weights.move_to(-X)
    again, _ = respond(state, request)
    assert type(again).__name__ == "Cancelled"
    assert (state.x == -X).all()


@pytest.mark.parametrize("codec", CODECS)
def test_a_flow_is_at_most_weight_times_clip_and_keeps_the_sum(codec):
    state = robust(X)
    v = near(X, 0.2 * np.linalg.norm(X))
    request = replace(make_request(v, codec=codec, weight=0.5), clip=0.05)
    sent = request.payload.values().copy()
    reply, mixed = respond(state, request)
    assert isinstance(reply, Flow)
    flow = reply.payload.values()
    assert np.linalg.norm(flow) <= 1.06 * 0.5 * 0.05
    assert np.allclose(state.x - X, flow, atol=1e-6)
    assert reply.weight == pytest.approx(0.5 * 0.05 / np.linalg.norm(sent - X), rel=1e-3)
    assert mixed.norm is not None
    distance = mixed.norm.norm / mixed.weight
    assert distance == pytest.approx(np.linalg.norm(sent - X), rel=0.01)


@settings(max_examples=60)
@given(st.integers(0, 10**6), st.floats(0.001, 0.29))
def test_two_honest_members_keep_their_sum_whatever_clips_they_have(seed, share):
    x = model(seed=seed)
    i, j = robust(x, seed=1), robust(near(x, share * np.linalg.norm(x), seed), seed=2)
    for state, first in ((i, 0), (j, 10)):
        for number in range(5):
            state.distances.record_peer(f"p{first + number}", 0.01 * (1 + number + seed % 7), 900)
    before = i.x.astype(np.float64) + j.x
    exchange, request = initiate(i, "j", 0.0)
    reply, _ = respond(j, request, peer="i")
    mixed = settle(i, exchange, reply)
    assert mixed.outcome == "flow"
    assert np.allclose(i.x.astype(np.float64) + j.x, before, atol=1e-5)


def test_a_node_whose_peers_all_sent_its_own_model_still_mixes_in_both_roles():
    i, j = robust(X, seed=1), robust(near(X, 0.1), seed=2)
    for number in range(5):
        respond(i, make_request(X), peer=f"p{number}")
    reply, _ = respond(i, make_request(near(X, 0.1)), peer="k")
    assert isinstance(reply, Flow)
    assert reply.weight > 0
    exchange, request = initiate(i, "j", 0.0)
    reply, _ = respond(j, request, peer="i")
    assert settle(i, exchange, reply).outcome == "flow"


def test_a_clip_so_small_that_the_weight_rounds_to_zero_changes_nothing():
    state = robust(X)
    reply, _ = respond(state, replace(make_request(near(X, 4.0)), clip=5e-324))
    assert isinstance(reply, Busy)
    assert (state.x == X).all()


def test_a_flow_larger_than_what_was_agreed_is_rejected():
    i = robust(X)
    exchange, request = initiate(i, "j", 0.0)
    assert request.clip == pytest.approx(0.03 * np.linalg.norm(X), rel=1e-4)
    honest = near(np.zeros_like(X), 0.99 * exchange.weight * request.clip)
    forged = near(np.zeros_like(X), 1.2 * exchange.weight * request.clip)
    mixed = settle(i, exchange, Flow(exchange.seq, 1000, 0.5, 0.0, encoded(forged)))
    assert mixed.outcome == "rejected: clip"
    assert (mixed.distance, mixed.reach) == pytest.approx(
        (1.2 * request.clip, 1.05 * request.clip), rel=1e-3
    )
    assert (i.x == X).all()
    exchange, _ = initiate(i, "j", 0.0)
    mixed = settle(i, exchange, Flow(exchange.seq, 1000, 0.5, 0.0, encoded(honest)))
    assert mixed.outcome == "flow"


@pytest.mark.parametrize(
    "reply",
    [
        CatchUp(0, 2**53, encoded(model(9))),
        CaughtUp(0),
        ModelReply(0, 5, 5, encoded(model())),
    ],
)
def test_the_clip_rule_ignores_catch_up_and_model_replies(reply):
    i = robust(X)
    exchange, _ = initiate(i, "j", 0.0)
    mixed = settle(i, exchange, replace(reply, seq=exchange.seq))
    assert mixed.outcome == "ignored"
    assert (i.x == X).all()
    assert len(i.open_exchanges) == 0


def test_a_forged_age_triggers_no_catch_up_and_is_capped():
    j = robust(X, age=1000)
    for number in range(9):
        j.distances.record_peer(f"p{number}", 0.5, 1000 + number)
    reply, _ = respond(j, replace(make_request(near(X, 0.1)), age=2**53))
    assert isinstance(reply, Flow)
    assert j.age == 1004


def test_the_reply_is_busy_if_either_node_is_untrained():
    assert isinstance(respond(robust(X, age=0), make_request(X))[0], Busy)
    assert isinstance(respond(robust(X), make_request(X, age=0))[0], Busy)


def test_a_node_refused_by_several_peers_resyncs_to_the_median():
    i = robust(model(5.0))
    for peer in "abc":
        exchange, _ = initiate(i, peer, 0.0)
        i.settle(exchange, Refused(Reason.DISTANCE, ""))
    assert i.distances.needs_resync()
    truth = model(seed=7)
    models = [Model(500 + n, encoded(near(truth, 0.01, n))) for n in range(3)]
    forged = [Model(2**53, encoded(-50 * truth)), Model(2**53, encoded(99 * truth)), Model(0, None)]
    run_all(i.catch_up_with_median([*models, *forged]))
    assert not i.distances.needs_resync()
    assert np.linalg.norm(i.x - truth) < 0.05
    assert i.age == 502


def test_the_window_holds_the_newest_model_of_each_peer_and_is_taken_once():
    j = robust(X, MEDIAN)
    for seq, peer in enumerate(["a", "a", "b"]):
        reply, mixed = respond(j, make_request(near(X, 0.1, seq), seq=seq), peer=peer)
        assert isinstance(reply, ModelReply)
        assert mixed.outcome == "swap"
        assert (reply.payload.values() == X).all()
        assert (j.x == X).all()
        assert j.robust.take_window(9) is None
    exchange, _ = initiate(j, "c", 0.0)
    j.settle(exchange, ModelReply(exchange.seq, 1000, 5, encoded(near(X, 0.1, 9))))
    arrived = j.robust.take_window(9)
    assert arrived is not None
    assert list(arrived) == ["a", "b", "c"]
    assert (arrived["a"] == near(X, 0.1, 1)).all()
    assert j.robust.take_window(9) is None


def test_the_window_shrinks_to_the_number_of_neighbours():
    j = robust(X, MEDIAN)
    respond(j, make_request(near(X, 0.1), seq=0), peer="a")
    assert j.robust.take_window(1) is None  # of one other's model and our own, one could decide
    respond(j, make_request(near(X, 0.1), seq=1), peer="b")
    assert j.robust.take_window(3) is None
    assert set(j.robust.take_window(2) or ()) == {"a", "b"}


def test_a_corrupt_model_is_not_aggregated():
    j = robust(X, MEDIAN)
    reply, mixed = respond(j, make_request(1e6 * X))
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.NORM
    assert mixed.outcome == "rejected: norm"
    assert j.robust.window == {}


# --- the crash fault model -----------------------------------------------------------------------


@pytest.mark.parametrize("codec", CODECS)
def test_a_corrupt_model_causes_no_flow(codec):
    j = gossip_state(X)
    reply, mixed = respond(j, make_request(model(1e3, seed=3), codec=codec))
    assert isinstance(reply, Flow)
    assert mixed.norm is not None
    assert mixed.norm.is_cut
    assert (j.x == X).all()
    assert (reply.payload.values() == 0).all()


def test_a_corrupt_flow_is_not_subtracted():
    i = gossip_state(X)
    exchange, _ = initiate(i, "j", 0.0)
    mixed = settle(i, exchange, Flow(exchange.seq, 1000, 0.5, 0.0, encoded(model(1e3))))
    assert mixed.norm is not None
    assert mixed.norm.is_cut
    assert (i.x == X).all()
    assert len(i.open_exchanges) == 0


@pytest.mark.parametrize("initiates", [False, True])
def test_swaps_raise_the_age_to_that_of_several_peers(initiates):
    state = gossip_state(X, age=990, robust=MEDIAN)
    for seed, peer in enumerate("abcde"):
        other = gossip_state(near(X, 0.1, seed), age=1000, robust=MEDIAN)
        i, j = (state, other) if initiates else (other, state)
        exchange, request = initiate(i, peer, 0.0)
        assert settle(i, exchange, respond(j, request, peer=peer)[0]).outcome == "swap"
    assert state.age == 1000
