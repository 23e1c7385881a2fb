"""DistanceFilter: distance limits, the clip radius and plausible ages."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.config import RobustConfig
from p2pfl.core.codecs import encode
from p2pfl.core.parameters import CHUNK
from p2pfl.gossip.rules.exchange.byzantine import (
    CLIP_FRACTION,
    CLIP_OF_PEERS,
    CORRUPT_FACTOR,
    DistanceFilter,
    distance_and_norm,
)


def make_filter(limit: int = 100, **options: float) -> DistanceFilter:
    checker = DistanceFilter(RobustConfig(**options), limit)
    checker.norm = 10.0
    return checker


@pytest.mark.parametrize("size", [1, 7, CHUNK + 3])
def test_distance_and_norm_are_those_of_the_whole_vectors(size):
    rng = np.random.default_rng(size)
    x, v = (rng.normal(size=size).astype(np.float32) for _ in "xv")
    distance, norm = distance_and_norm(x, encode("float32", v, rng))
    assert distance == pytest.approx(np.linalg.norm(v - x), rel=1e-5)
    assert norm == pytest.approx(np.linalg.norm(x), rel=1e-5)


def test_no_model_counts_as_corrupt_before_any_measurement():
    assert DistanceFilter(RobustConfig(), 10).farthest() == math.inf


def test_the_corruption_limit_is_a_multiple_of_the_usual_distance_or_norm():
    checker = make_filter()
    assert checker.farthest() == CORRUPT_FACTOR * 10
    for _ in range(200):
        checker.record_distance(50.0)
    assert checker.farthest() == pytest.approx(CORRUPT_FACTOR * 50)


def test_the_clip_is_a_tenth_of_the_reach_until_several_peers_were_measured():
    checker = make_filter(max_distance=0.3)
    assert checker.clip() == pytest.approx(0.3)
    for peer in "abc":
        checker.record_peer(peer, 0.2, 5)
    assert checker.clip() == pytest.approx(0.3)
    checker.record_peer("d", 0.2, 5)
    assert checker.clip() == pytest.approx(0.6 * 0.2)


def test_the_distance_of_each_peer_counts_once():
    checker = make_filter()
    for peer in "abcdefgh":
        checker.record_peer(peer, 1.0, 5)
    for _ in range(1000):
        checker.record_peer("liar", 1e-9, 5)
    assert checker.clip() == pytest.approx(0.6)


def test_copies_of_our_own_model_never_make_the_clip_zero():
    checker = make_filter(max_distance=0.3)
    for peer in "abcdefgh":
        checker.record_peer(peer, 0.0, 5)
    assert checker.clip() == pytest.approx(0.3), "as if nobody had been measured"
    checker.record_peer("i", 0.2, 5)
    assert checker.clip() == pytest.approx(0.6 * 0.2)


@given(st.lists(st.floats(0, 1e6), min_size=4, max_size=30).filter(any), st.floats(0.01, 1))
def test_the_clip_is_between_the_nearest_and_the_farthest_and_in_reach(distances, quantile):
    checker = make_filter(quantile=quantile)
    for number, distance in enumerate(distances):
        checker.record_peer(str(number), distance, 1)
    assert CLIP_FRACTION * min(*distances, checker.reach) <= checker.clip() * (1 + 1e-9)
    assert checker.clip() <= min(CLIP_FRACTION * max(distances), checker.reach) * (1 + 1e-9)


def test_a_claimed_age_is_capped_at_the_median_of_the_peers():
    checker = make_filter()
    for number, age in enumerate([2**53, 100, 110, 120, 2**53]):
        assert checker.plausible_age(2**53) == (0 if number < 4 else 110)
        checker.record_peer(str(number), 1.0, age)
    assert checker.plausible_age(2**53) == 120
    assert checker.plausible_age(90) == 90


def test_resync_is_due_after_several_peers_refused_until_one_mixes():
    checker = make_filter()
    checker.refused_by.update({"a"})
    checker.refused_by.update({"a"})
    assert not checker.needs_resync()
    checker.refused_by.update({"b", "c"})
    assert checker.needs_resync()
    checker.record_peer("d", 1.0, 1)
    assert not checker.needs_resync()


def test_no_more_peers_are_remembered_than_the_limit():
    checker = make_filter(limit=5)
    for number in range(50):
        checker.record_peer(str(number), float(number), 1)
    assert len(checker._peers) == 5
    assert checker.clip() == pytest.approx(3.0)  # of 45 .. 49, within reach


def test_a_node_that_has_strayed_clips_as_its_peers_do_whatever_a_minority_claims():
    """With a radius of its own, dissensus pushes it away faster than honest peers pull it back."""
    strayed = make_filter()
    for peer, radius in zip("abcdefg", [0.2] * 5 + [1e-9, 1e9], strict=True):
        strayed.record_peer(peer, 2.0, 100)
        strayed.record_radius(peer, radius)
    assert strayed.clip() == pytest.approx(CLIP_OF_PEERS * 0.2)


def test_attackers_that_accept_a_strayed_model_cannot_prevent_its_resync():
    checker = make_filter()
    for honest in "abc":
        assert not checker.needs_resync()
        checker.record_refusal(honest)
        for attacker in "xy" * 50:
            checker.record_peer(attacker, 1.0, 5)
    assert checker.needs_resync()
    checker.forget_verdicts()
    assert not checker.needs_resync()


def test_a_minority_of_refusals_among_acceptances_causes_no_resync():
    checker = make_filter()
    for honest, attacker in zip("abcdefgh" * 5, "wxyz" * 10, strict=True):
        checker.record_acceptance(honest)
        checker.record_refusal(attacker)
        assert not checker.needs_resync()
