"""A peer's exchanges tell a node's update as its own do."""

import numpy as np

from p2pfl.core.links.links import Basis, Choice
from p2pfl.core.links.repeats import Repeats
from p2pfl.core.parameters.parts import size_of, span

SIZE = 1 << 23


def test_an_update_is_told_once_answers_have_covered_every_part_of_it():
    repeats = Repeats(SIZE)
    first, middle = span(SIZE, 0, SIZE // 2)
    second, _ = span(SIZE, middle, SIZE // 2)
    repeats.on_answer(first, own_steps=4)
    for _ in range(2):
        repeats.on_answer(second, own_steps=5)
    assert not repeats.has_told(5)
    repeats.on_answer(first, own_steps=5)
    assert repeats.has_told(5)
    assert not repeats.has_told(6)


def test_the_distance_in_a_sample_is_scaled_to_the_whole_model():
    size = 4_000_000
    repeats = Repeats(size)
    repeats.on_told(5)
    sample = repeats.sample(Choice("float32", 1.0, Basis.CONFIGURED), 5, np.random.default_rng(0))
    repeats.on_result(sample, size_of(size, sample) ** 0.5)  # each value is off by 1
    assert repeats.is_equal(sample, update_norm=21 * size**0.5)
    assert not repeats.is_equal(sample, update_norm=19 * size**0.5)
