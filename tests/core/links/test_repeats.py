"""A sample stands for the whole model."""

import numpy as np

from p2pfl.core.links.links import Basis, Choice
from p2pfl.core.links.repeats import Repeats
from p2pfl.core.parameters.parts import size_of, span


def test_the_distance_in_a_sample_is_scaled_to_the_whole_model():
    size = 4_000_000
    repeats = Repeats(size)
    repeats.on_told(5)
    sample = repeats.sample(Choice("float32", 1.0, Basis.CONFIGURED), 5, np.random.default_rng(0))
    repeats.on_result(sample, size_of(size, sample) ** 0.5)  # each value is off by 1
    assert repeats.is_equal(sample, update_norm=21 * size**0.5)
    assert not repeats.is_equal(sample, update_norm=19 * size**0.5)


def test_a_part_that_never_becomes_equal_does_not_keep_the_others_out():
    size, whole = 4_000_000, Choice("float32", 1.0, Basis.CONFIGURED)
    repeats, (first, _) = Repeats(size), span(size, 0, size / 2)
    repeats.on_flow("peer", first, 5, closed=1.0)
    assert not repeats.is_needless("peer", Choice("float32", 0.5, Basis.LINK_RATE), first, 5)
    repeats.on_distance()
    assert repeats.is_needless("peer", whole, first, 5)
    repeats.on_distance()
    assert not repeats.is_needless("peer", whole, first, 5)
