"""A low-rank exchange keeps the sum, takes effect once, and survives whatever a peer sends."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.config import RobustConfig
from p2pfl.core.codecs import LOW_RANK, LOW_RANK_FLOW, NEAR, Encoded, encode, near
from p2pfl.core.parameters import CHUNK
from p2pfl.core.weights import Cause
from p2pfl.core.wire.messages import Busy, Cancelled, Flow, QueryOutcome, Reason
from tests.core.world import (
    World,
    aim,
    allocates_less_than,
    copied,
    gossip_state,
    initiate,
    normal,
    respond,
    run_all,
    settle,
    sum64,
)
from tests.gossip.rules.exchange.test_exactly_once import (
    MASSES,
    assert_exactly_once,
    disturb,
    start,
)
from tests.gossip.rules.low_rank.layouts import CHUNKED, LAYOUTS, SMALL, divided, layout_of
from tests.tiers import seeds


def pair(layout=SMALL):
    """Two states that differ, the first with the directions of their difference."""
    ours, theirs = (gossip_state(normal(layout.size, seed)) for seed in (0, 1))
    aim(ours, divided(layout), ours.x - theirs.x, within=64 if layout.size > 10**6 else 16)
    return ours, theirs


def exchanged(ours, theirs):
    pending, request = initiate(ours, "bb", 0.0, LOW_RANK)
    reply, _ = respond(theirs, request)
    return settle(ours, pending, copied(reply))


def begun(ours, theirs, peer="aa"):
    """The open exchange, its reply, and the responder's work."""
    pending, request = initiate(ours, "bb", 0.0, LOW_RANK)
    reply, _, mixing = theirs.on_request(peer, 1, request, newest_steps=0, now=0.0)
    return pending, reply, mixing


def run_until_moved(state, mixing):
    """Stop in the middle of a flow, and return the rest of the work."""
    before, work = state.x.copy(), iter(mixing)
    while np.array_equal(state.x, before):
        next(work)
    assert np.array_equal(state.x[2 * CHUNK :], before[2 * CHUNK :])
    return work


# --- what an exchange does -----------------------------------------------------------------------


@pytest.mark.parametrize("name", LAYOUTS)
def test_an_exchange_keeps_the_sum_and_removes_most_of_a_difference_of_low_rank(name):
    layout = LAYOUTS[name]
    shapes, rng = divided(layout), np.random.default_rng(0)
    apart = normal(layout.size, 2)
    for one in shapes.matrices:
        matrix = rng.normal(size=(one.rows, 12)) @ rng.normal(size=(12, one.columns))
        apart[one.start : one.stop] = matrix.ravel() / np.sqrt(one.sides[1])
    ours, theirs = gossip_state(normal(layout.size)), gossip_state(normal(layout.size) + apart)
    aim(ours, shapes, apart, within=6)
    total = sum64(ours.x, theirs.x)
    assert exchanged(ours, theirs).outcome == "flow"
    assert np.abs(sum64(ours.x, theirs.x) - total).max() < 2e-6
    assert np.linalg.norm(theirs.x - ours.x) < 0.6 * np.linalg.norm(apart)


def test_the_estimate_of_the_mean_takes_a_matrixs_flow_farther_than_that_of_other_values():
    layout = layout_of((64, 96), (64,), statistics=8)
    ours, theirs = pair(layout)
    before = ours.x.copy()
    exchanged(ours, theirs)
    moved, estimated = ours.x - before, ours.mean.weights - before
    parts = slice(0, 64 * 96), slice(64 * 96, -8), slice(-8, None)
    reaches = [np.vdot(estimated[at], moved[at]) / np.vdot(moved[at], moved[at]) for at in parts]
    assert reaches == pytest.approx(np.array([1.5, 1, 1]) / near.CARRIED, rel=1e-3)


def test_small_running_statistics_beside_large_ones_move_by_their_own_difference():
    ours, theirs = pair()
    at = divided(SMALL).statistics
    ours.x[at], theirs.x[at] = 10.0 ** np.arange(-7, 3), 3 * 10.0 ** np.arange(-7, 3)
    before = ours.x[at].copy()
    exchanged(ours, theirs)
    assert ours.x[at] / before == pytest.approx(1 + near.CARRIED, abs=0.01)


