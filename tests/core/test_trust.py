"""Reputation, bans, signed statements and equivocation proofs."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.config import ReputationConfig
from p2pfl.core.trust import (
    POINTS,
    EquivocationDetector,
    Reputation,
    contradict,
    revocation_bytes,
    statement_bytes,
)
from p2pfl.core.wire.messages import Reason, Revocation, SignedDigest


def reputation(limit: int = 100, **max_bans: int) -> Reputation:
    config = ReputationConfig(half_life_s=60, suspend_at=8, resume_at=2)
    return Reputation(config, limit, **max_bans)


def test_points_fade_to_half_in_a_half_life():
    table = reputation()
    table.fault("a", Reason.SHAPE, 0.0)
    assert table.points("a", 60.0) == pytest.approx(POINTS[Reason.SHAPE] / 2)


def test_a_peer_is_suspended_at_the_bound_and_returns_when_its_points_have_faded():
    table = reputation()
    assert not table.fault("a", Reason.CLIP, 0.0)
    assert table.fault("a", Reason.CLIP, 0.0)
    assert not table.fault("a", Reason.SHAPE, 0.0), "a suspension is reported once"
    table = reputation()
    for _ in range(2):
        table.fault("a", Reason.CLIP, 0.0)
    assert table.is_suspended("a", 0.0)
    assert table.suspended(0.0) == {"a": {Reason.CLIP: 2}}
    assert table.is_suspended("a", 119.0)
    assert not table.is_suspended("a", 121.0)
    assert table.suspended(121.0) == {}


def test_crashes_slowness_and_lost_messages_cost_nothing():
    table = reputation()
    for reason in ("timeout", "unreachable", Reason.INCARNATION, Reason.STALE_SEQ, Reason.SWARM):
        for _ in range(1000):
            assert not table.fault("a", reason, 0.0)
    assert not table.has_faults


def test_a_minute_of_distance_refusals_suspends_nobody():
    table = reputation()
    for second in range(60):
        table.fault("honest", Reason.DISTANCE, float(second))
    assert not table.is_suspended("honest", 60.0)


@given(st.lists(st.tuples(st.integers(0, 500), st.sampled_from([*POINTS, "proof"])), max_size=300))
def test_memory_is_bounded_and_neither_faults_nor_bans_flush_a_ban(events):
    table = reputation(limit=10)
    table.ban("guilty", Reason.EQUIVOCATION, 0.0)
    banned = {"guilty"}
    for at, (peer, reason) in enumerate(events):
        name = f"stranger {peer}"
        if reason == "proof":
            assert table.ban(name, Reason.EQUIVOCATION, float(at)) == (name not in banned)
            banned.add(name)
        else:
            assert not table.fault(name, reason, float(at)) or name not in banned
        assert len(table._records) <= 10
    assert all(table.is_suspended(name, 1e9) for name in banned)
    assert len(table.suspended(1e9)) == min(len(banned), 10)


def test_ten_thousand_bans_flush_neither_the_first_nor_anybodys_points():
    table = reputation(limit=10)
    table.fault("b", Reason.CLIP, 0.0)
    for number in range(10_000):
        assert table.ban(f"{number:032x}", Reason.EQUIVOCATION, 1.0)
    assert table.is_suspended(f"{0:032x}", 1e9)
    assert table.points("b", 1.0) > 0
    # the status lists the newest
    assert list(table.suspended(1e9)) == [f"{number:032x}" for number in range(9999, 9989, -1)]


def test_beyond_its_bound_a_ban_fades_like_faults_and_the_earlier_ones_stay():
    table = reputation(max_bans=2)
    assert all(table.ban(peer, Reason.EQUIVOCATION, 0.0) for peer in "abc")
    assert not table.ban("c", Reason.EQUIVOCATION, 1.0)
    assert table.suspended(1.0).keys() == {"a", "b", "c"}
    assert table.suspended(1000.0).keys() == {"a", "b"}


# --- statements ----------------------------------------------------------------------------------

STATEMENT = SignedDigest("ab" * 16, 3, 7, 100, b"d" * 32, b"p" * 96)


@pytest.mark.parametrize(
    "change",
    [
        {"node": "cd" * 16},
        {"incarnation": 4},
        {"seq": 8},
        {"age": 101},
        {"digest": b"e" * 32},
    ],
)
def test_every_field_is_signed(change):
    assert statement_bytes("swarm", STATEMENT) != statement_bytes(
        "swarm", replace(STATEMENT, **change)
    )


def test_signed_bytes_are_separated_by_swarm_and_by_purpose():
    assert statement_bytes("swarm", STATEMENT) != statement_bytes("other", STATEMENT)
    assert b"snapshot" in statement_bytes("swarm", STATEMENT)
    assert b"denial" in revocation_bytes(Revocation("ab" * 16, 1, b""))


def test_two_statements_of_one_seq_that_differ_are_evidence():
    detector, other = EquivocationDetector(10), replace(STATEMENT, digest=b"e" * 32)
    assert detector.observe(STATEMENT) is None
    evidence = detector.observe(other)
    assert evidence is not None
    assert {evidence.first, evidence.second} == {STATEMENT, other}


@given(st.integers(0, 3), st.integers(0, 3), st.integers(0, 3), st.integers(0, 3))
def test_only_one_seq_of_one_incarnation_of_one_node_contradicts_itself(
    incarnation, seq, age, digest
):
    other = SignedDigest(STATEMENT.node, incarnation, seq, age, bytes([digest]) * 32, b"")
    first = SignedDigest(STATEMENT.node, 1, 1, 1, bytes([1]) * 32, b"")
    same = incarnation == seq == 1
    assert contradict(first, other) == (same and (age, digest) != (1, 1))


def test_the_detector_evicts_the_oldest_and_never_sends_a_statement_to_its_author():
    detector = EquivocationDetector(5, per_node=5)
    for seq in range(20):
        detector.observe(replace(STATEMENT, seq=seq))
    assert len(detector) == 5
    sample = detector.sample(50, np.random.default_rng(0), not_of="ff" * 16)
    assert {statement.seq for statement in sample} <= set(range(15, 20))
    assert sample
    assert detector.sample(50, np.random.default_rng(0), not_of=STATEMENT.node) == ()
    assert EquivocationDetector(5).sample(2, np.random.default_rng(0), not_of="") == ()


@given(st.permutations(range(12)))
def test_the_detector_keeps_the_newest_by_number_in_whatever_order_they_come(order):
    detector = EquivocationDetector(5, per_node=4)
    for seq in order:
        detector.observe(replace(STATEMENT, seq=seq))
    assert [seq for seq in range(12) if detector.has_seen(replace(STATEMENT, seq=seq))] == [
        8,
        9,
        10,
        11,
    ]
    assert all(
        detector.has_forgotten(STATEMENT.node, STATEMENT.incarnation, seq) for seq in range(8)
    )
    assert not any(
        detector.has_forgotten(STATEMENT.node, STATEMENT.incarnation, seq) for seq in range(8, 15)
    )


def test_an_evicted_seq_cannot_be_reused():
    detector = EquivocationDetector(5, per_node=4)
    detector.observe(STATEMENT)
    for seq in range(4):
        detector.observe(replace(STATEMENT, incarnation=STATEMENT.incarnation + 1, seq=seq))
    for incarnation in range(STATEMENT.incarnation + 1):
        assert detector.has_forgotten(STATEMENT.node, incarnation, STATEMENT.seq)
    assert not detector.has_forgotten(STATEMENT.node, STATEMENT.incarnation + 1, 0)
    assert not detector.has_forgotten("ee" * 16, STATEMENT.incarnation, STATEMENT.seq)
    assert detector.observe(replace(STATEMENT, digest=b"e" * 32)) is None
    assert not detector.has_seen(replace(STATEMENT, digest=b"e" * 32))


def test_a_node_cannot_evict_the_statements_of_others():
    detector = EquivocationDetector(5, per_node=5)
    detector.observe(STATEMENT)
    for seq in range(1000):
        detector.observe(SignedDigest("ee" * 16, 1, seq, 1, b"d" * 32, b""))
    assert detector.has_seen(STATEMENT)
    for number in range(1000):
        detector.observe(SignedDigest(f"{number:032x}", 1, 1, 1, b"d" * 32, b""))
    assert len(detector) <= 25
