"""Parts and the near codec: closed forms, the conserved sum, and hostile bytes."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.core.codecs import Encoded, near, round_trip_nbytes
from p2pfl.core.exchange.mixing import consensus_distance
from p2pfl.core.parameters.parts import Part, bitmap_of, unit_of, units_in
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Busy, Cancelled, Flow, Model, Packet, Reason
from p2pfl.errors import WireError
from p2pfl.gossip.rules.exchange.catch_up import Fetching
from tests.core.world import gossip_state, initiate, normal, respond, settle, sum64


def request_of(x, range_):
    blocks = np.empty(x.size // 256, near.REQUEST)
    near.encode_request(
        x, np.full(len(blocks), range_, np.float32), np.random.default_rng(0), blocks
    )
    return blocks


def exchange(i, j, part=b"", name="i"):
    opened, request = initiate(i, "j", 0.0, "near", part)
    j.refuse(name, 1, request.seq)
    settle(i, opened, respond(j, request, peer=name)[0])


def test_a_block_in_range_is_decoded_to_half_a_step_and_any_other_does_not_flow():
    theirs, step = 100 * normal(256 * 400), 4 / near.STEPS_PER_RANGE
    ours = theirs + normal(theirs.size, 1) * np.repeat(np.float32([1, 10] * 200), 256)
    found, is_near = near.differences(request := request_of(theirs, 4), ours)
    error = (found - near.rotated(theirs - ours, request["basis"]))[is_near]
    assert is_near.tolist() == [True, False] * 200
    assert not found[~is_near].any()
    assert np.abs(error).max() <= 0.501 * step
    assert (error.mean(), error.var()) == pytest.approx((0, step**2 / 12), abs=0.004)


def test_a_flow_is_a_projection_that_carries_81_percent_of_the_decoded_difference():
    theirs, reply = normal(256 * 400), np.empty(400, near.REPLY)
    request, ours = request_of(theirs, 4), np.zeros_like(theirs)
    near.encode_reply(request, ours, 1.0, reply)
    flow = near.decode_reply(reply.view(np.uint8), theirs.size)
    carried, decoded = (
        flow @ flow / (theirs @ theirs),
        1 / (1 + (4 / near.STEPS_PER_RANGE) ** 2 / 12),
    )
    assert np.square(theirs - flow).sum() / (theirs @ theirs) == pytest.approx(
        1 - carried, abs=0.01
    )
    assert carried / decoded == pytest.approx(0.81, abs=0.03)


@given(st.sampled_from([300, 2410, 70_001, 1_200_003]), st.integers(0, 99))
def test_a_part_is_the_values_of_its_units(size, seed):
    units = np.random.default_rng(seed).integers(units_in(size), size=3)
    units[0] = units_in(size) - 1 if seed % 2 else units[0]
    x = np.arange(size, dtype=np.float32)
    part, unit = Part(x, bitmap_of(size, units)), unit_of(size)
    expected = np.concatenate([x[at * unit :][:unit] for at in np.unique(units)])
    np.testing.assert_array_equal(part[0 : part.size], expected)


@pytest.mark.extended
@given(
    st.sampled_from(["near", "int8", "float32"]),
    st.floats(0.01, 1),
    st.floats(1e-3, 1e3),
    st.floats(0.05, 0.5),
    st.integers(0, 200_000),
)
def test_the_sum_stays_for_any_part_range_weight_and_broken_request(
    codec, share, range_, weight, cut
):
    i, j = (gossip_state(normal(40_001, seed), mixing_weight=weight) for seed in (0, 1))
    i.ranges.of_blocks[:], before = range_, sum64(i.x, j.x)
    opened, request = initiate(
        i, "j", 0.0, codec, i.ranges.draw(share * 40_001, np.random.default_rng(cut))
    )
    reply, _, mixing = j.on_request("i", 1, request, newest_steps=0, now=0.0)
    mixing.advance(cut)
    mixing.abort()
    for _ in range(2):
        settle(i, opened, reply)
    np.testing.assert_allclose(sum64(i.x, j.x), before, atol=1e-5)


@pytest.mark.parametrize("share", [1, 0.6, 0.25])
def test_one_exchange_contracts_as_the_closed_form_says(share):
    i, j = (gossip_state(normal(256 * 400, seed)) for seed in (0, 1))
    i.ranges.of_blocks[:], before = 2**2.5, consensus_distance(np.stack([i.x, j.x]))
    exchange(i, j, i.ranges.draw(share * i.x.size, np.random.default_rng(0)))
    ratio = (consensus_distance(np.stack([i.x, j.x])) / before) ** 2
    lost = 0.19 + (2**2.5 / near.STEPS_PER_RANGE) ** 2 / 24
    assert ratio == pytest.approx(1 - share * (1 - lost), abs=0.015)


def test_units_take_turns_and_one_that_differs_more_comes_more_often():
    ranges, rng = near.Ranges(normal(256 * 8)), np.random.default_rng(0)
    assert len({ranges.draw(256, rng) for _ in range(8)}) == 8
    ranges.of_blocks[0] *= 1e6
    drawn = [ranges.draw(256, rng) for _ in range(80)]
    assert len(set(drawn)) == 8
    assert drawn.count(b"\x80") > 40


@pytest.mark.parametrize("growth", [near.GROWTH, 1.0])
def test_ranges_recover_by_doubling_and_without_it_models_never_agree(growth, monkeypatch):
    monkeypatch.setattr(near, "GROWTH", growth)
    i, j = (gossip_state(normal(2560, seed)) for seed in (0, 1))
    i.ranges.of_blocks[:] = 4 / 2**10
    for _ in range(10 + 2):
        exchange(i, j)
    assert (np.std(i.x - j.x) < 0.5) == (growth > 1)


def test_a_peer_whose_range_is_too_narrow_does_not_narrow_ours():
    i, j = (gossip_state(normal(2560, seed)) for seed in (0, 1))
    i.ranges.of_blocks[:], j.ranges.of_blocks[:] = 0.001, 5
    exchange(i, j)
    assert (j.ranges.of_blocks == 5).all()


def test_repeated_exchanges_keep_contracting():
    """In a fixed basis, a few large values would be left, and keep the grid coarse."""
    i, j = (gossip_state(normal(256 * 40, seed), mixing_weight=0.25) for seed in (0, 1))
    i.ranges.of_blocks[:] = 6
    for _ in range(16):
        exchange(i, j)
    assert np.std(i.x - j.x) < 0.03  # 0.16 in a fixed basis


def test_a_quarter_in_near_is_forty_times_fewer_bytes():
    assert round_trip_nbytes("float32", 2410) / (round_trip_nbytes("near", 2410) / 4) > 40


@pytest.mark.slow
@given(st.binary(min_size=264, max_size=264), st.binary(min_size=112, max_size=112))
def test_hostile_blocks_leave_models_finite_and_ranges_bounded(requested, replied):
    state = gossip_state(normal(300))
    before = state.ranges.of_blocks.copy()
    opened, request = initiate(state, "j", 0.0, "near")
    request.payload.data[:] = bytearray(requested)
    respond(state, request)
    data = np.frombuffer(replied, np.uint8)
    if near.is_finite_reply(data):
        settle(state, opened, Flow(0, 1000, 0.5, 0.0, Encoded("ternary", 300, data)))
    assert np.linalg.norm(state.x) < 1000
    assert (np.abs(np.log2(state.ranges.of_blocks / before)) <= 4).all()


@pytest.mark.parametrize("bitmap", [b"\x00", b"\x20", b"\x40", b"\x80\x00"])
def test_a_false_bitmap_is_refused_at_both_ends(bitmap):
    state = gossip_state(normal(300))
    opened, request = initiate(state, "j", 0.0, "int8", b"\x80")
    false = replace(request.payload, part=bitmap)
    assert respond(state, replace(request, payload=false))[0].reason is Reason.SHAPE
    assert state.settle(opened, Flow(0, 1000, 0.5, 0.0, false))[0].outcome == "rejected: shape"
    np.testing.assert_array_equal(state.x, normal(300))


def test_a_model_message_in_a_relative_codec_is_rejected():
    body = Model(1, Encoded("near", 256, np.zeros(132, np.uint8)))
    with pytest.raises(WireError, match="codec is 'near'"):
        wire.decode(wire.encode(Packet("s", "0" * 16, "0" * 8, "10.0.0.1:1", 1, body)))


@pytest.mark.parametrize("young", "ij")
def test_a_part_is_not_mixed_into_a_much_younger_model_which_is_told_to_download(young):
    i, j = gossip_state(normal(512)), gossip_state(normal(512, 1))
    (i if young == "i" else j).weights.age = 5
    opened, request = initiate(i, "j", 0.0, "float32", b"\x80")
    reply = respond(j, request, peer="i")[0]
    settle(i, opened, reply)
    assert isinstance(reply, Cancelled)
    older = i.catching_up.take_older(), j.catching_up.take_older()
    assert older == ((("j", j.age), None) if young == "i" else (None, ("i", i.age)))
    np.testing.assert_array_equal([i.x, j.x], [normal(512), normal(512, 1)])


def test_a_node_that_downloads_mixes_nothing():
    i, j = gossip_state(normal(512)), gossip_state(normal(512, 1))
    with j.catching_up.fetching(Fetching.DOWNLOAD):
        assert not j.can_initiate()
        assert isinstance(respond(j, initiate(i, "j", 0.0, "near")[1])[0], Busy)


def test_a_corrupt_model_does_not_flow_though_its_range_is_wide_enough():
    i, j = gossip_state(1e4 * normal(512)), gossip_state(normal(512, 1))
    i.ranges.of_blocks[:] = 5e4
    assert respond(j, initiate(i, "j", 0.0, "near")[1])[1].norm.is_cut
    np.testing.assert_array_equal(j.x, normal(512, 1))
