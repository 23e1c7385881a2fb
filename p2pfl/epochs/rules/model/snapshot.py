"""A frozen common model, and how a member that is behind the logs gets it.

The giver offers the digests of its pieces, and the taker asks only for those that differ from its
own, so a pretrained model with a new head costs that head. Meanwhile the taker collects the updates
that follow the snapshot, so a download may take longer than any log reaches back.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import cached_property
from typing import Annotated, NamedTuple

import numpy as np
from blake3 import blake3

from p2pfl.core.parameters import CHUNK, Vector, chunks
from p2pfl.core.wire.fields import ADDED, many, packed, parsed, raw
from p2pfl.core.wire.messages import Age, Count
from p2pfl.epochs.rules.model.log import UpdateLog
from p2pfl.epochs.rules.model.records import LIST_MAX, pack
from p2pfl.epochs.rules.model.update import BYTES_MAX, LogEntry, Stream
from p2pfl.errors import WireError
from p2pfl.support.pages import page_out

PIECE_VALUES = 1 << 14
DIGEST_BYTES = 16


def digest_of(data: bytes | memoryview) -> bytes:
    """Return a short hash."""
    return blake3(data).digest(DIGEST_BYTES)


class History(NamedTuple):
    """Says what a common model consists of: equal histories mean equal bits.

    Attributes:
        origin: names the weights to which updates were added; empty without a model.
        attempt: grows when a partial run is taken up again.
        age: of the model, as in gossip; it has no part in the bits.
        entries: of the newest update of each stream.
        rollbacks: how often the scripts have gone back to the model of an earlier meeting.
        loaded: of the run's first weights; see `Beginning`.
    """

    origin: Annotated[bytes, raw(0, DIGEST_BYTES)]
    attempt: Count
    age: Age
    entries: Annotated[tuple[LogEntry, ...], many(parsed(LogEntry), LIST_MAX)]
    rollbacks: Annotated[Count, ADDED] = 0
    loaded: Annotated[Count, ADDED] = 0

    @property
    def counts(self) -> dict[Stream, int]:
        """The updates of each stream."""
        return {entry.stream: entry.number for entry in self.entries}


class Offer(NamedTuple):
    """Describes a snapshot: the size of its carry, and the digest of each piece."""

    history: Annotated[History, parsed(History)]
    carry_size: Count
    digests: Annotated[bytes, packed(BYTES_MAX)]


class Span(NamedTuple):
    """So many consecutive pieces of the snapshot with this name; without a name, any snapshot."""

    name: Annotated[bytes, raw(0, DIGEST_BYTES)] = b""
    first: Count = 0
    pieces: Count = 0


class CommonSnapshot:
    """A common model that nobody changes any more."""

    def __init__(self, history: History, weights: Vector, carry: Vector) -> None:
        self.history = history
        self.weights = weights
        self.carry = carry
        self._digests: list[bytes] = []

    @cached_property
    def pieces(self) -> list[Vector]:
        """Views of the weights, and then of the carry."""
        arrays = self.weights, self.carry
        return [one[at] for one in arrays for at in chunks(one.size, PIECE_VALUES)]

    def hashing(self) -> Iterator[None]:
        """Return the work that must precede `offer`."""
        while len(self._digests) < len(self.pieces):
            some = self.pieces[len(self._digests) :][: CHUNK // PIECE_VALUES]
            self._digests += [digest_of(piece.data.cast("B")) for piece in some]
            page_out(self.weights)
            yield

    @cached_property
    def offer(self) -> Offer:
        """What a taker needs to begin."""
        return Offer(self.history, self.carry.size, b"".join(self._digests))

    @cached_property
    def name(self) -> bytes:
        """That of its offer."""
        return digest_of(pack(self.offer))

    def read(self, span: Span, most_bytes: int) -> bytes:
        """Return the first of these pieces; at least one, if there is any."""
        count = min(span.pieces, max(most_bytes // (4 * PIECE_VALUES), 1))
        data = b"".join(piece.data for piece in self.pieces[span.first : span.first + count])
        page_out(self.weights)
        return data


class SnapshotDownload:
    """A snapshot that is arriving.

    Args:
        room: (d,) float32, for its weights.

    Attributes:
        log: the updates that follow it.

    Raises:
        WireError: the offer does not fit a model of that size.
    """

    def __init__(self, source: str, offer: Offer, room: Vector) -> None:
        if offer.carry_size > room.size or not offer.history.origin:
            raise WireError(f"a snapshot has {offer.carry_size} carries, or no origin")
        self.source = source
        self.snapshot = CommonSnapshot(offer.history, room, np.empty(offer.carry_size, np.float32))
        self.name = digest_of(pack(offer))
        self.log = UpdateLog(offer.history.entries, math.inf)
        self._digests = offer.digests
        self._pieces = self.snapshot.pieces
        if len(offer.digests) != (expected := DIGEST_BYTES * len(self._pieces)):
            raise WireError(f"a snapshot has {len(offer.digests)} digest bytes, not {expected}")
        self._lacks = np.ones(len(self._pieces), np.bool_)
        self._has_compared = False

    @property
    def is_whole(self) -> bool:
        """Whether all pieces are here."""
        return self._has_compared and not self._lacks.any()

    @property
    def share(self) -> float:
        """Of the pieces, that are here."""
        return 1 - float(self._lacks.mean())

    @property
    def wanted(self) -> Span:
        """The next pieces that are missing."""
        if not (self._has_compared and self._lacks.any()):
            return Span(self.name)
        first = int(self._lacks.argmax())
        return Span(self.name, first, int(np.append(self._lacks[first:], False).argmin()))

    def comparing(self, own: Vector) -> Iterator[None]:
        """Return the work of taking the pieces that these weights, (d,) float32, have already."""
        for index, at in enumerate(chunks(own.size, PIECE_VALUES)):
            self._put(index, own[at].tobytes())
            if at.start % CHUNK == 0:
                page_out(self.snapshot.weights)
                yield
        self._has_compared = True

    def take(self, first: int, data: bytes) -> None:
        """Keep consecutive pieces.

        Raises:
            WireError: one is not that of the offer; those before it are kept.
        """
        rest, index = memoryview(data), first
        while rest:
            nbytes = self._pieces[index].nbytes if index < len(self._pieces) else 0
            if not (nbytes and self._put(index, rest[:nbytes])):
                raise WireError(f"piece {index} of a snapshot does not have its digest")
            rest, index = rest[nbytes:], index + 1
        page_out(self.snapshot.weights)

    def _put(self, index: int, data: bytes | memoryview) -> bool:
        expected = self._digests[DIGEST_BYTES * index : DIGEST_BYTES * (index + 1)]
        if len(data) != self._pieces[index].nbytes or digest_of(data) != expected:
            return False
        self._pieces[index][:] = np.frombuffer(data, "<f4")
        self._lacks[index] = False
        return True
