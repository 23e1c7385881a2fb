"""A part counts as averaged exactly if the flow came after the update at each of its values."""

import numpy as np

from p2pfl.core.links.repeats import AveragedParts
from p2pfl.core.parameters import chunks
from p2pfl.core.parameters.parts import bitmap_of, size_of, span, unit_of, units_in

SIZE = 3000


def test_any_interleaving_of_an_update_and_a_flow_is_told_apart():
    verdicts = set()
    for rng in map(np.random.default_rng, range(300)):
        first = int(rng.integers(units_in(SIZE)))
        part, _ = span(SIZE, first, rng.integers(SIZE))
        is_untold = np.zeros(SIZE, bool)
        of_part = is_untold[first * unit_of(SIZE) :][: size_of(SIZE, part)]
        update, flow = list(chunks(SIZE, 300)), list(chunks(of_part.size, 300))
        averaged = AveragedParts(SIZE)
        watch = averaged.watch_flow("b", part, equalises=True)
        while update:
            if flow and rng.random() < 0.2:
                of_part[flow[0]] = False
                watch(flow.pop(0), None, 1)
            else:
                is_untold[update[0]] = True
                averaged.on_update(update.pop(0))
        verdict = averaged.covers("b", part)  # before the flow has ended
        for at in flow:
            of_part[at] = False
        assert verdict == (not of_part.any())
        verdicts.add(verdict)
    assert verdicts == {False, True}


def test_only_a_whole_flow_at_full_weight_with_that_peer_counts():
    averaged = AveragedParts(SIZE)
    averaged.watch_flow("b", b"", equalises=True)
    assert averaged.covers("b", b"")
    assert not averaged.covers("c", b"")
    averaged.forget()
    assert not averaged.covers("b", b"")
    averaged.watch_flow("b", b"", equalises=False)
    assert not averaged.covers("b", b"")


def test_a_scattered_sample_hides_no_update_between_its_units():
    averaged = AveragedParts(SIZE)
    averaged.watch_flow("b", b"", equalises=True)(slice(0, SIZE), None, 1)
    averaged.watch_flow("b", bitmap_of(SIZE, np.array([0, 9])), equalises=True)
    averaged.on_update(slice(600, 900))
    assert not averaged.covers("b", b"")


def test_the_slow_flow_of_another_peer_hides_no_update():
    averaged = AveragedParts(SIZE)
    slow = averaged.watch_flow("b", b"", equalises=True)
    averaged.watch_flow("c", b"", equalises=True)(slice(0, SIZE), None, 1)
    slow(slice(0, 300), None, 1)
    averaged.on_update(slice(600, 900))
    assert not averaged.covers("c", b"")
