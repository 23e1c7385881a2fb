"""Reputation, bans, signed statements and equivocation proofs."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.config import ReputationConfig
from p2pfl.core.messages import Reason, Revocation, SignedDigest
from p2pfl.core.trust import (
    POINTS,
    EquivocationDetector,
    Reputation,
    contradict,
    revocation_bytes,
    statement_bytes,
)


def reputation(limit: int = 100, **max_bans: int) -> Reputation:
    config = ReputationConfig(half_life_s=60, suspend_at=8, resume_at=2)
    return Reputation(config, limit, **max_bans)


def test_points_fade_to_half_in_a_half_life():
    made = reputation()
    made.fault("a", Reason.SHAPE, 0.0)
    assert made.points("a", 60.0) == pytest.approx(POINTS[Reason.SHAPE] / 2)


def test_a_peer_is_suspended_at_the_bound_and_returns_when_its_points_have_faded():
    made = reputation()
    assert not made.fault("a", Reason.CLIP, 0.0)
    assert made.fault("a", Reason.CLIP, 0.0)
    assert not made.fault("a", Reason.SHAPE, 0.0), "it is told once"
    made = reputation()
    for _ in range(2):
        made.fault("a", Reason.CLIP, 0.0)
    assert made.is_suspended("a", 0.0)
    assert made.suspended(0.0) == {"a": {Reason.CLIP: 2}}
    assert made.is_suspended("a", 119.0)
    assert not made.is_suspended("a", 121.0)
    assert made.suspended(121.0) == {}


def test_crashes_slowness_and_lost_messages_cost_nothing():
    made = reputation()
    for reason in ("timeout", "unreachable", Reason.INCARNATION, Reason.STALE_SEQ, Reason.SWARM):
        for _ in range(1000):
            assert not made.fault("a", reason, 0.0)
    assert not made


def test_two_islands_that_refuse_each_other_for_a_while_do_not_suspend_each_other():
    made = reputation()
    for second in range(60):
        made.fault("honest", Reason.DISTANCE, float(second))
    assert not made.is_suspended("honest", 60.0)


@given(st.lists(st.tuples(st.integers(0, 500), st.sampled_from([*POINTS, "proof"])), max_size=300))
def test_memory_is_bounded_and_neither_faults_nor_bans_flush_a_ban(said):
    made = reputation(limit=10)
    made.ban("guilty", Reason.EQUIVOCATION, 0.0)
    convicted = {"guilty"}
    for at, (peer, reason) in enumerate(said):
        name = f"stranger {peer}"
        if reason == "proof":
            assert made.ban(name, Reason.EQUIVOCATION, float(at)) == (name not in convicted)
            convicted.add(name)
        else:
            assert not made.fault(name, reason, float(at)) or name not in convicted
        assert len(made._records) <= 10
    assert all(made.is_suspended(name, 1e9) for name in convicted)
    assert len(made.suspended(1e9)) == min(len(convicted), 10)


def test_ten_thousand_bans_flush_neither_the_first_nor_anybodys_points():
    made = reputation(limit=10)
    made.fault("b", Reason.CLIP, 0.0)
    for number in range(10_000):
        assert made.ban(f"{number:032x}", Reason.EQUIVOCATION, 1.0)
    assert made.is_suspended(f"{0:032x}", 1e9)
    assert made.points("b", 1.0) > 0
    # who asks for the status is told of the newest
    assert list(made.suspended(1e9)) == [f"{number:032x}" for number in range(9999, 9989, -1)]


def test_beyond_its_bound_a_ban_fades_like_faults_and_the_earlier_ones_stay():
    made = reputation(max_bans=2)
    assert all(made.ban(peer, Reason.EQUIVOCATION, 0.0) for peer in "abc")
    assert not made.ban("c", Reason.EQUIVOCATION, 1.0)
    assert made.suspended(1.0).keys() == {"a", "b", "c"}
    assert made.suspended(1000.0).keys() == {"a", "b"}


# --- statements ---------------------------------------------------------------------------------

SAID = SignedDigest("ab" * 16, 3, 7, 100, b"d" * 32, b"p" * 96)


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
    assert statement_bytes("swarm", SAID) != statement_bytes("swarm", replace(SAID, **change))


def test_a_statement_is_of_one_swarm_and_no_revocation_can_pass_for_one():
    assert statement_bytes("swarm", SAID) != statement_bytes("other", SAID)
    assert b"snapshot" in statement_bytes("swarm", SAID)
    assert b"denial" in revocation_bytes(Revocation("ab" * 16, 1, b""))


def test_two_statements_of_one_seq_that_differ_are_evidence():
    witness, other = EquivocationDetector(10), replace(SAID, digest=b"e" * 32)
    assert witness.observe(SAID) is None
    evidence = witness.observe(other)
    assert evidence is not None
    assert {evidence.first, evidence.second} == {SAID, other}


@given(st.integers(0, 3), st.integers(0, 3), st.integers(0, 3), st.integers(0, 3))
def test_only_one_seq_of_one_incarnation_of_one_node_contradicts_itself(
    incarnation, seq, age, digest
):
    other = SignedDigest(SAID.node, incarnation, seq, age, bytes([digest]) * 32, b"")
    first = SignedDigest(SAID.node, 1, 1, 1, bytes([1]) * 32, b"")
    same = incarnation == seq == 1
    assert contradict(first, other) == (same and (age, digest) != (1, 1))


def test_a_witness_forgets_the_oldest_and_passes_on_what_it_heard_but_not_to_its_author():
    witness = EquivocationDetector(5, per_node=5)
    for seq in range(20):
        witness.observe(replace(SAID, seq=seq))
    assert len(witness) == 5
    sample = witness.sample(50, np.random.default_rng(0), not_of="ff" * 16)
    assert {statement.seq for statement in sample} <= set(range(15, 20))
    assert sample
    assert witness.sample(50, np.random.default_rng(0), not_of=SAID.node) == ()
    assert EquivocationDetector(5).sample(2, np.random.default_rng(0), not_of="") == ()


@given(st.permutations(range(12)))
def test_the_detector_keeps_the_newest_by_number_in_whatever_order_they_come(order):
    witness = EquivocationDetector(5, per_node=4)
    for seq in order:
        witness.observe(replace(SAID, seq=seq))
    assert [seq for seq in range(12) if witness.has_seen(replace(SAID, seq=seq))] == [8, 9, 10, 11]
    assert all(witness.has_forgotten(SAID.node, SAID.incarnation, seq) for seq in range(8))
    assert not any(witness.has_forgotten(SAID.node, SAID.incarnation, seq) for seq in range(8, 15))


def test_an_evicted_seq_cannot_be_reused():
    witness = EquivocationDetector(5, per_node=4)
    witness.observe(SAID)
    for seq in range(4):
        witness.observe(replace(SAID, incarnation=SAID.incarnation + 1, seq=seq))
    for incarnation in range(SAID.incarnation + 1):
        assert witness.has_forgotten(SAID.node, incarnation, SAID.seq)
    assert not witness.has_forgotten(SAID.node, SAID.incarnation + 1, 0)
    assert not witness.has_forgotten("ee" * 16, SAID.incarnation, SAID.seq)
    assert witness.observe(replace(SAID, digest=b"e" * 32)) is None
    assert not witness.has_seen(replace(SAID, digest=b"e" * 32))


def test_a_node_cannot_evict_the_statements_of_others():
    witness = EquivocationDetector(5, per_node=5)
    witness.observe(SAID)
    for seq in range(1000):
        witness.observe(SignedDigest("ee" * 16, 1, seq, 1, b"d" * 32, b""))
    assert witness.has_seen(SAID)
    for number in range(1000):
        witness.observe(SignedDigest(f"{number:032x}", 1, 1, 1, b"d" * 32, b""))
    assert len(witness) <= 25
