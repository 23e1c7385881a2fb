"""The gossip of documents with members, and with peers of another layout.

Documents are how nodes agree on a layout, so they cross layouts, though never swarms or keys. Each
request both pushes and pulls: it is enough that one of two nodes can connect to the other.

A node syncs with each new peer, unless that one has begun a sync itself, with a few peers after
every change, and otherwise rarely. A member with a data plan is spared those last syncs.
A host cannot call its members, so its packets to them say when it has a change.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.replication.documents import Document, DocumentStore
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Holding, Packet, Reason, Sync, Synced
from p2pfl.errors import WireError
from p2pfl.gossip.rules.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.node.peers.incompatible import Incompatible
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.peers.trust import Trust
from p2pfl.ports import Clock, Executor
from p2pfl.runtime.work import Spawn

if TYPE_CHECKING:
    from p2pfl.node.peers.metered_syncs import MeteredSyncs

_TICK_S = 0.25
_FANOUT = 3
_IDLE_S = 10.0
_IDLE_WITHOUT_DOCUMENTS_S = 60.0
_TIMEOUTS_S = (2.0, 4.0, 10.0)
"""Of a request to a member, by its failures in a row; after the last it waits for its turn."""
_PAUSE_S = 0.05
"""Between two requests to one peer; keeps well below its rate limit."""
_REQUESTS_MAX = 200
_COMPRESSED_FROM = 128
"""Bytes of all documents. Fewer do not get smaller, so they stay readable in a packet capture."""
_PIECE_BYTES_MAX = 24_000
_SAVE_POLL_S = 1.0
_SAVE_PAUSE_MAX_S = 60.0
_SAVE_BYTES_PER_S = 20_000
_CHANGES = "changes"


@dataclass(kw_only=True)
class DocumentGossip:
    """Spreads the documents of all nodes.

    Attributes:
        store: this node's copy of them; read and publish there.
        is_active: whether the node starts syncs when it runs; it always answers them.
    """

    me: str
    incarnation: int
    config: NodeConfig
    members: Membership
    trust: Trust
    incompatible: Incompatible
    peers: PeerTable
    rpc: Rpc
    clock: Clock
    rng: np.random.Generator
    spawn: Spawn
    store: DocumentStore = field(init=False)
    is_active: bool = False
    hurried_s: float = math.inf
    _contacted: set[str] = field(default_factory=set)
    _syncing: set[str] = field(default_factory=set)
    _changes_of_hosts: dict[str, bytes] = field(default_factory=dict)
    _failures: dict[str, int] = field(default_factory=dict)
    _activated: asyncio.Event = field(default_factory=asyncio.Event)
    _equal_at: dict[str, int] = field(default_factory=dict)
    """Peer -> `store.changes` when it last held the same documents."""
    _plain: dict[str, None] = field(default_factory=dict)
    """The peers whose present sync goes on without compression."""
    _spread_changes: int = 0
    _told: set[str] = field(default_factory=set)
    """The addresses of those that have the latest change: the peer that brought it, and a few."""
    _idle_since: float = -math.inf
    _metered: MeteredSyncs | None = None

    def __post_init__(self) -> None:
        self.rng = self.rng.spawn(1)[0]  # so that syncs change no other draw of the node
        self.rpc.riders.append(self)
        self.store = DocumentStore(
            self.me,
            self.incarnation,
            first_number=self.incompatible.first_seq // SEQS_PER_INCARNATION % 2**31,
            now=self.clock(),
            heeds_retirements=self.config.fault_model != "byzantine",
            on_copy=self._on_copy,
            sign=self._sign,
            is_wanted=lambda author: not self.trust.is_banned(author),
            is_authentic=self._is_authentic,
        )
        if self.rpc.throttle.plan is not None:
            from p2pfl.node.peers.metered_syncs import MeteredSyncs  # most nodes have no plan

            self._metered = MeteredSyncs(
                me=self.me,
                store=self.store,
                throttle=self.rpc.throttle,
                clock=self.clock,
                limit=self.config.limits.max_peers,
            )
            self.rpc.invites_syncs = self._metered.invites

    def activate(self, saved: Iterable[Document] | None = None) -> None:
        """Have the node start syncs when it runs, with the documents of its last start."""
        if saved is not None:
            self.store.restore(saved)
        self.is_active = True
        self._activated.set()

    def hurry(self, every_s: float) -> None:
        """Sync at least this often, since news are awaited; infinity ends that."""
        self.hurried_s = every_s

    def expect_other_layouts(self, are_expected: bool = True) -> None:
        """Say whether peers with another model are no mistake, as only documents concern them."""
        self.incompatible.expects_other_layouts = are_expected

    async def run(self) -> None:
        """Start syncs until cancelled, from `activate` on."""
        if not self.is_active:
            await self._activated.wait()
        while True:
            await asyncio.sleep(_TICK_S)
            self.store.tick(self.clock())
            self._start_syncs(_PAUSE_S)

    def spread_now(self, *, to_all: bool = False) -> None:
        """Start the syncs that are due at once, since the members wait for each other's news.

        Args:
            to_all: this node waits for `is_spread`, so it asks every member that may lag.
        """
        if to_all:
            lagging = {self.peers.last_addresses.get(one, "") for one in self._lagging()}
            self._contacted -= lagging - self._failures.keys()
        # Among many members, syncs that run side by side would mostly fetch the same documents.
        is_one_at_a_time = len(self.members.verified()) > _FANOUT + 1 and not to_all
        self._start_syncs(0.0, at_once=1 if is_one_at_a_time else _FANOUT)

    @property
    def is_spread(self) -> bool:
        """Whether every member that this node has met was seen to hold what it holds."""
        return not self._lagging()

    @property
    def synced(self) -> set[str]:
        """The peers that were seen, at some time, to hold what this node held."""
        return set(self._equal_at)

    def _lagging(self) -> set[str]:
        return set(self.members.verified()) - self._equal() - {self.me}

    def _start_syncs(self, first_pause_s: float, at_once: int = _FANOUT) -> None:
        async def sync(address: str, member: str | None) -> None:
            await self._sync(address, member, first_pause_s)
            if not first_pause_s and address not in self._failures:
                self._start_syncs(0.0, at_once)

        if len(self._syncing) < at_once:
            for address, member in self._due_peers(at_once - len(self._syncing)):
                self._contacted.add(address)
                self._syncing.add(address)
                self.spawn(sync(address, member), name=f"documents {address}")

    def on_request(self, sender: str, request: Sync) -> Synced:
        """Take a request's pieces, and reply with what its sender lacks."""
        if self._metered and request.digest == self.store.digest():
            self._metered.on_needless_request(sender)
        theirs = self._receive(sender, request)
        digest = self.store.digest()
        if digest == request.digest:
            return Synced(digest)
        return self._message(Synced, theirs, sender)

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Tell a member that cannot be called how often the documents here have changed."""
        if peer not in self.peers.reachability.outbound_only or not self.store:
            return {}
        return {_CHANGES: (self.store.changes % 65_536).to_bytes(2)}

    def on_packet(self, packet: Packet) -> None:
        """Note from a member's packet whether this node still has to sync with it.

        A sync that the member has begun makes one from here unnecessary. A host cannot call, so it
        says when its documents have changed, and this node then syncs with it again.
        """
        if isinstance(packet.body, Sync):
            address = self.peers.last_addresses.get(packet.sender)
            if address is not None and packet.sender not in self.peers.reachability.hosts:
                self._contacted.add(address)
        host, changes = packet.sender, packet.extensions.get(_CHANGES, b"")[:2]
        if changes and changes != self._changes_of_hosts.get(host):
            put_bounded(self._changes_of_hosts, host, changes, self.config.limits.max_peers)
            self._contacted.discard(self.peers.last_addresses.get(host, ""))

    def _due_peers(self, most: int) -> list[tuple[str, str | None]]:
        """The peers to sync with now, as (address, id if it is a member)."""
        peers = self._peers()
        self._contacted.intersection_update(peers)
        self._failures = {at: count for at, count in self._failures.items() if at in peers}
        free = [address for address in peers if address not in self._syncing]
        if not free:
            return []
        now, has_any = self.clock(), bool(self.store)
        new = [at for at in free if at not in self._contacted and (has_any or not peers[at])]
        idle_s = _IDLE_S if has_any else _IDLE_WITHOUT_DOCUMENTS_S
        if self.store.changes != self._spread_changes:
            self._spread_changes, self._told = self.store.changes, set()
        # A peer that is known to hold the same has been told, by whichever side.
        equal = self._equal()
        self._told |= {at for at, who in peers.items() if who in equal}
        untold = [at for at in free if at not in self._told] if self._spread_changes else []
        if new:
            candidates, count = new, most
        elif untold and len(self._told) <= _FANOUT:
            candidates, count = untold, min(most, _FANOUT + 1 - len(self._told))
        elif now - self._idle_since >= min(idle_s, self.hurried_s):
            spared = self.peers.metered if self.hurried_s == math.inf else {}
            # a member with a data plan gets a change that may have passed it by, but is not polled
            candidates = [at for at in free if peers[at] not in spared or peers[at] not in equal]
            count = 1
        else:
            return []
        if self._metered and equal:
            self._metered.on_equal()
        if self._metered and self._metered.must_push():
            count = 1
        elif not self.rpc.throttle.may_contact("documents"):
            return []
        self._idle_since = now
        drawn = self.rng.permutation(len(candidates))[:count]
        due = [(candidates[at], peers[candidates[at]]) for at in drawn]
        # New members spread a change as well as others do. A new peer of another layout may be
        # unable to sync, and one that has failed may be gone.
        self._told |= {at for at, who in due if not new or (who and at not in self._failures)}
        return due

    def _equal(self) -> set[str]:
        return {peer for peer, changes in self._equal_at.items() if changes == self.store.changes}

    def _peers(self) -> dict[str, str | None]:
        """Peers of another layout, and live members that this node has reached before."""
        others = self.incompatible.others
        peers: dict[str, str | None] = {
            address: None for address, other in others.items() if other.reason is Reason.LAYOUT
        }
        for member in self.members.alive():
            address = self.peers.last_addresses.get(member)
            if address is not None and self.peers.supports(member, Capability.DOCUMENTS):
                peers[address] = member
        return peers

    async def _sync(self, address: str, member: str | None, pause_s: float = _PAUSE_S) -> None:
        """Exchange pieces with one peer until neither has any for the other."""
        try:
            request = Sync(self.store.digest())
            before = None
            for _ in range(_REQUESTS_MAX):
                packet = await self._request(address, request, member)
                if packet is None or not isinstance(reply := packet.body, Synced):
                    return
                theirs = self._receive(packet.sender, reply)
                if reply.digest == self.store.digest():
                    return
                if before == (before := (self.store.inventory(), theirs, not reply.compressed)):
                    return
                request = self._message(Sync, theirs, packet.sender)
                await asyncio.sleep(pause_s)
                pause_s = _PAUSE_S
        finally:
            self._syncing.discard(address)

    async def _request(self, address: str, body: Sync, member: str | None) -> Packet | None:
        packet = self.rpc.packet(body, to=member)
        failures = self._failures.get(address, 0) if member else len(_TIMEOUTS_S)
        timeout_s = _TIMEOUTS_S[min(failures, len(_TIMEOUTS_S) - 1)]
        result = await self.rpc.send(address, packet, timeout_s, expected=member)
        if result.packet is None:
            self._failures[address] = failures + 1
            if failures + 1 < len(_TIMEOUTS_S):
                self._contacted.discard(address)
        elif result.seconds < _TIMEOUTS_S[0] / 2:  # a slow link keeps its longer timeout
            self._failures.pop(address, None)
        reply = result.packet
        if reply is None or reply.swarm != self.config.swarm:
            return None
        return reply

    def _message[M: (Sync, Synced)](
        self, kind: type[M], theirs: tuple[Holding, ...] | None, peer: str
    ) -> M:
        store, now = self.store, self.clock()
        room = min(_PIECE_BYTES_MAX, self.config.limits.header_bytes * 3 // 8)
        is_plain = peer in self._plain or sum(one.size for one in store) < _COMPRESSED_FROM
        if self.peers.was_heard(peer) and not is_plain:
            from p2pfl.core.replication.compression import compress  # a lone node never needs it

            return kind(store.digest(), compressed=compress(store, theirs, room, now))
        pieces = () if theirs is None else store.pieces_for(theirs, room, now)
        return kind(store.digest(), store.inventory(), pieces)

    def _receive(self, sender: str, message: Sync | Synced) -> tuple[Holding, ...] | None:
        """Take a message's pieces, and return its sender's inventory."""
        inventory, pieces = message.inventory, message.pieces
        self._plain.pop(sender, None)
        is_plain = inventory is not None
        try:
            if message.compressed:
                from p2pfl.core.replication.compression import decompress

                inventory, pieces = decompress(self.store, message.compressed)
        except WireError:  # an author may have given the two different bytes as one version
            is_plain = True
        if is_plain:
            put_bounded(self._plain, sender, None, self.config.limits.max_peers)
        for piece in pieces:
            if not self.store.receive(piece, self.clock()):
                # no penalty: an earlier piece may have come from another peer
                self.rpc.recorder.counters.count_peer_fault(sender, "forged document")
                return inventory
        if message.digest == self.store.digest():
            put_bounded(self._equal_at, sender, self.store.changes, self.config.limits.max_peers)
        return inventory

    def _on_copy(self, document: Document) -> None:
        how = f"the swarm holds a '{document.name}' under this node's id that it has not published"
        self.incompatible.report_copy(
            f"{how}: its state was copied, or is from a backup",
            "stop this node",
        )

    def _sign(self, document: Document) -> bytes:
        signer = self.trust.signer
        return signer.sign(document.signed_bytes(self.config.swarm)) if signer else b""

    def _is_authentic(self, document: Document) -> bool:
        signer = self.trust.signer
        if signer is None:
            return True
        message = document.signed_bytes(self.config.swarm)
        return bool(document.proof) and signer.is_signed(document.author, message, document.proof)


async def keep_documents(
    store: DocumentStore, save: Callable[[Sequence[Document]], None], executor: Executor
) -> None:
    """Save the documents after they have changed, large ones less often, and when cancelled."""
    # documents may have been published before this task first runs
    saved = None if list(store) else store.changes
    try:
        while True:
            await asyncio.sleep(_SAVE_POLL_S)
            if store.changes != saved:
                changes = store.changes
                await executor(save, list(store))
                saved = changes  # only now: a cancelled write may never have begun
                size = sum(one.size for one in store)
                await asyncio.sleep(min(size / _SAVE_BYTES_PER_S, _SAVE_PAUSE_MAX_S))
    finally:
        if store.changes != saved:
            save(list(store))
