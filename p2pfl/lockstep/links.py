"""Spreads the notes of a lockstep, and moves its updates and models part by part.

A node keeps one conversation with every peer that it can call. Each `RoundSync` carries notes both
ways, and fetches a part of what the caller lacks. A host cannot call: it is called often, names in
its replies what it lacks, and is given that. It also keeps all that its callers will ask for, and
needs to know nothing of the model. Every request may be lost or repeated.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace

from p2pfl.core.codecs import BYTES, Bytes, Encoded, largest_nbytes
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.limits import RateLimiter
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.replication.blobs import (
    FIRST_PART_BYTES,
    LEAST_PART_BYTES,
    Blobs,
    Need,
    next_part_size,
)
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import (
    BLOB_PART_BYTES_MAX,
    WANTS_MAX,
    Busy,
    NoteVersion,
    Offset,
    Reason,
    RoundSync,
    RoundSynced,
    SignedNote,
)
from p2pfl.errors import WireError
from p2pfl.lockstep.rules.notes import NoteBoard
from p2pfl.node.peers.rpc import Rpc
from p2pfl.ports import Clock
from p2pfl.runtime.work import Signal, Spawn

TICK_S = 0.25
_IDLE_S = 2.0
_BUSY_RETRY_S = 0.5
_POLL_MIN_S = 0.02
_POLL_MAX_S = 1.0
_HEADER_S = 3.0
_STALLED_S = 3.0
"""A blob that its source has not delivered for so long is asked of everybody."""
_RATE_SHARE = 0.6
"""Of the requests that a peer allows."""
_PADDING_BYTES = 1 << 20
"""By so much an update of very small arrays may be larger than its model."""


@dataclass(slots=True)
class _Link:
    """What a peer has said last: the notes that it holds, and what it wants to be given."""

    versions: tuple[NoteVersion, ...] = ()
    wants: tuple[Offset, ...] = ()
    asked: tuple[Offset, ...] = ()
    part_bytes: int = FIRST_PART_BYTES


@dataclass(kw_only=True)
class RoundLinks:
    """Both ends of `RoundSync`.

    Attributes:
        changed: is notified when a note or a blob is new.
        on_news: lets a member say what it needs, before a reply is made.
    """

    me: str
    peers: PeerTable
    rpc: Rpc
    clock: Clock
    spawn: Spawn
    board: NoteBoard = field(init=False)
    blobs: Blobs = field(init=False)
    changed: Signal = field(default_factory=Signal)
    on_news: Callable[[], None] | None = None
    _links: dict[str, _Link] = field(default_factory=dict)
    _claimed: set[bytes] = field(default_factory=set)
    _lacking_since: dict[bytes, float] = field(default_factory=dict)
    _news_at: float = -math.inf
    _rate: RateLimiter = field(init=False)

    def __post_init__(self) -> None:
        config, signer = self.rpc.config, self.rpc.trust.signer
        self.board = NoteBoard(
            self.me,
            config.swarm,
            sign=signer.sign if signer else None,
            is_signed=signer.is_signed if signer else None,
            is_member=self.peers.is_member,
        )
        self.blobs = Blobs(self.rpc.layout.digest)
        limits = config.limits
        self._rate = RateLimiter(_RATE_SHARE * limits.requests_per_peer_per_s, limits.max_peers)

    async def run(self) -> None:
        """Keep a conversation with every peer while a member is there, until cancelled."""
        while True:
            if not self.board.notes:
                await self.changed.wait(None)
            self._refresh()
            for peer in filter(self.can_call, self.rpc.members.verified()):
                if peer not in self._links and self._is_needed():
                    self._links[peer] = _Link()
                    self.spawn(self._converse(peer), name=f"lockstep {peer[:8]}")
            await asyncio.sleep(TICK_S)

    def present(self) -> set[str]:
        """The other nodes that are in the swarm now, and have not restarted since their note."""
        peers = self.peers
        return {
            node
            for node, note in self.board.notes.items()
            if node != self.me and peers.is_member(node)
            if peers.incarnation_of(node) <= note.incarnation
        }

    def want(self, needs: Mapping[bytes, Need], kept: Collection[bytes]) -> None:
        """Fetch these blobs and those that a host passes on; drop all others but the `kept`."""
        most = 4 * self.rpc.layout.size + _PADDING_BYTES
        wanted = {**(self._passed_on() if self._is_host() else {}), **needs}
        self.blobs.want(
            {key: need for key, need in wanted.items() if 0 < need.nbytes <= most}, kept
        )
        now = self.clock()
        before = self._lacking_since
        self._lacking_since = {key: before.get(key, now) for key in self.blobs.lacking()}
        if self._lacking_since.keys() - before.keys():
            self.announce()

    def announce(self) -> None:
        """Wake all who wait for a change."""
        self._news_at = self.clock()
        self.changed.notify()

    def is_delivered(self) -> bool:
        """Whether every peer that can be called has this node's note."""
        news = (self.board.news_for(peer, link.versions) for peer, link in self._links.items())
        return not any(self.me in notes for notes in news)

    def can_call(self, peer: str) -> bool:
        """Whether a peer answers `RoundSync`, and takes connections from here."""
        return self.peers.can_call(peer, Capability.LOCKSTEP)

    def _refresh(self) -> None:
        if self.on_news is None:
            self.want({}, ())
        else:
            self.on_news()

    def _is_needed(self) -> bool:
        return self.me in self.board.notes or bool(self.present())

    def _is_host(self) -> bool:
        reachability = self.peers.reachability
        authors = self.board.notes
        return any(n in reachability.outbound_only or reachability.relies_on_us(n) for n in authors)

    def _passed_on(self) -> dict[bytes, Need]:
        notes = [self.board.notes[node] for node in sorted(self.present())]
        needs = {}
        for note in notes:
            terms = () if note.is_final and note.is_sealed else note.position.terms
            for update in filter(None, [*(term.update for term in terms), note.offer]):
                if update is note.offer or update.digest not in needs:
                    needs[update.digest] = Need(update.nbytes, note.node)
            if any(other.wants == note.position.model for other in notes):
                needs[note.position.model] = Need(4 * self.rpc.layout.size, note.node)
        return needs

    # --- requests --------------------------------------------------------------------------------

    async def _converse(self, peer: str) -> None:
        link = self._links[peer]
        try:
            while self.can_call(peer) and self._is_needed():
                if not self._rate.allows(peer, self.clock()):
                    await asyncio.sleep(_POLL_MIN_S)
                elif not await self._call(peer, link):
                    await asyncio.sleep(TICK_S)
                else:
                    await self._pause(peer, link)
        finally:
            del self._links[peer]

    async def _pause(self, peer: str, link: _Link) -> None:
        """Wait until there is something to say, or it is time to ask again."""
        called_at = self.clock()
        while not self._has_business(peer, link):
            pause_s = _IDLE_S
            if link.asked or link.wants or peer in self.peers.reachability.hosts:
                pause_s = min(max((called_at - self._news_at) / 4, _POLL_MIN_S), _POLL_MAX_S)
            left_s = called_at + pause_s - self.clock()
            if left_s < _POLL_MIN_S / 2:
                return
            await self.changed.wait(left_s)

    def _has_business(self, peer: str, link: _Link) -> bool:
        news = self.board.news_for(peer, link.versions)
        if self.me in news or (news and self._is_host() and self._is_heard(news)):
            return True
        is_asking = not set(self._wants_from(peer)) <= set(link.asked)
        return is_asking or self._part_for(peer, link.wants, link.part_bytes)[0] is not None

    def _is_heard(self, authors: Collection[str]) -> bool:
        return not self.present().isdisjoint(authors)

    async def _call(self, peer: str, link: _Link) -> bool:
        """Make one request; False if it has failed."""
        count = min(link.part_bytes, largest_nbytes(self.rpc.layout.size))
        at, payload = self._part_for(peer, link.wants, link.part_bytes)
        link.asked = self._wants_from(peer) if payload is None else ()
        count *= bool(link.asked) and self.rpc.throttle.can_afford(count)
        notes = self._news_for(peer, link.versions)
        request = RoundSync(self.board.versions(), notes, link.asked, count, at, payload)
        nbytes = payload.size if payload else count
        timeout_s = self.rpc.timeout_s(peer, request, nbytes) + self.rpc.throttle.transfer_s(nbytes)
        claims = {want.digest for want in link.asked}
        self._claimed |= claims
        try:
            result = await self.rpc.call(peer, request, _HEADER_S + timeout_s)
        finally:
            self._claimed -= claims
        reply = result.body
        if result.failure is not None or not isinstance(reply, RoundSynced):
            smaller = next_part_size(link.part_bytes, None, BLOB_PART_BYTES_MAX)
            link.part_bytes = max(smaller, LEAST_PART_BYTES)
            link.wants = ()
            return False
        moved = payload or reply.payload
        if moved is not None and moved.size == link.part_bytes:
            link.part_bytes = next_part_size(link.part_bytes, result.seconds, BLOB_PART_BYTES_MAX)
        link.versions = reply.versions
        link.wants = reply.wants
        is_valid = self._take_notes(peer, reply.notes)
        if reply.at is not None and reply.payload is not None:
            is_valid &= self._take_part(peer, reply.at, reply.payload.data)
        # a peer that does not keep what it is given is not called again at once
        is_kept = not notes or self._news_for(peer, link.versions)[:1] != notes[:1]
        return is_valid and is_kept and (at is None or at not in reply.wants)

    def _wants_from(self, peer: str) -> tuple[Offset, ...]:
        """A blob is asked of one peer at a time, and first of its source."""
        now = self.clock()
        return tuple(
            Offset(digest, self.blobs.held(digest))
            for digest, (_, source) in self.blobs.lacking().items()
            if digest not in self._claimed
            if source == peer
            or source not in self._links
            or now - self._lacking_since.get(digest, now) > _STALLED_S
        )[:WANTS_MAX]

    # --- replies ---------------------------------------------------------------------------------

    def refusal(self, sender: str, request: RoundSync) -> Busy | None:
        """Check a request before its payload is read."""
        cache, payload = self.rpc.state.reply_cache, request.payload
        return None if payload is None or cache.has_room(payload.nbytes) else Busy(_BUSY_RETRY_S)

    def on_request(self, sender: str, request: RoundSync) -> tuple[RoundSynced, Mixing | None]:
        """Take the caller's notes, and take its part or hand one out."""
        self._take_notes(sender, request.notes)
        if sender in self._links:
            self._links[sender].versions = request.versions
        versions = self.board.versions()
        at, payload = request.at, request.payload
        if at is None or payload is None:
            notes = self._news_for(sender, request.versions)
            part = self._part_for(sender, request.wants, request.count)
            return RoundSynced(versions, notes, self._wants_given(sender), *part), None

        def finalize(is_whole: bool) -> None:
            if is_whole:
                self._take_part(sender, at, payload.data)

        after = replace(at, start=at.start + payload.size)
        wants = tuple(after if want == at else want for want in self._wants_given(sender))
        return RoundSynced(versions, (), wants, None, None), Mixing(payload, None, finalize)

    def _wants_given(self, caller: str) -> tuple[Offset, ...]:
        return () if caller in self._links else self._wants_from(caller)

    # --- both ends -------------------------------------------------------------------------------

    def _news_for(self, peer: str, theirs: tuple[NoteVersion, ...]) -> tuple[SignedNote, ...]:
        room = self.rpc.config.limits.header_bytes * 3 // 8
        notes: list[SignedNote] = []
        for note in self.board.news_for(peer, theirs).values():
            room -= len(note.data) + len(note.proof)
            if room >= 0 or not notes:
                notes.append(note)
        return tuple(notes)

    def _part_for(
        self, peer: str, wants: tuple[Offset, ...], count: int
    ) -> tuple[Offset | None, Encoded | None]:
        for want in wants:
            part = self.blobs.give(want.digest, want.start, count, peer)
            if part is not None and self.rpc.throttle.can_afford(part.size):
                return want, Encoded(BYTES, part.size, part)
        return None, None

    def _take_notes(self, sender: str, notes: tuple[SignedNote, ...]) -> bool:
        """False if one is malformed or forged."""
        is_news = False
        try:
            for note in notes:
                is_news |= self.board.receive(note)
        except WireError:
            self.rpc.trust.record_fault(sender, Reason.MALFORMED)
            return False
        finally:
            if is_news:
                self._refresh()
                self.announce()
        return True

    def _take_part(self, sender: str, at: Offset, part: Bytes) -> bool:
        """False if it has spoilt its blob."""
        try:
            is_taken = self.blobs.take(at.digest, at.start, part)
        except WireError as error:
            # no penalty: an earlier part may be another peer's, or the model has moved on
            self.rpc.recorder.counters.count_peer_fault(sender, str(error))
            return False
        if is_taken:
            self._lacking_since[at.digest] = self.clock()
            self.announce()
        return True
