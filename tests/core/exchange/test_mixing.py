"""Staleness, weight, flow, and how fast averaging brings models together (PROTOCOL 4, 5 and 7)."""

from __future__ import annotations

import itertools
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.core.codecs import CODECS, Encoded, encode
from p2pfl.core.exchange.mixing import (
    STALENESS_MAX,
    WEIGHT_MIN,
    FlowNorm,
    Mixing,
    MixingBudget,
    add_flow_step,
    consensus_distance,
    finish,
    staleness,
    subtract_flow_step,
)
from p2pfl.core.parameters import CHUNK, chunks
from tests.core.world import gossip_state, initiate, respond, run_all, settle

LARGEST = np.finfo(np.float32).max
FRESH = {
    "version_lag_steps": 0,
    "cycle_steps": 10,
    "lag_cycles": 0.0,
    "residence_s": 0.0,
    "round_trip_s": 0.0,
    "cycle_s": 0.5,
}
NUMBERS = st.floats(0, 1e300)


def tau(**measured: float) -> float:
    return staleness(**(FRESH | measured))


def rng() -> np.random.Generator:
    return np.random.default_rng(0)


def added(x: np.ndarray, received: Encoded, weight: float, norm: FlowNorm | None = None) -> Mixing:
    """The responder's mixing of a received model into `x`: (d,)."""
    step = add_flow_step(x, received, weight, rng(), norm or FlowNorm())
    return Mixing(received, step, is_reply=True)


def subtracted(x: np.ndarray, flow: Encoded, norm: FlowNorm | None = None) -> Mixing:
    """The initiator's mixing of a flow into `x`: (d,)."""
    return Mixing(flow, subtract_flow_step(x, flow, norm or FlowNorm()))


# --- staleness (section 5) -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("measured", "cycles"),
    [
        ({"version_lag_steps": 35}, 3.5),
        ({"lag_cycles": 2.25}, 2.25),
        ({"residence_s": 2.0}, 4.0),
        ({"round_trip_s": 1.5}, 3.0),
    ],
)
def test_staleness_is_the_largest_of_four_measures(measured, cycles):
    assert tau(**measured) == pytest.approx(cycles)
    others = {"version_lag_steps": 1, "lag_cycles": 0.1, "residence_s": 0.05, "round_trip_s": 0.05}
    assert tau(**(others | measured)) == pytest.approx(cycles)


def test_durations_are_ignored_until_the_own_cycle_time_is_known():
    assert tau(residence_s=1e6, round_trip_s=1e6, cycle_s=0.0) == 0
    assert tau(version_lag_steps=20, residence_s=1e6, cycle_s=0.0) == 2


@given(st.integers(-(2**63), 2**63), st.integers(0, 2**63), NUMBERS, NUMBERS, NUMBERS, NUMBERS)
def test_staleness_is_bounded_for_any_input(lag, steps, cycles, rested, trip, own):
    found = staleness(
        version_lag_steps=lag,
        cycle_steps=steps,
        lag_cycles=cycles,
        residence_s=rested,
        round_trip_s=trip,
        cycle_s=own,
    )
    assert 0 <= found <= STALENESS_MAX


# --- flows ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("size", [1, 256, 257, CHUNK + 3])
def test_what_one_end_adds_the_other_subtracts_bit_by_bit(codec, size):
    x, y = (np.random.default_rng(seed).normal(size=size).astype(np.float32) for seed in (1, 2))
    received, came, went = encode(codec, y, rng()), FlowNorm(), FlowNorm()
    before, theirs = x.copy(), np.zeros(size, np.float32)
    run_all(added(x, received, 0.3, came))
    run_all(subtracted(theirs, received, went))
    assert np.array_equal(x, before + received.values())
    assert np.array_equal(theirs, -received.values())
    assert went.norm == pytest.approx(np.linalg.norm(received.values()), rel=1e-4)
    assert came.norm == pytest.approx(went.norm, rel=2e-2)


