"""GossipState: both ends of an exchange, catch-up, lineages, the mixing budget and snapshots."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import zip_longest

import numpy as np
import pytest

from p2pfl.config import GossipConfig, LimitsConfig, RobustConfig
from p2pfl.core.codecs import CODECS, Encoded
from p2pfl.core.exchange.mixing import consensus_distance
from p2pfl.core.links.links import RttEstimator
from p2pfl.core.parameters import CHUNK
from p2pfl.core.parameters.parts import span
from p2pfl.core.update.base import Base
from p2pfl.core.wire.messages import (
    Ack,
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
    Flow,
    Model,
    ModelReply,
    QueryOutcome,
    Reason,
    Refused,
)
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.exchange.catch_up import Fetching
from p2pfl.gossip.rules.exchange.swarm_mean import SwarmMean
from p2pfl.gossip.rules.update.correction import DriftCorrection
from tests.core.world import (
    World,
    copied,
    gossip_state,
    initiate,
    make_request,
    normal,
    respond,
    run_all,
    settle,
    sum64,
    ulp,
)
from tests.tiers import extended_case

LARGE = 2 * CHUNK + 257


def constant(value: float, size: int = 3) -> np.ndarray:
    return np.full(size, value, np.float32)


def payload(value: float, size: int = 3) -> Encoded:
    return make_request(constant(value, size)).payload


def begin_reply(state: GossipState) -> Iterator[None]:
    """The mixing steps of a large request from a third peer."""
    request = make_request(constant(2, LARGE))
    return iter(state.on_request("k", 1, request, newest_steps=0, now=0)[2])


def exchanged(i: GossipState, j: GossipState, codec: str) -> float:
    """One whole exchange; the weight it had."""
    exchange, request = initiate(i, "j", 0.0, codec)
    reply, mixed = respond(j, request, peer="i")
    settle(i, exchange, reply)
    return mixed.weight


# --- invariant 1: the sum of the two models is unchanged -----------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("pairs", [1000, extended_case(10_000)])
@pytest.mark.parametrize("codec", CODECS)
def test_random_pairs_keep_their_sum_to_half_a_unit_of_each_result(codec, pairs):
    """Both ends add the same float32 numbers, so only the two roundings of x + f and x - f, half a
    unit in the last place each, can differ from exactness."""
    rng = np.random.default_rng(11)
    i, j = gossip_state(np.zeros(1)), gossip_state(np.zeros(1))
    i.distances.norm = j.distances.norm = np.inf  # no scale counts as corrupt here
    for pair in range(pairs // len(CODECS) + 1):
        size, scale = int(rng.integers(1, 40)), 10.0 ** rng.integers(-6, 6)
        i.mean, j.mean = SwarmMean(), SwarmMean()  # of another size
        for one in i, j:
            one.weights.move_to(rng.normal(scale=scale, size=size).astype(np.float32))
        i.weights.on_written()
        i.times.of("j").lag_cycles = float(rng.choice([0, 0.5, 4, 90]))
        j.reply_cache.acknowledged("i", 1, i.open_exchanges.ack_floor("j"))
        before, apart = sum64(i.x, j.x), np.abs(i.x - j.x).max()
        fits = max(np.abs(i.x).max(), np.abs(j.x).max()) < 65504
        weight = exchanged(i, j, codec)
        assert 0 < weight <= 0.5
        allowed = (ulp(i.x) + ulp(j.x)) / 2
        assert (np.abs(sum64(i.x, j.x) - before) <= allowed).all(), f"pair {pair}"
        if weight == 0.5 and (codec != "float16" or fits):
            assert np.abs(i.x - j.x).max() < apart


@pytest.mark.parametrize("codec", CODECS)
def test_a_model_of_several_chunks_keeps_the_sum_while_others_change_it_between_chunks(codec):
    i, j = gossip_state(normal(LARGE, 1)), gossip_state(normal(LARGE, 2), seed=1)
    k, delta = gossip_state(normal(LARGE, 3), seed=2), normal(LARGE, 4)
    states = (i, j, k)
    before = sum64(*(state.x for state in states))

    (first, request), (second, other) = (initiate(state, "j", 0.0, codec) for state in (i, k))
    replies = [
        j.on_request(peer, 1, sent, newest_steps=0, now=0.0)
        for peer, sent in (("i", request), ("k", other))
    ]
    works = [work for _, _, work in replies]
    works += [state.apply(delta, 1, 0.1, state.lineage) for state in states]
    run_all(zip_longest(*(work or () for work in works)))
    works = [
        state.settle(exchange, copied(flow))[1]
        for state, exchange, (flow, _, _) in zip((i, k), (first, second), replies, strict=True)
    ]
    works.append(i.apply(delta, 1, 0.1, i.lineage))
    run_all(zip_longest(*(work or () for work in works)))

    assert [mixed.outcome for _, mixed, _ in replies] == ["flow", "flow"]
    # three additions at i and j, two at k, half a unit of the next binade each
    allowed = 1.5 * sum(ulp(2 * np.maximum(np.abs(state.x), 8)) for state in states)
    assert (np.abs(sum64(*(state.x for state in states)) - before - 4.0 * delta) <= allowed).all()


# --- replies -------------------------------------------------------------------------------------


def test_a_late_model_is_reported_and_has_the_full_weight():
    def delay(cycle_s=1.0, trip_s=0.0, whole_s=0.0, newest_steps=0, **fields) -> float:
        state = gossip_state(constant(0))
        state.cycle_s = cycle_s
        state.times.of("i").small = RttEstimator(mean_s=trip_s)
        state.times.of("i").whole = RttEstimator(mean_s=whole_s)
        request = replace(make_request(constant(1)), **fields)
        _, mixed, _ = state.on_request("i", 1, request, newest_steps=newest_steps, now=0.0)
        assert mixed.weight == 0.5
        return mixed.staleness

    assert delay() == delay(residence_s=4.0, cycle_s=0.0) == 0
    assert delay(newest_steps=4) == delay(lag_cycles=4.0) == delay(residence_s=4.0) == 4
    assert delay(trip_s=4.0) == delay(whole_s=4.0) == 4


def test_the_lag_is_learnt_from_how_far_we_trained_before_a_reply_came():
    i, j = gossip_state(constant(0)), gossip_state(constant(1))
    exchange, request = initiate(i, "j", 0.0)
    for _ in range(6):
        run_all(i.apply(constant(0), 5, 0.1, i.lineage))
    reply, _ = respond(j, request)
    i.settle(exchange, reply)
    assert i.times.of("j").lag_cycles == 6
    assert initiate(i, "j", 0.0)[1].lag_cycles == 6


def test_a_model_of_another_size_is_refused_with_both_sizes_and_nothing_changes():
    state = gossip_state(constant(1, 10))
    reply, mixed = respond(state, make_request(constant(0, 7)))
    assert reply == Refused(Reason.SHAPE, "model has 7 values, expected 10")
    assert mixed.outcome == "refused: shape"
    assert np.array_equal(state.x, constant(1, 10))
    assert len(state.reply_cache) == 0


@pytest.mark.parametrize(
    ("outcome", "reply"),
    [
        ("rejected: malformed", Ack(1, 1)),
        ("rejected: malformed", Model(1, None)),
        ("mismatched", Flow(9, 0, 0.5, 0.0, payload(5))),
    ],
)
def test_an_invalid_reply_changes_nothing_and_leaves_the_exchange_unresolved(outcome, reply):
    state = gossip_state(constant(1))
    exchange, _ = initiate(state, "j", 0.0)
    mixed, mixing = state.settle(exchange, reply)
    assert (mixed.outcome, mixing) == (outcome, None)
    assert not state.open_exchanges.in_flight
    assert state.open_exchanges.overdue(1.0) == [exchange]


def test_a_reply_without_a_flow_closes_the_exchange_without_a_change():
    state = gossip_state(constant(1))
    for outcome, reply in {
        "refused: shape": Refused(Reason.SHAPE),
        "cancelled": Cancelled(1),
        "catch-up": CatchUp(2, 0, payload(5)),
        "caught-up": CaughtUp(3),
    }.items():
        exchange, _ = initiate(state, "j", 0.0)
        mixed = settle(state, exchange, reply)
        assert mixed.outcome == outcome
        assert not state.open_exchanges.is_open(exchange)
    assert np.array_equal(state.x, constant(1))


# --- catch-up ------------------------------------------------------------------------------------


@pytest.mark.parametrize("codec", CODECS)
def test_an_untrained_initiator_catches_up_and_the_responder_is_unchanged(codec):
    newcomer, old = gossip_state(constant(0), age=0), gossip_state(constant(7), age=1000)
    exchange, request = initiate(newcomer, "j", 0.0, codec)
    reply, mixed = respond(old, request)
    assert mixed.outcome == "catch-up"
    assert isinstance(reply, CatchUp)
    settle(newcomer, exchange, reply)
    assert np.allclose(newcomer.x, 7, rtol=1e-2)
    assert newcomer.age == 1000
    assert np.array_equal(old.x, constant(7))
    assert old.reply_cache.nbytes == 0


@pytest.mark.parametrize(
    ("initiator", "responder", "kind"),
    [(0, 0, Flow), (0, 1, CatchUp), (1, 0, CaughtUp), (99, 1000, CatchUp), (100, 1000, Flow),
     (1000, 100, Flow), (1000, 99, CaughtUp)],
)  # fmt: skip
def test_a_node_catches_up_below_a_tenth_of_the_peers_age(initiator, responder, kind):
    request = make_request(constant(1), age=initiator)
    assert type(respond(gossip_state(constant(0), age=responder), request)[0]) is kind


def take_pulled(state: GossipState, model: Model):
    """Replace the weights chunk by chunk, as after a reply with a much older model."""
    if model.payload is not None and state.should_catch_up(model.age):
        yield from state._replace(model.payload, model.age)


def test_a_newcomer_that_has_trained_meanwhile_no_longer_catches_up():
    state = gossip_state(constant(0), age=0)
    exchange, _ = initiate(state, "j", 0.0)
    run_all(state.apply(constant(1), 500, 0.1, state.lineage))
    settle(state, exchange, CatchUp(exchange.seq, 1000, payload(9)))
    run_all(take_pulled(state, Model(1000, payload(9))))
    assert np.array_equal(state.x, constant(1))


def test_a_pulled_model_is_copied_and_an_untrained_node_offers_none():
    old, newcomer = gossip_state(normal(LARGE), age=50), gossip_state(constant(0, LARGE), age=0)
    model, work = old.model("float32")
    run_all(work)
    run_all(take_pulled(newcomer, model))
    assert np.array_equal(newcomer.x, old.x)
    assert newcomer.age == 50
    assert gossip_state(constant(0), age=0).model("float32")[0] == Model(0, None)
    run_all(take_pulled(newcomer, Model(0, None)))


def test_exactly_one_of_two_concurrent_catch_ups_applies():
    state = gossip_state(constant(1, LARGE), age=0)
    first = take_pulled(state, Model(1000, payload(8, LARGE)))
    second = take_pulled(state, Model(2000, payload(9, LARGE)))
    for _ in range(5):
        next(first, None)
        next(second, None)
    assert (state.x[0], state.age) in [(8, 1000), (9, 2000)]
    assert np.array_equal(state.x, constant(float(state.x[0]), LARGE))
    assert state.lineage == 1


# --- lineages ------------------------------------------------------------------------------------


def catch_up(state: GossipState, value: float = 9.0) -> None:
    state.weights.age = 0
    run_all(take_pulled(state, Model(1000, payload(value, state.x.size))))


def test_flows_and_deltas_of_replaced_weights_are_dropped():
    i, j = gossip_state(constant(0)), gossip_state(constant(1))
    exchange, request = initiate(i, "j", 0.0)
    reply, _ = respond(j, request)
    lineage = i.lineage
    catch_up(i)
    mixed = settle(i, exchange, reply)
    run_all(i.apply(constant(5), 3, 0.1, lineage))
    assert mixed.outcome == "replaced"
    assert np.array_equal(i.x, constant(9))
    assert (i.age, i.own_steps) == (1000, 0)


@pytest.mark.parametrize("begun", [0, 1, 2])
def test_work_in_progress_does_not_touch_the_weights_of_a_catch_up(begun):
    state = gossip_state(constant(0, LARGE), beta=0.9)
    exchange, request = initiate(state, "j", 0.0)
    flow, _ = respond(gossip_state(constant(4, LARGE)), request)
    works = [
        state.apply(constant(5, LARGE), 3, 0.1, state.lineage),
        iter(state.settle(exchange, flow)[1] or ()),
        begin_reply(state),
    ]
    for work in works:
        for _ in range(begun):
            next(work)
    old = state.x
    catch_up(state)
    age = state.age
    for work in works:
        run_all(work)
    assert np.array_equal(state.x, constant(9, LARGE))
    assert state.age == age
    assert state.rule.momentum.estimate.previous is None
    assert begun == 0 or not np.array_equal(old, constant(0, LARGE))


def test_training_inputs_do_not_change_during_mixing_and_catch_up():
    state = gossip_state(constant(0), beta=0.9)
    state.rule.momentum.estimate.drift, state.rule.momentum.estimate.base = (
        constant(2),
        Base(constant(0)),
    )
    state.mixes += 1
    snapshot, drift = state.snapshot("float32", 0.0), state.drift()
    run_all(snapshot.work)
    weights = snapshot.encoded.values()
    respond(state, make_request(constant(4)))
    catch_up(state)
    respond(state, make_request(constant(-4), seq=1))
    run_all(state.apply(constant(1), 1, 0.1, state.lineage))
    assert np.array_equal(weights, constant(0))
    assert np.array_equal(drift, constant(2))


def test_rolling_back_begins_a_new_lineage_and_leaves_the_good_weights_alone():
    state = gossip_state(constant(0, LARGE), beta=0.9)
    good = normal(LARGE)
    keep, lineage = good.copy(), state.lineage
    run_all(state.roll_back(good))
    assert np.array_equal(state.x, keep)
    run_all(state.apply(constant(1, LARGE), 1, 0.1, lineage))
    assert np.array_equal(state.x, keep)
    run_all(state.apply(constant(1, LARGE), 1, 0.1, state.lineage))
    assert np.array_equal(good, keep)


# --- the mixing budget (invariant 5) -------------------------------------------------------------


class Unbounded(GossipState):
    """A state without a mixing budget."""

    def max_reply_weight(self) -> float:
        return 1.0

    def _request_weight(self) -> float:
        return 0.5


def spread_after(
    cycles: int, kind: type[GossipState], max_in_flight: int, delay: int = 3, n: int = 16
) -> tuple[float, float]:
    """Consensus distance before and after cycles in which all send as many requests as allowed."""
    rng = np.random.default_rng(8)
    config = GossipConfig.model_construct(
        **(GossipConfig().model_dump() | {"max_in_flight": max_in_flight})
    )
    world = World.of(rng.normal(size=(n, 8)).astype(np.float32), kind=kind, config=config)
    world.delay_s = lambda: delay / 2
    before = consensus_distance(np.array([m.state.x for m in world.members]))
    for _ in range(cycles):
        for i in rng.permutation(n):
            for _ in range(max_in_flight):
                world.request(int(i), int((i + rng.integers(1, n)) % n))
        world.now += 1
        world.deliver_due()
    after = consensus_distance(np.array([m.state.x for m in world.members]))
    world.drain()
    assert (np.abs(world.drift()) <= world.rounding).all(), "diverging or not, the mean stays"
    return before, after


@pytest.mark.ci_cases("3")
@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 1, 3])
def test_two_outstanding_exchanges_contract_at_any_delay_even_in_step(delay):
    before, after = spread_after(100, GossipState, max_in_flight=2, delay=delay)
    assert after < before / 100


@pytest.mark.extended
def test_sixteen_outstanding_exchanges_diverge_without_the_mixing_budget():
    before, after = spread_after(30, Unbounded, max_in_flight=16)
    assert after > 1000 * before
    _, bounded = spread_after(30, GossipState, max_in_flight=16)
    assert bounded < before


# --- what an exchange tells, and what it leaves behind -------------------------------------------


def test_a_request_describes_its_snapshot_and_how_long_that_has_waited():
    state = gossip_state(constant(0))
    run_all(state.apply(constant(1), 7, 0.1, state.lineage))
    exchange = state.open("j", 1.0)
    with state.snapshot("float32", 2.0) as snapshot:
        run_all(state.apply(constant(1), 5, 0.1, state.lineage))
        sent = state.build_request(exchange, snapshot, 4.5)
    assert (sent.age, sent.own_steps, sent.cycle_steps, sent.residence_s) == (1007, 7, 5, 2.5)


@pytest.mark.parametrize("told", [{"residence_s": 6.0}, {"lag_cycles": 3.0}])
def test_both_ends_report_the_staleness_that_follows_from_a_request(told):
    i, j = gossip_state(constant(0)), gossip_state(constant(1))
    j.on_cycle(2.0, 0.1, 0.0)
    exchange, request = initiate(i, "j", 0.0)
    flow, answered = respond(j, replace(request, **told))
    assert answered.staleness == settle(i, exchange, flow).staleness == 3.0


@pytest.mark.parametrize("ages", [(900, 1000), (1000, 900)])
def test_both_ends_count_a_flow_once_and_take_the_larger_age(ages):
    i, j = (gossip_state(constant(age), age=age) for age in ages)
    exchange, request = initiate(i, "j", 0.0)
    flow, _ = respond(j, request)
    assert [settle(i, exchange, flow).outcome for _ in range(2)] == ["flow", "repeated"]
    assert (i.age, i.mixes) == (j.age, j.mixes) == (1000, 1)


def test_the_weight_of_a_settled_flow_is_spent_until_no_exchange_is_in_flight():
    state = gossip_state(constant(0))
    (first, request), (second, _) = initiate(state, "j", 0.0), initiate(state, "k", 0.0)
    flow, _ = respond(gossip_state(constant(1)), request)
    settle(state, first, flow)
    assert (flow.weight, second.weight, state.max_reply_weight()) == (0.5, 0.25, 0.5)
    settle(state, second, Busy(0.0))
    assert (len(state.open_exchanges), state.max_reply_weight()) == (0, 1.0)


def test_a_node_begins_no_exchange_while_behind_downloading_or_out_of_weight():
    state = gossip_state(constant(0))
    state.catching_up.fall_behind()
    assert not state.can_initiate()
    with state.catching_up.fetching(Fetching.PULL):
        assert state.max_reply_weight() > 0
    with state.catching_up.fetching(Fetching.DOWNLOAD):
        assert (state.can_initiate(), state.max_reply_weight()) == (False, 0)
    initiate(state, "j", 0.0)
    assert state.can_initiate()
    respond(state, make_request(constant(1)))
    assert not state.can_initiate()


@pytest.mark.parametrize(
    ("age", "options", "cached"),
    [
        (0, {}, Cancelled(0)),
        (10**6, {}, CaughtUp(0)),
        (0, {"robust": RobustConfig()}, Cancelled(0)),
    ],
)
def test_a_request_that_was_not_mixed_for_its_age_is_not_mixed_when_repeated(age, options, cached):
    state = gossip_state(constant(0), **options)
    respond(state, make_request(constant(1), age=age))
    assert respond(state, make_request(constant(1), age=age))[0] == cached


def test_a_duplicate_gets_no_flow_that_is_still_being_computed():
    state = gossip_state(constant(0))
    flow, _, mixing = state.on_request("aa", 1, make_request(constant(1)), newest_steps=0, now=0.0)
    assert respond(state, make_request(constant(1)))[0].reason is Reason.STALE_SEQ
    run_all(mixing)
    assert respond(state, make_request(constant(1)))[0] is flow


def test_a_peer_whose_reply_could_not_be_cached_is_told_to_wait():
    state = gossip_state(constant(0), limits=LimitsConfig(max_peers=1))
    respond(state, make_request(constant(1)))
    assert isinstance(respond(state, make_request(constant(1)), peer="bb")[0], Busy)
    assert isinstance(state.on_query_outcome("bb", 1, QueryOutcome(0), 0.0), Busy)
    state.decline("bb", 1, 0, 0.0)
    assert len(state.reply_cache) == 1


def test_a_cycle_tells_the_update_rule_its_pace_unless_it_learns_nothing():
    learning, idle = gossip_state(constant(0)), gossip_state(constant(0))
    for state, learning_rate in [(learning, 0.1), (idle, 0.0)]:
        state.rule.correction = DriftCorrection(3, None)
        for now in range(100):
            state.on_cycle(1.0, learning_rate, now)
    assert learning.rule.pace(99.0) > idle.rule.pace(99.0) == 0


def test_unresolved_exchanges_and_cached_replies_expire():
    state = gossip_state(constant(0), dedup_window_s=100)
    respond(state, make_request(constant(1)))
    exchange, _ = initiate(state, "j", 50.0)
    settle(state, exchange, Ack(0, 0))
    assert (state.expire(140.0), state.expire(160.0)) == ([], [exchange])
    assert len(state.reply_cache) == 1
    state.expire(300.0)
    assert len(state.reply_cache) == 0


def test_the_responder_learns_the_usual_distance_from_the_models_that_it_mixes():
    state = gossip_state(constant(1, 64))
    before = state.distances.farthest()
    respond(state, make_request(constant(4, 64)))
    assert state.distances.farthest() > before


# --- parts of a model ----------------------------------------------------------------------------

SIZE = 8192
QUARTER = span(SIZE, 0, SIZE / 4)[0]
partial_requests = pytest.mark.parametrize(("codec", "part"), [("float32", QUARTER), ("near", b"")])


@partial_requests
@pytest.mark.parametrize("ages", [(1, 1000), (1000, 1)])
def test_a_part_is_not_mixed_with_a_far_older_model_which_is_to_be_downloaded(ages, codec, part):
    i, j = (gossip_state(normal(SIZE), age=age) for age in ages)
    exchange, request = initiate(i, "peer", 0.0, codec, part)
    assert settle(i, exchange, respond(j, request, peer="peer")[0]).outcome == "cancelled"
    due = {state.age: state.catching_up.take_older() for state in (i, j)}
    assert due == {1: ("peer", 1000), 1000: None}
    assert i.catching_up.take_older() is j.catching_up.take_older() is None


def test_requests_for_different_parts_do_not_cross_and_each_averages_its_own():
    i, j = gossip_state(normal(SIZE)), gossip_state(normal(SIZE, 1))
    second, _ = span(SIZE, span(SIZE, 0, SIZE / 4)[1], SIZE / 4)
    initiate(j, "i", 0.0, part=QUARTER)
    exchange, request = initiate(i, "j", 0.0, part=second)
    settle(i, exchange, respond(j, request, peer="i")[0])
    is_equal = np.isclose(i.x, j.x, atol=1e-6).reshape(4, -1).all(axis=1)
    assert is_equal.tolist() == [False, True, False, False]


def test_parts_of_models_that_have_hardly_trained_are_mixed():
    _, request = initiate(gossip_state(normal(SIZE), age=0), "j", 0.0, part=QUARTER)
    assert respond(gossip_state(normal(SIZE), age=5), request)[1].outcome == "flow"


@partial_requests
def test_robust_mode_refuses_parts(codec, part):
    _, request = initiate(gossip_state(normal(SIZE)), "j", 0.0, codec, part)
    reply, _ = respond(gossip_state(normal(SIZE), robust=RobustConfig()), request)
    assert reply.reason is Reason.PARTIAL


def test_a_flow_for_another_part_ends_the_exchange_without_a_change():
    state = gossip_state(constant(0, SIZE))
    exchange, _ = initiate(state, "j", 0.0, part=QUARTER)
    flow, _ = respond(gossip_state(constant(1, SIZE)), make_request(state.x))
    settle(state, exchange, flow)
    assert (len(state.open_exchanges), state.x.any()) == (0, False)


def test_a_near_flow_keeps_the_sum_and_both_ends_adapt_their_ranges():
    i, j = gossip_state(normal(SIZE)), gossip_state(normal(SIZE) + 1e-3 * normal(SIZE, 1))
    total, ranges = sum64(i.x, j.x), [state.ranges.of_blocks.copy() for state in (i, j)]
    exchange, request = initiate(i, "j", 0.0, "near")
    assert settle(i, exchange, respond(j, request)[0]).norm.norm > 0
    assert np.allclose(sum64(i.x, j.x), total, atol=1e-6, rtol=0)
    assert (i.ranges.of_blocks != ranges[0]).any()
    assert (j.ranges.of_blocks != ranges[1]).any()


@pytest.mark.parametrize("busy", ["", "i", "j"])
@pytest.mark.parametrize(("codec", "part"), [("near", QUARTER), ("near", b""), ("int8", QUARTER)])
def test_no_flow_exceeds_the_weight_that_its_request_has_reserved(codec, part, busy):
    states = {name: gossip_state(normal(SIZE)) for name in "ij"}
    if busy:
        states[busy].open("k", 0.0)
    _, request = initiate(states["i"], "j", 0.0, codec, part)
    assert 0 < respond(states["j"], request)[0].weight <= request.weight


# --- training and averaging together (invariant 6) -----------------------------------------------


def bias_after(speeds: np.ndarray, *, scaled: bool = False) -> float:
    """Quadratics |x - b_i|^2 / 2, spread 9.5: how far the mean ends from the mean of all b_i."""
    n, d, eta, steps = 20, 10, 0.004, 5
    rng = np.random.default_rng(4)
    b = rng.normal(size=(n, d)).astype(np.float32)
    b *= np.float32(9.5 / consensus_distance(b))
    world = World.of(np.zeros((n, d), np.float32))
    world.delay_s = lambda: 0.3
    credit = np.zeros(n)
    for _ in range(500):
        credit += speeds / speeds.max()
        for i in np.flatnonzero(credit >= 1):
            credit[i] -= 1
            share = 1 - (1 - eta) ** (steps / (speeds[i] / speeds.max() if scaled else 1))
            world.train(int(i), np.float32(share) * (b[i] - world.members[i].state.x))
            world.work_all()
            for _ in range(2):
                world.request(int(i), int((i + rng.integers(1, n)) % n))
        world.now += 1
        world.deliver_due()
    mean = np.mean([m.state.x for m in world.members], axis=0)
    return float(np.linalg.norm(mean - b.mean(axis=0)))


@pytest.mark.extended
def test_equal_speeds_end_at_the_mean_of_all_optima_and_unequal_ones_beside_it():
    speeds = np.random.default_rng(0).lognormal(0, 0.8, 20)
    assert bias_after(np.ones(20)) < 0.11
    unequal = bias_after(speeds)
    assert unequal > 0.5
    assert bias_after(speeds, scaled=True) < 0.25


# --- snapshots -----------------------------------------------------------------------------------


def test_a_snapshot_is_encoded_once_per_version_and_codec():
    state = gossip_state(normal(LARGE))
    first, second = state.snapshot("int8", 0.0), state.snapshot("int8", 1.0)
    assert second is first
    assert first.users == 2
    next(first.work)
    run_all(second.work)
    assert next(first.work, "done") == "done"
    assert state.snapshot("float32", 1.0) is not first
    first.release()
    second.release()
    assert first.users == 0
    assert state.snapshot("int8", 2.0) is first, "a released snapshot stays cached"


@pytest.mark.parametrize("change", ["reply", "settle", "apply", "catch-up"])
def test_every_change_of_the_weights_makes_a_new_snapshot_also_between_its_chunks(change):
    state = gossip_state(constant(0, LARGE))
    exchange, request = initiate(state, "j", 0.0)
    flow, _ = respond(gossip_state(constant(1, LARGE)), request)
    before = state.snapshot("float32", 0.0)
    run_all(before.work)
    if change == "catch-up":
        state.weights.age = 0
    work = {
        "reply": lambda: begin_reply(state),
        "settle": lambda: iter(state.settle(exchange, flow)[1] or ()),
        "apply": lambda: state.apply(constant(3, LARGE), 1, 0.1, state.lineage),
        "catch-up": lambda: take_pulled(state, Model(1000, payload(4, LARGE))),
    }[change]()
    next(work)
    during = state.snapshot("float32", 0.0)
    run_all(during.work)
    assert (during is before) == (change == "catch-up"), "a catch-up is atomic"
    run_all(work)
    after = state.snapshot("float32", 0.0)
    run_all(after.work)
    assert after is not during
    assert np.array_equal(before.encoded.values(), constant(0, LARGE))
    assert np.array_equal(after.encoded.values(), state.x)


def test_a_reply_never_uses_the_weight_reserved_for_own_requests():
    state = gossip_state(constant(0), mixing_weight=0.5, max_in_flight=1)
    exchange, _ = initiate(state, "j", 0.0)
    assert (exchange.weight, state.can_initiate()) == (0.5, False)
    assert respond(state, make_request(constant(1), seq=0))[1].weight == 0.5
    busy, mixed = respond(state, make_request(constant(1), seq=1))
    assert isinstance(busy, Busy)
    assert mixed.outcome == "busy"
    state.open_exchanges.close(exchange)
    assert respond(state, make_request(constant(1), seq=1))[0] == Cancelled(1), "busy is final"
    assert respond(state, make_request(constant(1), seq=2, weight=0.125))[1].weight == 0.125


def test_only_the_sole_user_of_a_snapshot_may_overwrite_it():
    state = gossip_state(normal(10))
    snapshot, nbytes = state.snapshot("float32", 0.0), 40
    state.snapshot("float32", 0.0)
    assert state.snapshots.take_over(snapshot, nbytes) is None
    snapshot.release()
    assert state.snapshots.take_over(snapshot, nbytes) is snapshot.encoded.data
    assert state.snapshot("float32", 0.0) is not snapshot, "nobody else may read it now"


def test_outcome_queries_back_off_up_to_eight_seconds_and_never_stop():
    state = gossip_state(constant(0))
    exchange = state.open("j", 0.0)
    pauses = []
    for _ in range(3000):
        state.unanswered(exchange, 100.0)
        pauses.append(exchange.next_attempt - 100.0)
    assert pauses[:4] == pytest.approx([0.2, 0.4, 0.8, 1.6])
    assert pauses == sorted(pauses)
    assert pauses[-1] == 8.0


@pytest.mark.parametrize("parts", [(b"", b""), (b"\xf0", b"\xf8"), (b"", b"\xfc")])
def test_two_nodes_whose_requests_cross_average_their_models(parts):
    i, j = (gossip_state(normal(2048, seed)) for seed in (0, 1))
    mean = (i.x + j.x) / 2
    at_i, to_j = initiate(i, "j", 0.0, "float32", parts[0])
    at_j, to_i = initiate(j, "i", 0.0, "float32", parts[1])
    from_j, from_i = respond(j, to_j, peer="i")[0], respond(i, to_i, peer="j")[0]
    settle(i, at_i, from_j)
    settle(j, at_j, from_i)
    np.testing.assert_allclose(np.stack([i.x - mean, j.x - mean])[:, :1024], 0, atol=1e-6)


def test_a_request_is_refused_if_its_sender_has_restarted_meanwhile():
    state = gossip_state(constant(1))
    state.refuse("k", 2, 0)
    reply, _, mixing = state.on_request("k", 1, make_request(constant(2)), newest_steps=0, now=0)
    assert reply.reason is Reason.INCARNATION and mixing is None


def test_the_model_reply_of_a_robust_peer_is_ignored_under_the_crash_fault_model():
    state = gossip_state(constant(1))
    exchange, _ = initiate(state, "j", 0.0)
    result, mixing = state.settle(exchange, ModelReply(exchange.seq, 1000, 1000, payload(2)))
    assert (result.outcome, mixing) == ("ignored", None)


@pytest.mark.parametrize(("has_timed_out", "lag_cycles"), [(False, 1), (True, 0)])
def test_a_reply_after_a_timeout_says_nothing_of_the_usual_lag(has_timed_out, lag_cycles):
    state = gossip_state(constant(0))
    exchange, request = initiate(state, "j", 0.0)
    if has_timed_out:
        state.unanswered(exchange, 1.0)
    run_all(state.apply(constant(1), 5, 0.1, state.lineage))
    settle(state, exchange, respond(gossip_state(constant(1)), request)[0])
    assert state.times.of("j").lag_cycles == lag_cycles


def test_a_peer_that_has_refused_a_part_gets_whole_models_until_it_has_one():
    policy = gossip_state(np.zeros(4096), codec="float32", part=0.5).link_policy
    policy.on_part_refused("j")
    assert [policy.choose(peer, 0.1, None).share for peer in "jk"] == [1, 0.5]
    policy.on_whole_accepted("j")
    assert policy.choose("j", 0.1, None).share == 0.5
