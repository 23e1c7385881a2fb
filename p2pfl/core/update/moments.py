"""Adam's second moments, averaged between nodes as the means of their rows and columns.

With moments of its own each node scales its gradient differently, and the swarm settles where the
scaled gradients cancel, not the gradients: four nodes that lack a class outvote the one that has it
(Chen, Karimi, Zhao, Li, arXiv:2109.03194, show that decentralized Adam needs a common scale).

The means r of a matrix's rows and c of its columns stand for r c^T / mean(r), as in Adafactor
(Shazeer and Stern, arXiv:1804.04235). A run by epochs sends those of all arrays at once. Other
modes send a *page*: the means of the next few tiles, so that it fits into a header whatever the
model's size. Losing or repeating one does no harm, so there is no exactly-once bookkeeping.

    page := u32 number of its first tile (little-endian) | one byte for each mean
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise, product
from typing import NamedTuple, Protocol

import numpy as np

from p2pfl.core.codecs import Bytes
from p2pfl.core.parameters import Vector
from p2pfl.errors import WireError

PAGE_MAX, SMALL_PAGE_MAX = 24_576, 4096
"""Means in a page, for the default `limits.header_bytes` and for its minimum."""
_TILE_SIDE_MAX = SMALL_PAGE_MAX // 2
_NUMBER_BYTES = 4
_SHARE_OF_BYTES = 0.05
"""Of payloads, for pages. A matrix's means then travel with every third exchange of rank 12."""
_WAITING_PAGES_MAX = 16

# A code is a float32's exponent and first mantissa bit: 1, 1.5, 2, 3, 4, ... from 2^-100 to 2^27.
_SHIFT = 22
_OFFSET = 2 * (127 - 100) - 1
_VALUES = ((np.arange(256, dtype=np.uint32) + _OFFSET) << _SHIFT).view(np.float32)
_VALUES[0] = np.nan
_CORRUPT_FACTOR = 1024
"""A peer's means count up to so many times our largest: one that diverged must not freeze us."""


class Tile(NamedTuple):
    """Rows and columns of the array with this index, whose further axes count as its columns."""

    array: int
    rows: slice
    columns: slice

    @property
    def height(self) -> int:
        """The number of its rows."""
        return int(self.rows.stop - self.rows.start)

    @property
    def size(self) -> int:
        """The number of its means: first those of its rows, and then those of its columns."""
        return self.height + int(self.columns.stop - self.columns.start)


class SecondMoments(Protocol):
    """An optimizer's bias-corrected second moments; both methods are called between steps."""

    def means(self, tiles: Sequence[Tile]) -> Vector:
        """Return a new array with the means of one tile after another; NaN where unknown."""
        ...

    def mix(self, tiles: Sequence[Tile], factors: Vector, shares: Sequence[float]) -> None:
        """Move each tile's moments by its share towards the outer product of its factors.

        Args:
            factors: of its rows and of its columns, laid out like `means`; all are finite.
        """
        ...


def encode(moments: Vector, rng: np.random.Generator | None = None) -> Bytes:
    """Round moments, (n,) float32, to one byte each; 0 stands for unknown.

    Args:
        rng: rounds at random, without bias. Where nodes mix often, the nearest code would undo
            the little by which their moments change in between.
    """
    bits = np.clip(moments, _VALUES[1], _VALUES[-1]).view(np.uint32)
    added = 1 << _SHIFT - 1 if rng is None else rng.integers(0, 1 << _SHIFT, bits.size, np.uint32)
    codes = (((bits + added) >> _SHIFT) - _OFFSET).astype(np.uint8)
    codes[~np.isfinite(moments)] = 0
    return codes


def decode(codes: Bytes) -> Vector:
    """Return the moments of these codes; NaN where unknown."""
    return _VALUES.take(codes)


@dataclass(frozen=True)
class _Page:
    """The means of the tiles from `first` on, and the peers that have got them."""

    first: int
    means: Vector
    sent_to: set[str] = field(default_factory=set)


