"""A peer's exchanges tell a node's update as its own do."""

from p2pfl.core.links.repeats import Repeats
from p2pfl.core.parameters.parts import span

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
