"""The directory: the id, name and address of every member, also of those that a node has not met.

A topology such as a torus is a function of all members, while the member table is bounded. An entry
here is small, and nobody is probed for being listed.

Of two entries for one member, the higher version wins, and then the dead one, as in SWIM. Two nodes
compare a checksum for each bucket of ids, and send the entries of the buckets that differ
(anti-entropy: Demers et al., PODC 1987).

Each node forgets the dead by its own clock. So that peers do not bring them back, checksums leave
them out, and a death is stored only for a member that is listed.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Set
from functools import lru_cache
from typing import Annotated, NamedTuple

import msgpack
import numpy as np

from p2pfl.core.wire import fields
from p2pfl.core.wire.messages import Count, NodeId
from p2pfl.errors import WireError
from p2pfl.support.frozen import frozen

EXTENSION = "directory"
MAX_ENTRIES = 16_384
"""Bounds a flood of fake ids."""

_BUCKETS = 64
_CHECKSUMS = struct.Struct(f"<{_BUCKETS}I")
_ROW_BYTES_MAX = 512


@frozen
class DirectoryEntry:
    """What the directory says of one member."""

    node: NodeId
    incarnation: Count
    refutation: Count
    is_dead: Annotated[bool, fields.flag]
    name: Annotated[str, fields.label(64)]
    address: Annotated[str, fields.address]


_ENTRY = fields.parsed(DirectoryEntry)


class _Row(NamedTuple):
    """An entry with its encoding. The checksum omits the address, which varies by observer."""

    entry: DirectoryEntry
    data: bytes
    precedence: tuple[int, int, bool]
    bucket: int
    checksum: int


class Directory:
    """One node's copy of the directory.

    Args:
        me: this node's id; its own death is always stored, so that it can refute that.
        banned: ids that are not listed; the caller may add to them.

    Attributes:
        changes: grows with each new, replaced or forgotten entry.
        has_overflowed: a live member was left out for lack of room.
    """

    def __init__(self, me: str, banned: Set[str], limit: int = MAX_ENTRIES) -> None:
        self._me, self._banned = me, banned
        self.changes = 0
        self.has_overflowed = False
        self._room = limit
        self._dead: dict[str, float | None] = {}  # when `prune` first saw each
        self._buckets: list[dict[str, _Row]] = [{} for _ in range(_BUCKETS)]
        self._checksums = [0] * _BUCKETS

    @property
    def live_count(self) -> int:
        """The number of members that are listed as alive."""
        return sum(map(len, self._buckets)) - len(self._dead)

    def entries(self) -> list[DirectoryEntry]:
        """Return all entries, dead ones included."""
        return [row.entry for bucket in self._buckets for row in bucket.values()]

    def find(self, node: str) -> DirectoryEntry | None:
        """Return a member's entry, if it has one."""
        row = self._buckets[_bucket_of(node)].get(node)
        return None if row is None else row.entry

    def add(self, entry: DirectoryEntry) -> None:
        """Store an entry, unless a newer one is there.

        Raises:
            WireError: peers would refuse it, as they do a host's name in place of its address.
        """
        version = entry.incarnation, entry.refutation
        values = entry.node, *version, entry.is_dead, entry.name, entry.address
        self._store(_parse(msgpack.packb(values)))

    def prune(self, now: float, dead_s: float) -> None:
        """Forget the banned, and those dead for over `dead_s`. Call this periodically."""
        for node, since in list(self._dead.items()):
            if since is None:
                self._dead[node] = now
            elif now - since > dead_s:
                self._remove(node)
        for node in filter(self.find, self._banned):
            self._remove(node)
        if self._room:
            self.has_overflowed = False

    def checksums(self) -> bytes:
        """Return the shortest message, which has no entries."""
        return _CHECKSUMS.pack(*self._checksums)

    def reply_to(self, message: bytes, room_bytes: int, rng: np.random.Generator) -> bytes:
        """Return the checksums and entries that the sender of a merged message may lack.

        The reply is empty if both agree. It begins at a random entry, since not all may fit.
        """
        buckets = zip(self._buckets, self._checksums, _CHECKSUMS.unpack_from(message), strict=True)
        differing = [bucket for bucket, ours, theirs in buckets if ours != theirs]
        if not differing:
            return b""
        rows = [row.data for bucket in differing for row in bucket.values()]
        start = int(rng.integers(len(rows) or 1))
        count = room_bytes // max(map(len, rows), default=1)
        return self.checksums() + bytes(msgpack.packb((rows[start:] + rows[:start])[:count]))

    def merge(self, message: bytes) -> None:
        """Store the entries of a peer's message.

        Raises:
            WireError: it is malformed; nothing has changed.
        """
        if len(message) == _CHECKSUMS.size:
            return
        rows = fields.unpacked(EXTENSION, message[_CHECKSUMS.size :])
        if not isinstance(rows, list) or set(map(type, rows)) - {bytes}:
            raise WireError(f"{EXTENSION} is {fields.brief_repr(rows)}, expected a list of entries")
        for row in list(map(_parse, rows)):
            self._store(row)

    def _store(self, row: _Row) -> None:
        node, bucket = row.entry.node, self._buckets[row.bucket]
        if (known := bucket.get(node)) is not None:
            if known is row or known.precedence >= row.precedence:
                return
            self._remove(node)
        elif node in self._banned or (row.entry.is_dead and node != self._me):
            return
        elif not self._room:
            if not self._dead:
                self.has_overflowed = True
                return
            self._remove(next(iter(self._dead)))
        bucket[node] = row
        if row.entry.is_dead:
            self._dead[node] = None
        self._checksums[row.bucket] ^= row.checksum
        self._room -= 1
        self.changes += 1

    def _remove(self, node: str) -> None:
        row = self._buckets[_bucket_of(node)].pop(node)
        self._dead.pop(node, None)
        self._checksums[row.bucket] ^= row.checksum
        self._room += 1
        self.changes += 1


def _bucket_of(node: str) -> int:
    return zlib.crc32(node.encode()) % _BUCKETS


@lru_cache(MAX_ENTRIES)  # most rows arrive many times, and simulated nodes share them
def _parse(data: bytes) -> _Row:
    entry: DirectoryEntry = _ENTRY(
        EXTENSION, fields.unpacked(EXTENSION, fields.packed(_ROW_BYTES_MAX)(EXTENSION, data))
    )
    precedence = entry.incarnation, entry.refutation, entry.is_dead
    # no CRC, since the same change in two entries would cancel out
    digest = hashlib.blake2b(msgpack.packb((entry.node, *precedence)), digest_size=4).digest()
    checksum = 0 if entry.is_dead else int.from_bytes(digest)
    return _Row(entry, data, precedence, _bucket_of(entry.node), checksum)