class SharedMoments:
    """Passes means between the event loop and the thread that steps the optimizer.

    Args:
        moments: of the learner's optimizer.
        shapes: of the shared arrays that it trains, in the layout's order.

    Attributes:
        wants_means: the next `merge` is to prepare `take_means`.
    """

    def __init__(self, moments: SecondMoments, shapes: Sequence[Sequence[int]]) -> None:
        self.wants_means = False
        self._moments = moments
        self._arrays = [_whole(index, shape) for index, shape in enumerate(shapes)]
        self._tiles = [tile for array in self._arrays for tile in _tiles_of(array)]
        self._starts = list(accumulate((tile.size for tile in self._tiles), initial=0))
        self._inbox = deque[tuple[range, Bytes]](maxlen=_WAITING_PAGES_MAX)
        self._means = deque[tuple[bytes, float]]()
        self._own_means = b""
        # only the event loop writes these
        self._credit_bytes = float(min(self._starts[-1], SMALL_PAGE_MAX))
        self._page_max = PAGE_MAX
        # and only the learner these
        self._page: _Page | None = None
        self._next_tile = 0
        self._largest = 0.0

    # --- pages ------------------------------------------------------------------------------------

    def page_for(self, peer: str, payload_bytes: int, most: int, rng: np.random.Generator) -> bytes:
        """Return the page that goes with a payload; empty if none is due.

        Args:
            most: means that the peer reads at once; later pages are no longer, whoever gets them.
        """
        earned = min(_SHARE_OF_BYTES * payload_bytes, self._starts[-1])
        self._credit_bytes = min(self._credit_bytes + earned, PAGE_MAX)
        self._page_max = min(self._page_max, most)
        if (page := self._page) is None or peer in page.sent_to:
            return b""
        page.sent_to.add(peer)
        if page.means.size > most:
            return b""
        self._credit_bytes -= page.means.size
        return page.first.to_bytes(_NUMBER_BYTES, "little") + encode(page.means, rng).tobytes()

    def receive_page(self, page: bytes) -> None:
        """Keep a peer's page for `merge`; the oldest goes if too many are waiting.

        Raises:
            WireError: it does not consist of whole tiles of this model.
        """
        first = int.from_bytes(page[:_NUMBER_BYTES], "little")
        codes = np.frombuffer(page[_NUMBER_BYTES:], np.uint8)
        if first >= len(self._tiles):
            raise WireError(f"means begin at tile {first}, expected below {len(self._tiles)}")
        tiles, size = self._fitting(first, min(codes.size, PAGE_MAX))
        if not tiles or size != codes.size:
            raise WireError(f"page has {codes.size} means, expected those of whole tiles")
        self._inbox.append((tiles, codes))

    def _fitting(self, first: int, most: float) -> tuple[range, int]:
        """Return the tiles from `first` on that have so many means at most, and how many."""
        stop = max(bisect_right(self._starts, self._starts[first] + most) - 1, first)
        return range(first, stop), self._starts[stop] - self._starts[first]

    def _renew_page(self) -> None:
        if not self._tiles or (self._page is not None and not self._page.sent_to):
            return
        self._page = None
        tiles, _ = self._fitting(self._next_tile, min(self._credit_bytes, self._page_max))
        if tiles:
            self._next_tile = tiles.stop % len(self._tiles)
            self._page = _Page(tiles.start, self._own(self._tiles[tiles.start : tiles.stop]))

    def _mix_pages(self) -> None:
        """Mix each tile once, in which this node counts like each of the peers that sent it."""
        arrived = defaultdict[int, list[Vector]](list)
        for _ in range(len(self._inbox)):
            tiles, codes = self._inbox.popleft()
            parts = split(decode(codes), self._tiles[tiles.start : tiles.stop])
            for number, means in zip(tiles, parts, strict=True):
                if self._is_usable(means):
                    arrived[number].append(means)
        news = []
        for number, found in arrived.items():
            peers = len(found)
            news.append((self._tiles[number], np.add.reduce(found) / peers, peers / (peers + 1)))
        self._mix(news)

    # --- all means at once ------------------------------------------------------------------------

    def take_means(self) -> bytes:
        """Return what a run by epochs sends in place of the moments, once; else nothing."""
        means, self._own_means = self._own_means, b""
        return means

    def receive_means(self, means: bytes, share: float) -> None:
        """Keep a peer's `take_means` for `merge`, which moves the moments by this share."""
        if len(means) == sum(array.size for array in self._arrays):
            self._means.append((means, share))

    def _mix_all(self, codes: bytes, share: float) -> None:
        theirs = decode(np.frombuffer(codes, np.uint8))
        if not (theirs > _CORRUPT_FACTOR * self._largest).any():
            parts = zip(self._arrays, split(theirs, self._arrays), strict=True)
            self._mix([(array, means, share) for array, means in parts if self._is_usable(means)])

    # --- in the learner's thread ------------------------------------------------------------------

    def merge(self) -> None:
        """Prepare what is to be sent, and mix what has arrived; call it between steps."""
        if self.wants_means:
            self.wants_means, self._own_means = False, encode(self._own(self._arrays)).tobytes()
        self._renew_page()
        while self._means:
            self._mix_all(*self._means.popleft())
        self._mix_pages()

    def _own(self, tiles: Sequence[Tile]) -> Vector:
        means = self._moments.means(tiles)
        self._largest = float(means.max(initial=self._largest, where=np.isfinite(means)))
        return means

    def _is_usable(self, means: Vector) -> bool:
        """False if some are unknown or huge; a cap would not do, since it would raise the next."""
        return bool(means.max() <= _CORRUPT_FACTOR * self._largest)

    def _mix(self, news: Sequence[tuple[Tile, Vector, float]]) -> None:
        """Mix these tiles with a peer's means, which are overwritten, each by its share."""
        if news:
            for tile, means, _ in news:
                means[: tile.height] *= tile.height / means[: tile.height].sum()
            tiles, factors, shares = zip(*news, strict=True)
            self._moments.mix(tiles, np.concatenate(factors), shares)


def split(means: Vector, tiles: Sequence[Tile]) -> list[Vector]:
    """Return a view of each tile's means."""
    ends = accumulate((tile.size for tile in tiles), initial=0)
    return [means[start:stop] for start, stop in pairwise(ends)]


def _whole(index: int, shape: Sequence[int]) -> Tile:
    size = math.prod(shape)
    height = shape[0] if shape and size else 1
    return Tile(index, slice(0, height), slice(0, size // height))


def _tiles_of(array: Tile) -> Iterator[Tile]:
    def cuts(length: int) -> list[slice]:
        count = -(-length // _TILE_SIDE_MAX)
        return [slice(length * i // count, length * (i + 1) // count) for i in range(count)]

    for rows, columns in product(cuts(array.rows.stop), cuts(array.columns.stop)):
        yield Tile(array.array, rows, columns)
