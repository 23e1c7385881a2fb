"""The latest updates that a node holds, from which it gives peers what they lack.

Updates are taken only in the order of their stream. So one count for each stream says all that a
node holds, and any update may arrive twice and by any route (van Renesse et al., LADIS 2008).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping
from itertools import islice

from p2pfl.epochs.rules.model.records import LIST_MAX
from p2pfl.epochs.rules.model.update import LogEntry, Stream

_KEPT_PER_STREAM = 32
_KEPT_BYTES = 16 << 20
"""A small model keeps so many updates within so many bytes, which bridges a short silence."""


class UpdateLog:
    """Packed updates, oldest first.

    Args:
        before: each stream's newest entry of the updates that were there, and cannot be given.
        limit_bytes: beyond it, the oldest are dropped.

    Attributes:
        counts, floors: by stream, the number of its newest update, and of the newest that is gone.
        under_way: it keeps so many more of each stream, for far neighbours.
        batches: by stream, those that its updates stand for.
    """

    def __init__(self, before: Collection[LogEntry], limit_bytes: float) -> None:
        self.counts = {entry.stream: entry.number for entry in before}
        self.floors = dict(self.counts)
        self.batches = {entry.stream: entry.batches for entry in before}
        self.nbytes = self.under_way = 0
        self._limit_bytes = limit_bytes
        self._updates = OrderedDict[tuple[Stream, int], bytes]()
        self._without_batches: set[tuple[Stream, int]] = set()

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._updates.values())

    @property
    def update_bytes(self) -> int:
        """The size of the largest among its latest updates."""
        latest = islice(reversed(self._updates.values()), 4 * len(self.counts))
        return max(map(len, latest), default=0)

    @property
    def room(self) -> int:
        """How many such updates it could keep of each stream."""
        nbytes = self.update_bytes * len(self.counts)
        return int(max(self._limit_bytes, _KEPT_BYTES) / max(nbytes, 1))

    def is_next(self, entry: LogEntry) -> bool:
        """Whether this is the update that its stream lacks."""
        has_room = entry.stream in self.counts or len(self.counts) < LIST_MAX
        return has_room and entry.number == self.counts.get(entry.stream, 0) + 1

    def add(self, entry: LogEntry, data: bytes, least: int = 0) -> None:
        """Keep an update that `is_next`, and beyond the limit `least` updates per stream."""
        if entry.batches == self.batches.get(entry.stream):  # notes must not push training out
            self._without_batches.add((entry.stream, entry.number))
        self.counts[entry.stream] = entry.number
        self.batches[entry.stream] = entry.batches
        self.floors.setdefault(entry.stream, 0)
        self._updates[entry.stream, entry.number] = data
        self.nbytes += len(data)
        kept = (_KEPT_PER_STREAM + self.under_way) * len(self.counts)
        while self.nbytes > self._limit_bytes and (
            self.nbytes > _KEPT_BYTES or len(self._updates) - len(self._without_batches) > kept
        ):
            if len(self._updates) - len(self._without_batches) < least * len(self.counts):
                break
            (stream, number), oldest = self._updates.popitem(last=False)
            self._without_batches.discard((stream, number))
            self.floors[stream] = number
            self.nbytes -= len(oldest)

    def can_extend(self, stream: Stream, count: int) -> bool:
        """Whether it has the update after so many of a stream."""
        return self.floors.get(stream, 0) <= count < self.counts.get(stream, 0)

    def after(self, counts: Mapping[Stream, int], most_bytes: int) -> list[bytes]:
        """Return what follows these counts, taking the streams in turn; at least one if any."""
        held = {stream: n for stream, n in counts.items() if self.can_extend(stream, n)}
        found: list[bytes] = []
        while held:
            for stream, count in held.items():
                data = self._updates[stream, count + 1]
                most_bytes -= len(data)
                if found and (most_bytes < 0 or len(found) == LIST_MAX):
                    return found
                found.append(data)
            held = {stream: n + 1 for stream, n in held.items() if n + 1 < self.counts[stream]}
        return found