def test_work_yields_about_once_a_chunk_and_needs_no_copy_of_the_model():
    layout = layout_of((2000, 1000), (1000, 2000))
    ours, theirs = pair(layout)
    exchanged(ours, theirs)  # allocates the estimates of the mean
    update, passes = normal(layout.size, 3), layout.size // CHUNK - 1
    with allocates_less_than(ours.x.nbytes // 4):
        assert len(list(ours.directions.follow(update))) >= 2 * passes
        pending, request = initiate(ours, "bb", 0.0, LOW_RANK)
        reply, _, mixing = theirs.on_request("aa", 1, request, newest_steps=0, now=0.0)
        assert len(list(mixing)) >= 2 * passes
        assert len(list(ours.settle(pending, reply)[1])) >= passes


# --- exactly once --------------------------------------------------------------------------------


def disturbed(layout, seed, masses, moves):
    rng = np.random.default_rng(seed)
    world = World.of(start(3, layout.size, seed), codec=LOW_RANK, masses=masses)
    for i in range(3):
        for member in world.members:
            aim(member.state, divided(layout), normal(layout.size, i), within=32)
        disturb(world, rng, moves).restart(i)
    return world


@pytest.mark.ci_cases("1-masses0")
@pytest.mark.parametrize("masses", [(), MASSES])
@pytest.mark.parametrize("seed", seeds(quick=1, slow=3))
def test_the_weighted_sum_is_kept_through_faults_and_restarts(seed, masses):
    world = disturbed(SMALL, seed, masses, 200)
    assert len(world.added) > 10
    assert_exactly_once(world)


@pytest.mark.extended
def test_the_weighted_sum_is_kept_when_flows_of_several_chunks_interleave_and_abort():
    world = disturbed(CHUNKED, 0, MASSES, 150)
    assert len(world.added) > 5
    assert_exactly_once(world)


@pytest.mark.parametrize("how", ["aborted", "dropped"])
@pytest.mark.parametrize("has_moved", [False, True])
def test_an_interrupted_answer_is_applied_in_full_or_not_at_all(how, has_moved):
    ours, theirs = pair(CHUNKED)
    before, total = theirs.x.copy(), sum64(ours.x, theirs.x)
    pending, _, mixing = begun(ours, theirs)
    if has_moved:
        run_until_moved(theirs, mixing)
    assert isinstance(theirs.on_query_outcome("aa", 1, QueryOutcome(pending.seq), 0.0), Busy)
    if how == "aborted":
        mixing.abort()
    del mixing
    assert (theirs.x[-CHUNK:] != before[-CHUNK:]).any() == has_moved
    ours.unanswered(pending, 1.0)
    settle(ours, pending, theirs.on_query_outcome("aa", 1, QueryOutcome(pending.seq), 1.0))
    assert np.abs(sum64(ours.x, theirs.x) - total).max() < 2e-6
    assert exchanged(ours, theirs).outcome == "flow"


def test_a_late_flow_is_applied_in_the_directions_of_its_request():
    ours, theirs = pair()
    total = sum64(ours.x, theirs.x)
    pending, reply, mixing = begun(ours, theirs)
    run_all(mixing)
    ours.unanswered(pending, 1.0)
    run_all(ours.directions.follow(normal(SMALL.size, 5)))
    exchanged(ours, theirs)
    assert [settle(ours, pending, reply).outcome for _ in range(2)] == ["flow", "repeated"]
    assert np.abs(sum64(ours.x, theirs.x) - total).max() < 2e-6


def test_a_second_request_is_put_off_until_the_first_is_answered():
    (ours, theirs), (third, _) = pair(), pair()
    _, _, mixing = begun(ours, theirs)
    pending, reply, _ = begun(third, theirs, "cc")
    assert isinstance(reply, Busy)
    assert theirs.on_query_outcome("cc", 1, QueryOutcome(pending.seq), 0.0) == Cancelled(0)
    settle(third, pending, reply)
    run_all(mixing)
    assert isinstance(begun(third, theirs, "cc")[1], Flow)


@pytest.mark.parametrize("when", ["answering", "waiting", "subtracting"])
def test_no_part_of_a_flow_reaches_a_model_that_has_replaced_its_own(when):
    ours, theirs = pair(CHUNKED)
    state = theirs if when == "answering" else ours
    pending, reply, work = begun(ours, theirs)
    if when != "answering":
        run_all(work)
    if when == "subtracting":
        work = ours.settle(pending, reply)[1]
    if when != "waiting":
        work = run_until_moved(state, work)
    state.weights.replace(np.ones(CHUNKED.size, np.float32), 2000, Cause.CATCH_UP)
    run_all(work)
    settle(ours, pending, reply)
    assert (state.x == 1).all()
    assert not len(ours.open_exchanges)


# --- what a peer may send ------------------------------------------------------------------------


@pytest.mark.parametrize("change", [{"shapes": b""}, {"shapes": b"\xff" * 25}, {"size": 4}])
def test_a_request_that_does_not_fit_its_shapes_is_refused(change):
    ours, theirs = pair()
    _, request = initiate(ours, "bb", 0.0, LOW_RANK)
    reply, _ = respond(theirs, replace(request, payload=replace(request.payload, **change)))
    assert reply.reason is Reason.SHAPE
    assert not theirs.mixes


def test_robust_mode_refuses_a_request_and_rejects_a_flow():
    ours, _ = pair()
    robust = gossip_state(ours.x, robust=RobustConfig())
    assert robust.misfit(initiate(ours, "bb", 0.0, LOW_RANK)[1].payload).reason is Reason.PARTIAL
    pending, _ = initiate(robust, "aa", 0.0)
    flow = Encoded(LOW_RANK_FLOW, SMALL.size, np.ones(SMALL.size, np.uint8))
    assert settle(robust, pending, Flow(0, 1000, 0.5, 0.0, flow)).outcome == "rejected: shape"


def test_a_newcomer_is_not_averaged_but_told_to_download():
    ours, theirs = pair()
    ours.weights.age, theirs.weights.age, before = 1, 10**6, theirs.x.copy()
    assert exchanged(ours, theirs).outcome == "cancelled"
    assert ours.catching_up.take_older() == ("bb", 10**6)
    assert np.array_equal(theirs.x, before)


@pytest.mark.parametrize("kind", ["shorter", "longer", "whole model", "unasked"])
def test_a_flow_of_another_kind_than_its_request_is_rejected(kind):
    ours, _ = pair()
    before = ours.x.copy()
    pending, _ = initiate(ours, "bb", 0.0, NEAR if kind == "unasked" else LOW_RANK)
    size = divided(SMALL).reply_nbytes + {"shorter": -1, "longer": 2}.get(kind, 0)
    flow = Encoded(LOW_RANK_FLOW, size, np.ones(size, np.uint8))
    if kind == "whole model":
        flow = encode("float32", before, np.random.default_rng(0))
    assert settle(ours, pending, Flow(0, 1000, 0.5, 0.0, flow)).outcome == "rejected: shape"
    assert np.array_equal(ours.x, before)
    assert not len(ours.open_exchanges)


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e15])
def test_a_corrupt_statistic_stops_the_whole_flow_at_either_end(value):
    ours, theirs = pair()
    before = ours.x.copy(), theirs.x.copy()
    pending, request = initiate(ours, "bb", 0.0, LOW_RANK)
    request.payload.data[-4:].view("<f4")[:] = value
    reply, mixed = respond(theirs, request)
    assert mixed.norm.is_cut
    assert not reply.payload.data.any()
    reply.payload.data[-2:] = np.float32([value]).view(np.uint8)[2:]
    assert settle(ours, pending, reply).norm.is_cut
    assert np.array_equal((ours.x, theirs.x), before)


@pytest.mark.parametrize("share", [0.002, 0.05, 1.0])
def test_random_bytes_in_requests_and_replies_leave_both_models_finite(share):
    (ours, theirs), rng = pair(), np.random.default_rng(0)

    def garbled(body):
        body = copied(body)
        is_hit = rng.random(body.payload.size) < share
        body.payload.data[is_hit] = rng.integers(0, 256, is_hit.sum())
        return body

    for _ in range(20):
        pending, request = initiate(ours, "bb", 0.0, LOW_RANK)
        settle(ours, pending, garbled(respond(theirs, garbled(request))[0]))
    assert np.isfinite([ours.x, theirs.x, ours.swarm_model(), theirs.swarm_model()]).all()


def test_a_responder_whose_weights_have_overflowed_does_not_spoil_the_initiator():
    ours, theirs = pair()
    theirs.x[100:200:2], theirs.x[101:200:2] = np.inf, np.nan
    exchanged(ours, theirs)
    assert np.isfinite(ours.x).all()
