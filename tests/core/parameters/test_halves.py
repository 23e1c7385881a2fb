"""Vectors in 16 bits."""

import numpy as np
import pytest

from p2pfl.core.parameters.halves import Halves


def test_values_of_any_magnitude_keep_eight_bits_and_are_rounded_only_once():
    values = np.float32([0, -1.2345e-30, 0.1, -7, 3.3e30])
    halves = Halves.of(values)
    np.testing.assert_allclose(halves, values, rtol=2**-7)
    np.testing.assert_array_equal(halves.copy(), halves)


@pytest.mark.parametrize("sign", [1, -1])
def test_a_decay_below_the_precision_takes_effect(sign):
    values = sign * np.linspace(1, 2, 64, dtype=np.float32)
    halves = Halves.of(values)
    for _ in range(1000):
        halves[:] *= np.float32(0.999)
    assert np.mean(halves[:] / values) == pytest.approx(0.999**1000, rel=0.15)
