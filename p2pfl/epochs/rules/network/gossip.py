"""How updates reach all members: what one node says to a neighbour, and does with its words.

    seats      (the members' names and plans) go to every neighbour whose list of them differs:
               first a node's own, and then all if that was not enough
    updates    go to those with the same history: from their author, or from anybody who has them
               if the neighbour does not hear the author
    snapshot   is fetched by a node that updates cannot bring up to date (`source.py`)

A *stream* is one author's numbered updates, and an *origin* names the weights to which updates are
added. Two nodes have the same history if they have one origin, and have not parted (`parting.py`).
Nothing is averaged here, unlike in the gossip of whole models (`gossip/`).

One mechanism serves the start, late members, sleepers, splits, topologies and hosts. Any message
may be lost, repeated or overtaken. `lag.py` reads from the result who lacks what.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.model.common import fits
from p2pfl.epochs.rules.model.log import UpdateLog
from p2pfl.epochs.rules.model.records import LIST_MAX
from p2pfl.epochs.rules.model.replica import CommonReplica
from p2pfl.epochs.rules.model.snapshot import CommonSnapshot, SnapshotDownload, Span
from p2pfl.epochs.rules.model.update import BYTES_MAX, Change, Stream, unpack_update
from p2pfl.epochs.rules.network.authorship import Authorship
from p2pfl.epochs.rules.network.link import (
    NO_ROW,
    Link,
    Message,
    Rows,
    pack_rows,
    rows_of,
    unpack_rows,
)
from p2pfl.epochs.rules.network.parting import have_parted
from p2pfl.epochs.rules.network.source import best_source, can_finish, gives_way, is_still_wanted
from p2pfl.epochs.rules.network.window import OVERLAP
from p2pfl.epochs.rules.plan.progress import STARTS_PER_INCARNATION
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.rules.plan.seats import MEMBERS_MAX, Seat, Seats, SeatTable, heir_of
from p2pfl.errors import WireError
from p2pfl.results.trainers import key_of

_BACKLOG = 2
"""A node that passes a stream on holds its author back once a neighbour lacks more updates."""


class _Urgent(NamedTuple):
    """What a neighbour must hear at once if it changes; the fields are those of `Message`."""

    run: int
    origin: bytes
    is_backed_up: bool
    wanted: Span | None
    asks: tuple[str, ...]


class UpdateSpreader:
    """One node's side of all its conversations.

    Args:
        room: returns (d,) float32 for a snapshot that arrives.
        needs_company: the node is a host. It serves a member only once it has heard from a further
            one, since what it holds may be left over from members that have all been restarted.
        nonce: random for each process. A backup repeats an incarnation, but must repeat no stream.
        authorship: signs and checks seats and updates; None in an open swarm.

    Attributes:
        run: the number of the run; 0 while the node takes no part.
        start: of its own stream.
        links: by the id of the neighbour.
        sources: those of them whose snapshots it needs.
        source: the one whose snapshot it is fetching; else empty.
        offered: the snapshot that it gives; set it when `needs_snapshot`.
        is_throttled: its own limits ask all neighbours to hold their updates back.
        remedies: all flags that it has set or heard in this run.
        of_other_kind: the seats that `screened` has kept out, by id.
    """

    def __init__(
        self,
        me: str,
        incarnation: int,
        replica: CommonReplica,
        roster: SeatTable,
        room: Callable[[], Vector],
        *,
        needs_company: bool = False,
        nonce: int = 0,
        authorship: Authorship | None = None,
    ) -> None:
        self.replica = replica
        self.roster = roster
        self.needs_company = needs_company
        self.authorship = authorship
        self.run = 0
        self.start = incarnation * STARTS_PER_INCARNATION + nonce % (STARTS_PER_INCARNATION // 2)
        self.links: dict[str, Link] = {}
        self.sources: dict[str, Link] = {}
        self.source = ""
        self.download: SnapshotDownload | None = None
        self.offered: CommonSnapshot | None = None
        self.is_throttled = False
        self.remedies = Remedies.NONE
        self.of_other_kind: dict[str, Seat] = {}
        self._me = me
        self._incarnation = incarnation
        self._room = room
        self._messages = 0
        self._first_start = self.start
        self._key = key_of(me)
        self._asks: tuple[str, ...] = ()
        self._asked: set[str] = set()

    @property
    def stream(self) -> Stream:
        """That of this node's own updates."""
        return self._key, self.start

    @property
    def is_catching_up(self) -> bool:
        """Whether the node is about to give its model up, so that it is of no use to train it."""
        return bool(self.source)

    @property
    def is_superseded(self) -> bool:
        """Whether others know another start of this member that is no older, as after a backup."""
        key, own = key_of(self._me), range(self._first_start, self.start + 1)
        if (seat := self.roster.seats.get(key)) and seat.incarnation > self._incarnation:
            return True
        return any(
            start // STARTS_PER_INCARNATION >= self._incarnation
            for link in self.links.values()
            for author, start in link.rows
            if author == key and start not in own
        )

    @property
    def log(self) -> UpdateLog:
        """Where arriving updates go: during a download, they follow its snapshot."""
        return self.download.log if self.download else self.replica.log

    @property
    def _origin(self) -> bytes:
        return self.download.snapshot.history.origin if self.download else self.replica.origin

    def _is_in_run(self, link: Link) -> bool:
        return link.is_served and link.said.run == self.run > 0

    def has_same_history(self, link: Link) -> bool:
        """Whether updates may pass between this node and a neighbour."""
        said = link.said
        is_in_run = link.is_served and said.run == self.run > 0
        return is_in_run and said.origin == self._origin != b"" and not link.is_parted

    def live_links(self, now: float) -> Iterator[Link]:
        """Yield the links to such neighbours, as far as they are heard."""
        return (
            one for one in self.links.values() if self.has_same_history(one) and one.is_live(now)
        )

    # --- what to say -----------------------------------------------------------------------------

    def link_to(self, peer: str, now: float) -> Link:
        """Return the link to a neighbour, which may be new."""
        if peer not in self.links:
            self.links[peer] = Link(now, is_served=not self.needs_company)
        return self.links[peer]

    def has_news_for(self, peer: str, now: float) -> bool:
        """Whether a message to a neighbour is due at once."""
        link = self.links[peer]
        if link.owed_since is not None or link.told != self._urgent_facts(peer, link, now):
            return True
        rosters = self.roster.digest, link.said.roster
        if link.told and rosters[0] != rosters[1] and link.told_rosters != (rosters, rosters):
            return True
        wanted = link.said.wanted
        if not self._is_in_run(link) or wanted is None or self.offered is None:
            return False
        return wanted.name != self.offered.name or wanted.pieces > 0

    def message_for(self, peer: str, now: float, most_bytes: int, *, calls: bool) -> Message:
        """Return the next message to a neighbour, which carries about so many bytes at most."""
        link = self.link_to(peer, now)
        self._messages += 1
        if self.authorship is not None and self.run:
            self.authorship.sign_seat(self.run, self.roster)
        head = Message(
            self._incarnation, self._messages, self.start, calls, is_failing=link.is_failing
        )
        link.told_rank = self.replica.rank if self.replica.origin and not self.download else None
        self._reconsider(peer, now)
        direct = self._direct(now)
        self._asks = self._members_to_ask_about(direct)
        link.told = facts = self._urgent_facts(peer, link, now)
        if facts is None:  # a host shows a member of the other kind why it is not served
            is_refused = peer in self.of_other_kind and any(self.live_links(now))
            return head._replace(seats=tuple(self.roster.seats.values())) if is_refused else head
        seats = self._seats_for(link)
        authors = {self._key, key_of(peer), *facts.asks, *link.said.asks}
        message = head._replace(
            run=facts.run,
            origin=facts.origin,
            rank=link.told_rank,
            rows=pack_rows(rows_of(self.log, direct, None if len(seats) > 1 else authors)),
            is_backed_up=facts.is_backed_up,
            roster=self.roster.digest,
            wanted=facts.wanted,
            window=link.own_window or 0,
            seats=seats,
            asks=facts.asks,
            answers=link.said.asks,
            ties_by_origin=int(self._ties_by_origin),
            remedies=self.remedies.value,
        )
        link.is_one_way = calls != link.said.calls
        if most_bytes and (latest := self.log.counts.get(self.stream, 0)) != link.given[0]:
            link.given = latest, now
        return self._with_lacking(message, peer, most_bytes) if most_bytes else message

    def _seats_for(self, link: Link) -> Seats:
        """Members that gather get each seat from its owner; a latecomer needs all of them now."""
        seats, rosters = self.roster.seats, (self.roster.digest, link.said.roster)
        before, _ = link.told_rosters = link.told_rosters[1], rosters
        if rosters[0] == rosters[1]:
            return ()
        is_latecomer = self.stream not in link.rows and any(self.log.batches.values())
        if before == rosters or is_latecomer or self._key not in seats:
            return tuple(seats.values())
        return (seats[self._key],)

    def asks(self, now: float) -> tuple[str, ...]:
        """Return the keys of the members whose updates this node may need from a third one."""
        return self._members_to_ask_about(self._direct(now))

    def _members_to_ask_about(self, direct: Mapping[Stream, Rows]) -> tuple[str, ...]:
        """Those that it does not hear, or that disagree with it about their earlier streams."""
        seats, heard = self.roster.seats, {key: rows for (key, _), rows in direct.items()}
        asks = seats.keys() - heard.keys()
        for stream in self.log.counts.keys() - direct.keys():
            if heard.get(stream[0], {}).get(stream, NO_ROW).held != self.log.counts[stream]:
                asks.add(stream[0])
        asks |= {heir_of(key, seats) for key in asks}
        return tuple(sorted(asks - {self._key}))

    def _urgent_facts(self, peer: str, link: Link, now: float) -> _Urgent | None:
        """None while there is no run for this neighbour."""
        if not (self.run and link.is_served):
            return None
        wanted = None
        if peer == self.source:
            wanted = self.download.wanted if self.download else Span()
        is_backed_up = self.is_throttled or self._is_backed_up(link.stream, now)
        return _Urgent(self.run, self._origin, is_backed_up, wanted, self._asks)

    def _is_backed_up(self, stream: Stream, now: float) -> bool:
        held = self.log.counts.get(stream, 0)
        return stream[0] in self._asked and any(
            held - link.rows.get(stream, NO_ROW).held > _BACKLOG + link.window
            for link in self.links.values()
            if self._gives(stream, link) and link.is_awaited(now)
        )

    def _direct(self, now: float) -> dict[Stream, Rows]:
        """The streams that come from their authors, with the rows of those."""
        found: dict[Stream, Rows] = {self.stream: {}}
        counts = self.log.counts
        for link in self.live_links(now):
            stream = link.stream
            if link.can_deliver and link.rows.get(stream, NO_ROW).floor <= counts.get(stream, 0):
                found[stream] = link.rows
        return found

    def _gives(self, stream: Stream, link: Link) -> bool:
        """Whether it falls to this node to pass a stream on to a neighbour."""
        if stream[0] not in link.described or stream == link.stream:
            return False
        return stream == self.stream or not link.rows.get(stream, NO_ROW).is_direct

    def _owed(self, link: Link) -> dict[Stream, int]:
        """What a neighbour holds of the streams that this node can extend for it."""
        log, described = self.log, link.described if self.has_same_history(link) else ()
        held = ((one, link.rows.get(one, NO_ROW).held) for one in log.counts if one[0] in described)
        return {one: n for one, n in held if log.can_extend(one, n) and self._gives(one, link)}

    def unsent(self, peer: str) -> dict[Stream, int]:
        """As `_owed`, but as if the calls under way had arrived."""
        link = self.links[peer]
        held = ((one, max(n, link.sent.get(one, 0))) for one, n in self._owed(link).items())
        return {stream: count for stream, count in held if self.log.can_extend(stream, count)}

    def _with_lacking(self, message: Message, peer: str, most_bytes: int) -> Message:
        """Add the updates that a neighbour lacks, and what it wants of the snapshot."""
        link = self.links[peer]
        updates = self.log.after(self.unsent(peer), most_bytes)
        message = message._replace(updates=tuple(updates))
        wanted, offered = link.said.wanted, self.offered
        if wanted is None or offered is None or not self._is_in_run(link):
            return message
        if wanted.name != offered.name:
            return message._replace(offer=offered.offer)
        most_bytes = min(most_bytes - sum(map(len, updates)), BYTES_MAX // 2)
        return message._replace(given=wanted, pieces=offered.read(wanted, most_bytes))

    # --- what it hears ---------------------------------------------------------------------------

    def screened(self, peer: str, message: Message) -> Message:
        """Return only the head of a message if one side goes in rounds, and the other does not.

        Their rosters then stay different, so each of their messages has seats.
        """
        if not (message.seats and (seats := self.roster.seats)):
            return message
        kind = (seats.get(self._key) or next(iter(seats.values()))).is_in_rounds
        # a member's own seat decides, since its checkpoint may have others that are out of date
        theirs = [one for one in message.seats if one.node == peer] or message.seats
        if any(one.is_in_rounds == kind for one in theirs):
            return message
        for seat in theirs:
            put_bounded(self.of_other_kind, seat.node, seat, MEMBERS_MAX)
        return Message(message.incarnation, message.number, message.start, message.calls)

    def on_message(self, peer: str, message: Message, now: float) -> set[str]:
        """Take a neighbour's message; return the keys of the authors of its new updates.

        Raises:
            WireError: a part is malformed or forged; that part has changed nothing.
        """
        rows = unpack_rows(message.rows)
        self.forget_if_restarted(peer, message)
        link = self.link_to(peer, now)
        if message[:2] > link.said[:2]:
            if rows.get(self.stream, NO_ROW).held > link.rows.get(self.stream, NO_ROW).held:
                link.lost_calls, link.confirmed_at = 0, now
            before = link.said
            link.said, link.rows = message._replace(updates=(), offer=None, pieces=b""), rows
            link.stream = key_of(peer), message.start
            link.described = frozenset([self._key, key_of(peer), *message.asks])
            if len(link.first_rows) < LIST_MAX:
                link.first_rows = rows | link.first_rows
            if message.asks != before.asks:
                self._asked = {key for one in self.links.values() for key in one.said.asks}
        link.on_heard(now)
        self.log.under_way = max(self.log.under_way, link.window, link.said.window)
        if self.needs_company:
            self._serve_those_with_company()
        try:
            if link.is_served and message.run == self.run > 0:
                self.remedies |= message.remedies
                self._take_seats(message.seats)
                self._take_snapshot(peer, message, now)
                link.is_parted = self._has_parted_from(link.rows)
                return self._take_in_order(link, message, now)
            return set()
        finally:
            link.owed_since = now if self._owed(link) else None
            self._reconsider(peer, now)

    def _take_in_order(self, link: Link, message: Message, now: float) -> set[str]:
        """Take the updates of a message, and of those that have overtaken it."""
        authors: set[str] = set()
        if not message.updates:
            return authors
        messages, link.early = sorted([*link.early, message], key=lambda one: one.number), []
        for one in messages:
            # an overtaken message may be from a history that its sender has given up since
            is_latest = one[:2] == link.said[:2]
            is_parted = (
                link.is_parted if is_latest else self._has_parted_from(unpack_rows(one.rows))
            )
            if (one.run, one.origin) == (self.run, self._origin) and not is_parted:
                authors |= self._take_updates(one.updates, now)
                if one.window and any(map(self._is_early, one.updates)):
                    link.early = [*link.early, one][: OVERLAP - 1]
        return authors

    def _is_early(self, data: bytes) -> bool:
        entry = unpack_update(data).entry
        return entry.number > self.log.counts.get(entry.stream, 0) + 1

    def _has_parted_from(self, rows: Rows) -> bool:
        authors = {*self._asks, *(author for author, _ in rows)}
        return have_parted(rows_of(self.log, authors=authors), rows, self.roster.seats)

    def forget_if_restarted(self, peer: str, message: Message) -> None:
        """Drop the link to a neighbour whose message is from a later start."""
        link = self.links.get(peer)
        if link is not None and link.said.number and message.incarnation > link.said.incarnation:
            del self.links[peer]

    def _serve_those_with_company(self) -> None:
        of_run = [link for link in self.links.values() if link.said.run == self.run > 0]
        for link in self.links.values():
            has_company = any(one is not link and one.heard_at >= link.since for one in of_run)
            link.is_served = link.said.run == self.run > 0 and (link.is_served or has_company)

    def _take_seats(self, seats: Seats) -> None:
        if self.authorship is None:
            self.roster.merge(seats)
        elif seats:
            credited = {author for author, _ in self.log.counts}
            self.authorship.take_seats(self.run, self.roster, seats, credited)

    def _take_snapshot(self, peer: str, message: Message, now: float) -> None:
        download = self.download
        if message.offer is not None and peer == self.source:
            if download is None or message.offer.history != download.snapshot.history:
                self._collect_for(SnapshotDownload(peer, message.offer, self._room()), now)
        elif download and message.given and message.given.name == download.name:
            download.take(message.given.first, message.pieces)

    def _take_updates(self, updates: tuple[bytes, ...], now: float) -> set[str]:
        """Give them to the replica, or keep them for a snapshot under way; return their authors."""
        authors = set()
        for data in filter(self._may_take, updates):
            if self.download is None:
                entry = self.replica.receive(data)
            elif self.download.log.is_next((update := unpack_update(data)).entry):
                entry = self.replica.decode(update).entry
                self.download.log.add(entry, data)
            else:
                entry = None
            if entry is not None:
                self._note_owed(entry.stream, now)
                authors.add(entry.author)
        return authors

    def _may_take(self, data: bytes) -> bool:
        if self.authorship is None:
            return True
        is_new = self.log.is_next((update := unpack_update(data)).entry)
        return is_new and self.authorship.can_take(self.run, self._origin, self.roster, update)

    # --- its own updates -------------------------------------------------------------------------

    def publish(self, change: Change, data: bytes, now: float) -> None:
        """Take the next update of this node's own stream."""
        if self.authorship is not None:
            data = self.authorship.signed_update(self.run, self.replica.origin, data)
        self.replica.keep(change, data)
        self._note_owed(change.entry.stream, now)

    def _note_owed(self, stream: Stream, now: float) -> None:
        for link in self.links.values():
            if (
                link.owed_since is None
                and self._gives(stream, link)
                and self.has_same_history(link)
            ):
                can_extend = self.log.can_extend(stream, link.rows.get(stream, NO_ROW).held)
                link.owed_since = now if can_extend else None

    # --- snapshots -------------------------------------------------------------------------------

    def needs_snapshot(self) -> bool:
        """Whether a new snapshot is to be frozen; one that nobody wants any more is dropped."""
        offered = self.offered
        wanted = [one.said.wanted for one in self.links.values() if self._is_in_run(one)]
        names = {one.name for one in wanted if one is not None}
        if offered is not None and not is_still_wanted(offered, names, self.replica):
            self.offered = None
        return bool(names and self.replica.origin) and not (self.offered or self.source)

    def tick(self, now: float) -> None:
        """Take note that time has passed, in which neighbours may have fallen silent."""
        self.choose_source(now)
        self._asks = self.asks(now)

    def choose_source(self, now: float) -> None:
        """Decide whose snapshot to fetch, if anybody's."""
        if self.download is not None:
            link = self.links.get(self.source)
            if can_finish(self.download, link if link and self._is_in_run(link) else None, now):
                return
            self._collect_for(None, now)
        self.sources = {peer: one for peer, one in self.links.items() if self._is_source(peer, now)}
        self.source = best_source(self.sources, self.source)

    def _reconsider(self, peer: str, now: float) -> None:
        """As `choose_source` after a message, but in the usual case without a look at all links."""
        if self.source or self._is_source(peer, now):
            self.choose_source(now)

    def _is_source(self, peer: str, now: float) -> bool:
        link, is_coming = self.links[peer], partial(self._is_coming, now=now)
        if not (self._is_in_run(link) and link.is_live(now)):
            return False
        return gives_way(self.replica, link, is_coming, loses_ties=self._loses_ties(peer))

    def _loses_ties(self, peer: str) -> bool:
        """By ids, a host may take two members' first weights in turn for ever."""
        ours, theirs = self.replica.origin, self.links[peer].said.origin
        return ours < theirs if ours != theirs and self._ties_by_origin else self._me < peer

    @property
    def _ties_by_origin(self) -> bool:
        """All follow a node that goes by ids, since under two rules a pair may never agree."""
        return all(one.said.ties_by_origin for one in self.links.values() if self._is_in_run(one))

    def _is_coming(self, stream: Stream, now: float) -> bool:
        held = self.log.counts.get(stream, 0)
        rows = (link.rows.get(stream, NO_ROW) for link in self.live_links(now))
        is_of_peer = stream != self.stream and stream in self._direct(now)
        return is_of_peer or any(row.floor <= held < row.held for row in rows)

    def _collect_for(self, download: SnapshotDownload | None, now: float) -> None:
        """Collect updates for a download from now on, or for the replica again."""
        self.download = download
        for link in self.links.values():
            link.is_parted = self._has_parted_from(link.rows)
            link.told_rank = None
            link.owed_since = now if self._owed(link) else None

    def refuse_download(self, now: float) -> None:
        """Drop a corrupt snapshot, and ask its source for no other until that has restarted."""
        if (link := self.links.get(self.source)) is not None:
            link.ignored_until = math.inf
        self.source = ""
        self._collect_for(None, now)

    def finish_download(self, now: float) -> None:
        """Go on from the snapshot that has become whole.

        Raises:
            WireError: its parts do not fit together; the replica is as it was.
        """
        download, replica = self.download, self.replica
        assert download is not None
        self.source, self.offered = "", None
        try:
            if not fits(download.snapshot.weights, download.snapshot.carry):
                raise WireError("the carry of a snapshot does not fit its weights")
            before = replica.origin, replica.log.counts.get(self.stream, 0)
            replica.take(download.snapshot, [*download.log, *self._kept_updates()])
            # others may hold the updates that were given up, so their numbers are not used again
            if before != (replica.origin, replica.log.counts.get(self.stream, 0)):
                self.start += 1
        finally:
            self._collect_for(None, now)

    def _kept_updates(self) -> list[bytes]:
        """The replica's updates, if they may be added to the download."""
        log = self.replica.log
        has_same_origin = self._origin == self.replica.origin
        return list(log) if has_same_origin and not self._has_parted_from(rows_of(log)) else []
