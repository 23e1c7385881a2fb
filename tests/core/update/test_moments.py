"""Pages of Adam's second moments: their bytes, their turns, and what a peer's may do."""

import numpy as np
import pytest

from p2pfl.core.update import moments
from p2pfl.core.update.moments import PAGE_MAX, SMALL_PAGE_MAX, SharedMoments, split
from p2pfl.errors import WireError

BLOCK = [(2304, 768), (2304,), (768, 768), (3072, 768), (3072,), (768, 3072), (768,)]
MODELS = {
    "transformer": [(50257, 768), *BLOCK * 12],
    "wide": [(128, 100_352), (10, 128)],
    "lora": [(4, 768), (768, 4)] * 24,
    "vectors": [(768,)] * 100,
    "odd": [(), (0, 5), (3, 2, 2)],
}


class Optimizer:
    """Holds one matrix of second moments."""

    def __init__(self, second):
        self.second = np.array(second, np.float32)
        self.shared = SharedMoments(self, [self.second.shape])
        self.passes = 0

    def _views(self, tiles):
        matrix = self.second.reshape(len(self.second), -1)
        return [matrix[tile.rows, tile.columns] for tile in tiles]

    def means(self, tiles):
        return np.concatenate([one.mean(axis) for one in self._views(tiles) for axis in (1, 0)])

    def mix(self, tiles, factors, shares):
        for own, part, share in zip(self._views(tiles), split(factors, tiles), shares, strict=True):
            own += share * (np.outer(part[: len(own)], part[len(own) :]) - own)
            self.passes += 1


class Ones:
    """Stands for a model of any size, and notes the tiles that were read."""

    def __init__(self):
        self.tiles = []

    def means(self, tiles):
        self.tiles += tiles
        return np.ones(sum(tile.size for tile in tiles), np.float32)


@pytest.fixture
def rng():
    return np.random.default_rng(0)


def page_of(*means, first=0):
    return first.to_bytes(4, "little") + moments.encode(np.array(means, np.float32)).tobytes()


def merged(*pages):
    optimizer = Optimizer(np.ones((2, 3)))
    for page in pages:
        optimizer.shared.receive_page(page)
    optimizer.shared.merge()
    return optimizer


def test_a_code_is_within_a_fifth_of_its_moment_and_zero_means_unknown():
    values = np.logspace(-29, 8, 1000, dtype=np.float32)
    np.testing.assert_allclose(moments.decode(moments.encode(values)), values, rtol=0.2001)
    odd = np.array([np.nan, np.inf, 0, -1, 1e30], np.float32)
    assert moments.encode(odd).tolist() == [0, 0, 1, 1, 255]
    assert np.isnan(moments.decode(np.zeros(1, np.uint8))).all()


def test_moments_that_mix_often_still_follow_the_gradients(rng):
    """With the nearest codes they would stay at 1, since ten steps change them by only 1 %."""
    a, b = Optimizer(np.ones(200)), Optimizer(np.ones(200))
    for _ in range(300):
        for own, other in ((a, b), (b, a)):
            own.second *= 0.999**10
            own.shared.merge()
            other.shared.receive_page(own.shared.page_for("peer", 10_000, PAGE_MAX, rng))
    assert a.second.mean() < 0.25


@pytest.mark.parametrize("most", [PAGE_MAX, SMALL_PAGE_MAX])
@pytest.mark.parametrize("name", MODELS)
def test_pages_fit_a_header_and_cover_a_model_for_a_twentieth_of_its_bytes(name, most, rng):
    shapes, ones = MODELS[name], Ones()
    sender, receiver = SharedMoments(ones, shapes), SharedMoments(Ones(), shapes)
    sizes = [int(np.prod(shape)) for shape in shapes]
    payload_bytes, exchanges, sent = min(int(0.7 * sum(sizes)), 1 << 20), 0, 0
    while exchanges < 200:
        exchanges += 1
        if page := sender.page_for("peer", payload_bytes, most, rng):
            receiver.receive_page(page)
            assert len(page) <= 4 + most
            sent += len(page) - 4
        sender.merge()
    assert sent <= SMALL_PAGE_MAX + exchanges * payload_bytes / 20
    read = {(one.array, one.rows.start, one.columns.start): one for one in ones.tiles}
    assert sum(one.height * (one.size - one.height) for one in read.values()) == sum(sizes)


def test_a_peer_gets_a_page_once_and_none_that_its_header_cannot_hold(rng):
    shared = SharedMoments(Ones(), MODELS["vectors"])
    shared.merge()
    shared.page_for("a", 1 << 20, PAGE_MAX, rng)
    shared.merge()
    assert len(shared.page_for("a", 0, PAGE_MAX, rng)) > 2 * SMALL_PAGE_MAX
    assert not shared.page_for("a", 0, PAGE_MAX, rng)
    assert not shared.page_for("b", 1 << 20, SMALL_PAGE_MAX, rng)
    shared.merge()
    assert 0 < len(shared.page_for("b", 0, SMALL_PAGE_MAX, rng)) <= 4 + SMALL_PAGE_MAX


def test_moments_move_halfway_to_the_product_of_a_peers_means():
    theirs = np.outer([2, 6], [2, 4, 6]) / 4
    np.testing.assert_allclose(merged(page_of(2, 6, 2, 4, 6)).second, (1 + theirs) / 2)


def test_the_pages_of_several_peers_count_alike_and_take_one_pass():
    optimizer = merged(page_of(*[2] * 5), page_of(*[6] * 5))
    np.testing.assert_allclose(optimizer.second, (1 + 2 + 6) / 3)
    assert optimizer.passes == 1


@pytest.mark.parametrize("odd", [1e8, np.nan])
@pytest.mark.parametrize("place", [0, 4])
def test_huge_or_unknown_means_change_nothing(odd, place):
    assert (merged(page_of(*np.where(np.arange(5) == place, odd, 2))).second == 1).all()


@pytest.mark.parametrize(
    "page", [b"", b"\0", page_of(), page_of(1), page_of(*[1] * 6), page_of(*[1] * 5, first=1)]
)
def test_a_page_that_does_not_fit_the_model_is_refused(page):
    with pytest.raises(WireError, match="expected"):
        merged(page)


def test_all_means_of_a_wrong_length_change_nothing():
    optimizer = merged()
    for count, expected in ((4, 1), (6, 1), (5, 2)):
        optimizer.shared.receive_means(page_of(*[3] * count)[4:], 0.5)
        optimizer.shared.merge()
        assert (optimizer.second == expected).all()