@pytest.mark.parametrize("codec", CODECS)
def test_a_model_is_mixed_while_it_arrives_and_finished_chunks_can_be_sent(codec):
    """However the bytes arrive, both ends get the same bits as from a complete payload."""
    size, nbytes = 2 * CHUNK + 257, CODECS[codec].nbytes
    model = encode(codec, np.linspace(-1, 1, size, dtype=np.float32), rng())
    whole, at_once = replace(model, data=model.data.copy()), np.zeros(size, np.float32)
    run_all(added(at_once, whole, 0.5))

    x, y = np.zeros(size, np.float32), np.zeros(size, np.float32)
    request, reply = (replace(model, data=np.full_like(model.data, 0xFF)) for _ in "xy")
    adding, subtracting, sent = added(x, request, 0.5), subtracted(y, reply), 0
    for received in [0, 1, nbytes(CHUNK) - 1, nbytes(CHUNK) + 5, nbytes(size)]:
        request.data[sent:received] = model.data[sent:received]
        final = adding.advance(received)
        ends = [0, *(nbytes(at.stop) for at in chunks(size, CODECS[codec].chunk))]
        assert final == max(end for end in ends if end <= received)
        reply.data[:final] = request.data[:final]
        assert subtracting.advance(final) == final
        sent = final
    assert adding.is_over
    assert subtracting.is_over
    assert np.array_equal(request.data, whole.data)
    assert np.array_equal(x, at_once)
    assert np.array_equal(y, -whole.values())


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("reached", [0, 1, 2])
def test_chunks_after_an_abort_do_not_flow(codec, reached):
    size = 2 * CHUNK + 257
    x, untouched = np.zeros(size, np.float32), slice(reached * CHUNK, size)
    received = encode(codec, np.ones(size, np.float32), rng())
    received.chunk(untouched)[:] = 0xFF
    mixing = added(x, received, 0.5)
    mixing.advance(CODECS[codec].nbytes(reached * CHUNK))
    mixing.abort()
    assert mixing.advance(received.nbytes) == CODECS[codec].nbytes(reached * CHUNK)
    assert not received.values()[untouched].any()
    assert np.array_equal(x, received.values())


def test_chunks_that_arrive_after_a_cut_do_not_flow():
    """The bytes that come later must not go back as if they had flowed."""
    size = 3 * CHUNK
    x, calls = np.zeros(size, np.float32), list[bool]()
    received = encode("float32", np.zeros(size, np.float32), rng())
    step = add_flow_step(x, received, 1.0, rng(), FlowNorm(limit=1.0))
    mixing = Mixing(received, step, calls.append, is_reply=True)
    for at in chunks(size):
        received.chunk(at).view(np.float32)[:] = 1.0 if at.start == CHUNK else 1e-6
        mixing.advance(4 * at.stop)
    assert calls == [False]
    assert not received.values()[CHUNK:].any()
    assert np.array_equal(x, received.values())


def test_an_exception_ends_the_mixing_and_reaches_the_callbacks() -> None:
    received, calls = encode("float32", np.ones(4, np.float32), rng()), list[object]()

    def broken(_: slice) -> bool:
        raise ZeroDivisionError

    mixing = Mixing(received, broken, calls.append, is_reply=True)
    mixing.on_done = lambda error: calls.append(type(error))
    with pytest.raises(ZeroDivisionError):
        mixing.advance(16)
    mixing.abort()
    assert calls == [False, ZeroDivisionError]
    assert not received.values().any()


@pytest.mark.parametrize("codec", CODECS)
def test_nothing_flows_where_the_own_model_is_not_finite(codec):
    x = np.array([np.nan, np.inf, -np.inf, 1.0], np.float32)
    received, norm = encode(codec, np.full(4, 2.0, np.float32), rng()), FlowNorm()
    run_all(added(x, received, 0.5, norm))
    assert CODECS[codec].finite(received.data)
    assert np.allclose(received.values(), [0, 0, 0, 0.5])
    assert norm.norm == pytest.approx(0.5)


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
@given(
    st.lists(
        st.sampled_from([0.0, 1.0, 1e20, -1e20, 3e38, -3e38, float(LARGEST), -float(LARGEST)]),
        min_size=2,
        max_size=8,
    ),
    st.floats(0.01, 1),
)
def test_a_flow_between_huge_models_is_finite_without_warnings(codec, values, weight):
    x = np.array(values, np.float32)
    received = encode(codec, x[::-1].copy(), rng())
    run_all(added(x, received, weight))
    assert CODECS[codec].finite(received.data)
    run_all(subtracted(x[::-1].copy(), received))


