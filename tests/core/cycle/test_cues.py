"""A learner hears once which values a flow has changed."""

import numpy as np

from p2pfl.core.cycle.cues import Cues
from p2pfl.core.parameters.parts import BLOCK, bitmap_of

SIZE = 3 * BLOCK + 7


def test_a_slice_has_changed_if_it_touches_a_part_that_was_mixed():
    cues = Cues(SIZE, lambda: 0.0)
    for unit in (1, 3):
        cues.on_flow(bitmap_of(SIZE, np.array([unit])))
    has_changed = cues.take_flows()
    assert not has_changed(slice(0, BLOCK))
    assert has_changed(slice(0, BLOCK + 1))
    assert not has_changed(slice(2 * BLOCK, 3 * BLOCK))
    assert has_changed(slice(SIZE - 1, SIZE))


def test_a_flow_that_arrives_while_another_is_taken_is_told_next_and_once():
    cues = Cues(SIZE, lambda: 0.0)
    assert cues.take_flows() is None
    cues.on_flow(bitmap_of(SIZE, np.array([1])))
    has_changed = cues.take_flows()
    cues.on_flow(b"")
    assert not has_changed(slice(0, 1))
    assert cues.take_flows()(slice(0, 1))
    assert cues.take_flows() is None
