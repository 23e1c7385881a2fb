"""The one message of a run by epochs, and what a node remembers of a neighbour's latest.

Requests and replies are alike: each states what its sender holds, and carries what the receiver
lacked at its last word. So it is enough that one of two nodes can call the other.

A message describes only the streams of its two ends, and of the members that either end *asks*
about, since it does not hear them itself. So its size does not grow with a healthy swarm.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from p2pfl.core.wire.fields import (
    count_to,
    flag,
    many,
    matches,
    optional,
    packed,
    parsed,
    raw,
)
from p2pfl.core.wire.messages import Count
from p2pfl.epochs.rules.model.log import UpdateLog
from p2pfl.epochs.rules.model.records import LIST_MAX, unpacker
from p2pfl.epochs.rules.model.replica import Rank
from p2pfl.epochs.rules.model.snapshot import DIGEST_BYTES, Offer, Span
from p2pfl.epochs.rules.model.update import BYTES_MAX, Stream
from p2pfl.epochs.rules.network.window import WINDOW_BITS
from p2pfl.epochs.rules.plan.seats import Seats
from p2pfl.errors import WireError

IDLE_S = 1.0
"""Neighbours speak at least so often, in a small run; see `pace.crowding`."""
_SILENT_INTERVALS = 3
_PATIENCE, _PATIENCE_MIN_S = 4, 0.1
_FIRST_WAIT_S, FADING = 0.25, 0.9
_ROW = struct.Struct("<4sQIII?")
_ROW_BATCHES_MAX = 2**32 - 1


class Row(NamedTuple):
    """What a node holds of one stream; see `UpdateLog`.

    Attributes:
        is_direct: it gets the stream from its author, so nobody else is to pass it on.
    """

    held: int = 0
    floor: int = 0
    batches: int = 0
    is_direct: bool = False


type Rows = Mapping[Stream, Row]
_Keys = Annotated[tuple[str, ...], many(matches("[0-9a-f]{8}"), LIST_MAX)]


class Message(NamedTuple):
    """What a node tells a neighbour.

    Attributes:
        number: grows with each of the sender's messages, so that an overtaken one is known.
        start: of the sender's own stream.
        calls: its calls to the receiver get through, so the receiver need not ask for news.
        run: 0 while it takes no part; all that follows is then empty.
        origin: of the model for which it collects updates.
        rank: of that model; None while it is not whole.
        rows: see `pack_rows`.
        is_backed_up: it asks the receiver to hold its next update back.
        roster: the digest of its seats, which it sends only while the receiver's is another.
        wanted: the snapshot that it asks the receiver for.
        given, pieces: of the snapshot that the receiver has asked for.
        window: of the line, as the sender has measured it; see `window.py`.
        asks: the keys of the members whose updates it may need from the receiver.
        answers: the receiver's `asks`, as far as the sender has heard them.
        is_failing: its latest call to the receiver has failed.
        ties_by_origin: 1 if the origins decide between equal ranks; 0 if the ids do, as in 0.19.
        remedies: the bits of its `Remedies`.
    """

    incarnation: Count
    number: Count
    start: Count
    calls: Annotated[bool, flag]
    run: Count = 0
    origin: Annotated[bytes, raw(0, DIGEST_BYTES)] = b""
    rank: Annotated[Rank | None, optional(parsed(Rank))] = None
    rows: Annotated[bytes, packed(LIST_MAX * _ROW.size)] = b""
    is_backed_up: Annotated[bool, flag] = False
    roster: Annotated[bytes, packed(DIGEST_BYTES)] = b""
    wanted: Annotated[Span | None, optional(parsed(Span))] = None
    seats: Seats = ()
    updates: Annotated[tuple[bytes, ...], many(packed(BYTES_MAX), LIST_MAX)] = ()
    offer: Annotated[Offer | None, optional(parsed(Offer))] = None
    given: Annotated[Span | None, optional(parsed(Span))] = None
    pieces: Annotated[bytes, packed(BYTES_MAX)] = b""
    window: Annotated[int, count_to(WINDOW_BITS)] = 0
    asks: _Keys = ()
    answers: _Keys = ()
    is_failing: Annotated[bool, flag] = False
    ties_by_origin: Annotated[int, count_to(7)] = 0
    remedies: Annotated[int, count_to(15)] = 0


unpack_message = unpacker(Message)
_UNHEARD = Message(0, 0, 0, calls=False)
NO_ROW = Row()


def rows_of(
    log: UpdateLog, direct: Container[Stream] = (), authors: Container[str] | None = None
) -> Rows:
    """Return the rows of a node with this log, which gets the `direct` streams from their authors.

    Args:
        authors: the keys of the members whose streams are wanted; by default all.
    """
    return {
        one: Row(count, log.floors[one], min(log.batches[one], _ROW_BATCHES_MAX), one in direct)
        for one, count in log.counts.items()
        if authors is None or one[0] in authors
    }


def pack_rows(rows: Rows) -> bytes:
    """Serialise a node's rows."""
    return b"".join(_ROW.pack(bytes.fromhex(key), at, *row) for (key, at), row in rows.items())


