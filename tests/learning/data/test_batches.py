"""Batches: every epoch sees each sample once, in equal batches."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.learning.data.batches import Batches, swarm_seed


@given(st.integers(1, 60), st.integers(1, 25), st.integers(0, 99))
def test_each_epoch_sees_each_sample_once_in_batches_of_one_size(samples, batch_size, seed):
    batches = Batches(samples, batch_size, np.random.default_rng(seed))
    drawn = batches.next(samples)
    assert {len(batch) for batch in drawn} == {min(samples, batch_size)}
    stream = np.concatenate(drawn)
    for start in range(0, len(stream) - samples + 1, samples):
        assert sorted(stream[start : start + samples]) == list(range(samples))


def test_the_seed_determines_the_order():
    one, same, other = (Batches(50, 7, np.random.default_rng(s)) for s in (1, 1, 2))
    first = one.next(20)
    np.testing.assert_array_equal(first, same.next(20))
    assert not np.array_equal(first, other.next(20))


def test_a_swarms_seed_is_stable_and_fits_63_bits():
    assert swarm_seed("default") == 1639487754854085962
    assert swarm_seed("default") != swarm_seed("default ")
    assert all(0 <= swarm_seed(f"küche {at}") < 2**63 for at in range(100))


@pytest.mark.parametrize("size", [1, 7, 16, 50])
def test_many_batches_at_once_are_those_of_one_at_a_time(size):
    one, other = (Batches(23, size, np.random.default_rng(4)) for _ in range(2))
    for count in (1, 5, 2, 30, 1):
        expected = np.concatenate([other.next(1) for _ in range(count)])
        np.testing.assert_array_equal(one.next(count), expected)
