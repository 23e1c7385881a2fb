"""A sample stands for the whole model."""

import numpy as np

from p2pfl.core.links.links import Basis, ExchangeChoice
from p2pfl.core.parameters.parts import size_of, span
from p2pfl.gossip.rules.links.repeats import Repeats


def test_the_distance_in_a_sample_is_scaled_to_the_whole_model():
    size = 4_000_000
    repeats = Repeats(size)
    repeats.on_told(5)
    sample = repeats.sample(
        ExchangeChoice("float32", 1.0, Basis.CONFIGURED), 5, np.random.default_rng(0)
    )
    repeats.on_result(sample, size_of(size, sample) ** 0.5)  # each value is off by 1
    assert repeats.is_equal(sample, update_norm=21 * size**0.5)
    assert not repeats.is_equal(sample, update_norm=19 * size**0.5)


def test_only_an_exchange_of_the_whole_model_leaves_out_a_part():
    """One of a share is followed by no sample, so it would never find the peer's news there."""
    size = 4_000_000
    repeats, (first, _) = Repeats(size), span(size, 0, size / 2)
    repeats.on_flow("peer", first, 5, closed=1.0)
    for share in (1.0, 0.5):
        choice = ExchangeChoice("float32", share, Basis.LINK_RATE)
        assert repeats.is_needless("peer", choice, first, 5, update_norm=1.0) == (share == 1)