def unpack_rows(data: bytes) -> dict[Stream, Row]:
    """Read what `pack_rows` has made.

    Raises:
        WireError: the last row is cut short.
    """
    if len(data) % _ROW.size:
        raise WireError(f"rows have {len(data)} bytes, expected a multiple of {_ROW.size}")
    return {(key.hex(), start): Row(*row) for key, start, *row in _ROW.iter_unpack(data)}


@dataclass(slots=True)
class Link:
    """A neighbour, since its latest start.

    Attributes:
        said, rows: its latest message, without what that carried.
        stream: that of its own updates.
        described: the keys of the members of which `rows` has all that it holds.
        first_rows: the first that it has stated of each stream.
        told_rosters: the digests of both rosters, in this node's last two messages.
        is_neighbour: the topology links the two; else it has only called.
        is_queued: a call to it waits for its turn on this node's line.
        is_failing: this node's latest call to it has failed.
        idle_s: the two speak at least so often.
        told_rank, told: what it was last told of this node's rank, and of all that cannot wait.
        owed_since: since when it lacks updates that this node is to give it, and is silent.
        wait_s: about the longest of its recent such silences.
        has_failed: a call to it has failed since it was last heard.
        is_parted: its history has parted from this node's; see `parting.py`.
        ignored_until: so long this node does not wait for what the neighbour has.
        lost_calls: those with updates that have failed, since it last got one of this node.
        is_recovering: it had just been stalled at its latest message; see `core/lateness.py`.
        is_overdue: it has long got none of them, for whatever reason; see `arrivals.py`.
        own_window: as this node's calls have measured it; None unless they get through.
        sent: by stream, the newest update in the calls that are under way.
        early: its messages whose updates cannot be added yet. A small call overtakes a large one,
            and would have to be sent again if it were dropped.
        is_one_way: only one of the two can call the other, as through a firewall.
        given: the number of this node's latest update in a message to it, and when that first left.
        confirmed_at: when it last confirmed a further update of this node.
        replied_at: when this node last answered its call.
        reply_trip_s: the least time from such a reply to its next call.
        is_served: see `UpdateSpreader.needs_company`.
    """

    since: float
    is_served: bool
    said: Message = _UNHEARD
    rows: dict[Stream, Row] = field(default_factory=dict)
    stream: Stream = ("", 0)
    described: frozenset[str] = frozenset()
    told_rosters: tuple[object, object] = (None, None)
    is_neighbour: bool = True
    is_queued: bool = False
    is_failing: bool = False
    idle_s: float = IDLE_S
    first_rows: dict[Stream, Row] = field(default_factory=dict)
    told_rank: Rank | None = None
    told: object = None
    heard_at: float = -math.inf
    owed_since: float | None = None
    wait_s: float = _FIRST_WAIT_S
    has_failed: bool = False
    is_parted: bool = False
    ignored_until: float = -math.inf
    lost_calls: int = 0
    is_recovering: bool = False
    is_overdue: bool = False
    own_window: int | None = None
    sent: dict[Stream, int] = field(default_factory=dict)
    early: list[Message] = field(default_factory=list)
    is_one_way: bool = False
    given: tuple[int, float] = (0, -math.inf)
    confirmed_at: float = -math.inf
    replied_at: float = -math.inf
    reply_trip_s: float = math.inf

    def holds(self, counts: Mapping[Stream, int]) -> bool:
        """Whether it has confirmed so many updates of each stream."""
        return all(self.rows.get(one, NO_ROW).held >= count for one, count in counts.items())

    @property
    def window(self) -> int:
        """How many updates of a stream it may lack without being waited for."""
        return self.said.window if self.own_window is None else self.own_window

    @property
    def _patience_s(self) -> float:
        return max(_PATIENCE * self.wait_s, _PATIENCE_MIN_S)

    def on_heard(self, now: float) -> None:
        """Take note of a message; a sleep or a stall is no measure of the line."""
        if self.owed_since is not None and not self.is_recovering:
            self.wait_s = max(min(now - self.owed_since, self._patience_s), FADING * self.wait_s)
        self.heard_at, self.has_failed = now, False

    def is_live(self, now: float) -> bool:
        """Whether what it has said can be relied on."""
        return now >= self.ignored_until and not self.has_failed and not self.is_silent(now)

    def is_silent(self, now: float) -> bool:
        """Whether several of its regular messages are missing."""
        late_s = now - self.heard_at - _SILENT_INTERVALS * self.idle_s
        return late_s > 0 and late_s > self._patience_s

    @property
    def can_deliver(self) -> bool:
        """Whether its updates come over this link.

        It is not enough that it is heard: without replies, it repeats its oldest updates for ever.
        """
        return self.is_neighbour and not (self.said.is_failing and self.own_window is None)

    def is_awaited(self, now: float) -> bool:
        """Whether it lacks updates, and is about to get them.

        The failure detector takes seconds to notice a sleeper, and nothing would be shared for all
        that time. So a neighbour is not waited for once it takes far longer than it did before,
        nor if it speaks while updates do not reach it. One that stalls catches up later.
        """
        if self.owed_since is None or self.has_failed or self.lost_calls > 1 or self.is_overdue:
            return False
        if self.is_recovering:
            return False
        return self.is_queued or now - self.owed_since <= self._patience_s