# --- the budget (invariant 5) --------------------------------------------------------------------


@given(st.lists(st.tuples(st.sampled_from(["ask", "answer", "settle"]), st.floats(0, 1))))
def test_the_remaining_budget_always_covers_the_reserved_weight(operations):
    """kappa >= Q after any sequence of requests, replies and settlements."""
    budget, promised, left = MixingBudget(0.5), [], 1.0
    for what, fraction in operations:
        reserved = sum(promised)
        if what == "ask" and (q := budget.request_weight(reserved)):
            promised.append(q)
        elif what == "answer" and (most := budget.max_reply_weight(reserved)):
            budget.answered(most * fraction)
            left *= 1 - most * fraction
        elif what == "settle" and promised:
            weight = promised.pop() * fraction
            budget.settled(weight)
            left -= weight
        if not promised:
            budget.renew()
            left = 1.0
        assert left - sum(promised) >= -1e-9


def test_a_weight_below_the_minimum_becomes_zero_unless_configured():
    budget = MixingBudget(0.5)
    assert (budget.max_reply_weight(0.0), budget.request_weight(0.0)) == (1.0, 0.5)
    budget.answered(0.5)
    assert budget.max_reply_weight(0.5 * (1 - WEIGHT_MIN / 2)) == 0
    assert budget.max_reply_weight(0.5 * (1 - 2 * WEIGHT_MIN)) > 0
    assert budget.request_weight(0.5 - WEIGHT_MIN) == 0
    assert MixingBudget(0.01).request_weight(0.9) == 0.01


# --- how fast it works ---------------------------------------------------------------------------


def test_consensus_distance_is_the_root_mean_square_distance_to_the_mean():
    assert consensus_distance(np.array([[0, 0], [6, 8]], np.float32)) == 5
    assert consensus_distance(np.full((4, 3), 7, np.float32)) == 0
    far = np.float32(1e6) + np.array([[-0.5], [0.5]], np.float32)
    assert consensus_distance(far) == 0.5


@pytest.mark.slow
@pytest.mark.parametrize("c", [0.05, 0.1, 0.25, 0.5])
def test_one_random_exchange_contracts_as_in_section_7_invariant_2(c):
    """E over all ordered pairs is exact, so only the rounding of float32 is allowed for."""
    n = 16
    models = np.random.default_rng(5).normal(size=(n, 12)).astype(np.float32)
    before, after = consensus_distance(models) ** 2, []
    for i, j in itertools.permutations(range(n), 2):
        initiator, responder = (gossip_state(models[k], mixing_weight=c) for k in (i, j))
        pending, request = initiate(initiator, "j", now=0.0)
        reply, mixed = respond(responder, request)
        assert mixed.weight == c
        settle(initiator, pending, reply)
        mixed_models = models.copy()
        mixed_models[i], mixed_models[j] = initiator.x, responder.x
        after.append(consensus_distance(mixed_models) ** 2)
    expected = 1 - 4 * c * (1 - c) / (n - 1)
    if c == 0.5:
        assert expected == pytest.approx(0.93333, abs=1e-5)
    assert np.mean(after) / before == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("is_reply", [False, True])
@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_mixing_that_is_dropped_or_fails_its_check_zeroes_only_a_reply(is_reply, is_dropped):
    values, steps, ends = np.ones(4, np.float32), [], []
    payload = Encoded("float32", 4, values.view(np.uint8))
    mixing = Mixing(payload, steps.append, ends.append, is_reply=is_reply)
    mixing.check_chunk = lambda _: False
    if is_dropped:
        del mixing
    else:
        finish(mixing)
    assert (steps, ends, values.any()) == ([], [False], not is_reply)
