"""What a member sends, and what a receiver makes of any bytes."""

import zlib
from contextlib import suppress

import numpy as np
import pytest

from p2pfl.core.parameters import Layout
from p2pfl.epochs.rules.local.author import Author
from p2pfl.epochs.rules.local.gain import Agreement, adam_gain, weight_of
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.common import UNIT, Move
from p2pfl.epochs.rules.model.update import (
    LogEntry,
    PackedUpdate,
    decode,
    encode,
    pack_update,
    unpack_update,
)
from p2pfl.errors import LearnerError, TaskError, WireError
from tests.epochs.rules.swarm import Member

ENTRY = LogEntry("000000aa", 1, 1)


def take(z, common, count, weight=1.0):
    pieces = Pieces(np.split(z, [z.size // 3]))
    return Author(np.random.default_rng(0)).take(pieces, common, count, weight)


def test_an_update_has_the_largest_movement_in_about_a_byte_a_value():
    z = np.random.default_rng(0).normal(size=400_000).astype(np.float32)
    content, move = take(z, np.zeros_like(z), 20_000, weight=0.5)
    assert move.at.size == pytest.approx(20_000, rel=0.15)
    assert np.abs(z[move.at]).min() >= np.abs(np.delete(z, move.at)).max()
    assert np.median(np.abs(move.values / z[move.at])) == pytest.approx(0.5, abs=0.08)
    data = pack_update(ENTRY, content)
    assert len(data) < 1.1 * move.at.size
    received = decode(unpack_update(data), z.size).move
    assert np.array_equal(received.at, move.at)
    assert np.array_equal(received.values, move.values)


def test_what_one_update_leaves_out_comes_with_later_ones():
    member = Member(1, np.zeros(300, np.float32))
    member.z += (moved := np.random.default_rng(0).normal(size=300).astype(np.float32))
    for _ in range(40):
        member.step(0, scale=0)
    assert member.replica.weights == pytest.approx(0.4 * moved, abs=1e-3)


def test_far_places_and_large_multiples_survive_the_coding():
    at, multiples = np.array([0, 1, 256, 70_000, 3_000_000]), np.array([1, -1, 128, -32768, 5])
    move = decode(PackedUpdate(ENTRY, encode(at, multiples, 3 * UNIT)), 3_000_001).move
    assert move.at.tolist() == at.tolist()
    assert (move.values / (3 * UNIT)).tolist() == multiples.tolist()


@pytest.mark.parametrize(
    ("value", "error"), [(np.nan, LearnerError), (-np.inf, LearnerError), (1e9, TaskError)]
)
def test_weights_that_cannot_be_summed_are_never_sent(value, error):
    z = np.random.default_rng(0).normal(size=200_000).astype(np.float32)
    z[77_777] = value
    with pytest.raises(error):
        take(z, np.zeros_like(z), 100)


def test_a_member_that_is_behind_counts_more_but_never_over_one():
    shares, batches = dict.fromkeys("abcd", 0.25), dict.fromkeys("abcd", 40)
    assert weight_of("a", shares, batches, 1) == 0.25
    assert 0.4 < weight_of("a", shares, batches | {"a": 10}, 1) < 0.5
    assert weight_of("a", shares, batches | {"a": 0}, 2) == 1


def layout_with(*sizes):
    return Layout.of({str(at): np.zeros(size, np.float32) for at, size in enumerate(sizes)})


@pytest.mark.parametrize(
    ("shares", "cap"), [([0.5] * 2, 1.4), ([1 / 27] * 27, 3), ([0.65] + [0.01] * 35, 1.4)]
)
def test_the_cap_on_adams_gain_grows_with_the_members_that_count(shares, cap):
    assert adam_gain(dict(enumerate(shares)), 0) == pytest.approx(cap)


@pytest.mark.parametrize(
    ("scales", "is_low"), [((1,), False), ((1, 1), False), ((1, 0.01), False), ((1, -0.01), True)]
)
def test_neither_a_large_array_nor_a_small_member_hides_whether_members_agree(scales, is_low):
    rng, agreement = np.random.default_rng(0), Agreement(layout_with(40_000, 1000))
    for author, scale in enumerate(scales):
        values = np.float32(scale * np.append(rng.normal(size=40_000), np.ones(1000)))
        agreement.record(author, Move(np.arange(values.size), values))
    for _ in range(4):
        agreement.on_own_update()
    assert agreement.is_low == is_low


def test_a_single_bias_does_not_decide_whether_members_agree():
    agreement = Agreement(layout_with(40_000, 1))
    for bias in 1, -1, 1, -1:
        values = np.float32(np.append(np.ones(40_000), bias))
        agreement.record(bias, Move(np.arange(values.size), values))
        agreement.on_own_update()
    assert 0.9 < agreement.cosine < 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signs", "cosine", "gain"),
    [
        ((9, 9, 9, 9), 1, 1),
        ((1, 1, 1, 1), 0.5, 1.26),
        ((0, 0, 0, 0), 0, 1.59),
        ((9, -9, 9, -9), -1 / 3, 1.59),
    ],
)
def test_adams_gain_rises_to_its_cap_as_the_members_agree_less(signs, cosine, gain):
    rng, agreement, at = np.random.default_rng(0), Agreement(layout_with(20_000)), np.arange(20_000)
    for _ in range(40):
        signal = rng.normal(size=at.size)
        for author, sign in zip("abcd", signs, strict=True):
            agreement.record(author, Move(at, np.float32(sign * signal + rng.normal(size=at.size))))
        agreement.on_own_update()
    assert agreement.cosine == pytest.approx(cosine, abs=0.03)
    assert adam_gain(dict.fromkeys("abcd", 0.25), agreement.recent) == pytest.approx(gain, rel=0.05)


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"size": 11}, "it has 11 values, expected at most 10"),
        ({"size": 3}, "do not have the 3 bytes"),
        ({"gaps": zlib.compress(bytes([5, 5]))}, "it changes value 11, but the model has 10"),
        ({"gaps": zlib.compress(bytes(10**7))}, "do not have the 2 bytes"),
        ({"multiples": b"junk"}, "cannot be decompressed"),
        ({"step": 1e30}, "it adds up to"),
        ({"step": 0.1}, "expected small multiples"),
        ({"statistics": np.float32([np.nan]).tobytes()}, "statistics are not finite"),
        ({"statistics": bytes(44)}, "statistics have 44 bytes"),
    ],
)
def test_a_malformed_or_oversized_update_is_refused_and_changes_nothing(changes, sentence):
    replica = Member(1, np.ones(10, np.float32)).replica
    content = encode(np.array([2, 7]), np.array([1, -3]), 0.25)
    with pytest.raises(WireError, match=f"update 1 of 000000aa: .*{sentence}"):
        replica.receive(pack_update(ENTRY, content._replace(**changes)))
    assert not (replica.waiting or replica.log.counts)
    assert replica.receive(pack_update(ENTRY, content)) == ENTRY


@pytest.mark.extended
def test_any_damage_to_a_message_is_a_wire_error_or_harmless():
    rng, weights = np.random.default_rng(0), np.ones(300, np.float32)
    a, b = Member(1, weights.copy()), Member(2, weights)
    a.step(0)
    a.hear(b, b.say(a, 0), 0)
    whole = a.say(b, 0)
    for _ in range(1000):
        data = bytearray(whole)
        data[rng.integers(len(data))] = rng.integers(256)
        b.start(b.saved)
        with suppress(WireError):
            b.hear(a, bytes(data), 0)
        assert np.isfinite(b.replica.weights).all()
