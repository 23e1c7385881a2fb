"""Finds and keeps a node's neighbours when it cannot meet every member.

Usually a node meets all members and applies the topology to them, and nothing here sends a byte.
If its member table overflows, or discovery shows it too few, it begins to share a directory
(`core/membership/directory.py`), and so does every node that it asks. It then applies the topology
to the directory, and has the membership keep and probe the resulting neighbours. It reports the
deaths of these, so every member is watched by its neighbours.

A node with room for all members never waits for the directory, and drops it once it has met them.

An entry is hearsay: a member gets models only once it has spoken to this node.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

import numpy as np

from p2pfl.core.membership.directory import EXTENSION, MAX_ENTRIES, Directory, DirectoryEntry
from p2pfl.core.membership.failure_detector import URGENT_PROBES
from p2pfl.core.membership.members import ALIVE, DEAD
from p2pfl.core.wire.messages import Body, Packet, Probe, Reason, Rumour
from p2pfl.errors import WireError
from p2pfl.node.exchange.partners import Partners
from p2pfl.node.peers.rpc import Rpc
from p2pfl.runtime.work import Spawn

_FILLING_S = 30.0
"""The time that a new directory is given to fill; members may join all the time."""
_SYNCS_MAX = 4
"""Comparisons in flight; more than one, so that a silent peer does not hold the directory up."""


@dataclass(kw_only=True)
class Overlay:
    """A `Rider` that keeps the directory; `spawn` starts tasks in the node's task group.

    Attributes:
        is_discovered: whether discovery announces a member, which is then met without help.
    """

    partners: Partners
    rpc: Rpc
    rng: np.random.Generator
    spawn: Spawn
    is_discovered: Callable[[str], bool]
    _directory: Directory | None = None
    _replies: dict[str, bytes] = field(default_factory=dict)
    _syncing: set[str] = field(default_factory=set)
    _sync_due: float = -math.inf
    _synced_changes: int = 0
    _plan_due: float = -math.inf
    _planned_for: object = None
    _size: int = 0

    def __post_init__(self) -> None:
        self._filling_until = self.rpc.clock() + _FILLING_S

    def tick(self) -> None:
        """Compare directories and choose the neighbours, when due. Call this periodically."""
        rpc, now = self.rpc, self.rpc.clock()
        if not self._is_of_use():
            self._close(now)
            return
        if self._directory is None and not (self._lacks_room() or self._misses_members()):
            return
        directory = self._opened()
        interval_s = rpc.config.membership.probe_interval_s
        if now >= self._plan_due:
            self._plan_due = now + interval_s
            self._add_own_knowledge(directory)
            directory.prune(now, rpc.config.membership.forget_dead_after_s)
            self._plan_if_changed(directory, now)
            if not self._lacks_room() and rpc.members.live() == rpc.members.verified():
                self._close(now)
                return
        has_news = directory.changes != self._synced_changes
        if (has_news or now >= self._sync_due) and len(self._syncing) < _SYNCS_MAX:
            self._synced_changes = directory.changes
            self._sync_due = now + max(interval_s, rpc.rest.pause_s(now))
            self._begin_sync(directory)

    def _is_of_use(self) -> bool:
        """Behind NATs, a rule does better over the members in reach, if there is room for them."""
        if self.partners.rule.links_all:
            return False
        reach = self.rpc.peers.reachability
        return not (reach.indirect or reach.hosts or reach.outbound_only) or self._lacks_room()

    def _lacks_room(self) -> bool:
        """Whether more members are listed than the table holds, or it has just overflowed."""
        rpc = self.rpc
        has_overflowed = rpc.clock() < rpc.members.overflowed_at + _FILLING_S
        return has_overflowed or self._size > rpc.config.limits.max_peers + 1

    def _misses_members(self) -> bool:
        """Whether rumours alone name more members than can be probed at once."""
        live, verified = self.rpc.members.live(), self.rpc.members.verified()
        unmet = set(live).difference(verified) if len(live) > len(verified) else ()
        return sum(not self.is_discovered(node) for node in unmet) > URGENT_PROBES

    def _opened(self) -> Directory:
        if self._directory is None:
            self._directory = Directory(self.rpc.me, self.rpc.members.banned)
            self._add_own_knowledge(self._directory)
        if self._waits():
            self._planned_for = None
            self.partners.plan(())
        return self._directory

    def _waits(self) -> bool:
        """A starting node without room waits, since a rule over some members gives other links."""
        is_starting = self.rpc.clock() < self._filling_until
        return is_starting and not self.partners.is_exact and self._lacks_room()

    def _close(self, now: float) -> None:
        if self._directory is not None:
            self._directory, self._planned_for, self._size = None, None, 0
            self._keep([], now)
            self.partners.plan(None)

    # --- choosing neighbours ---------------------------------------------------------------------

    def _plan_if_changed(self, directory: Directory, now: float) -> None:
        size_before, self._size = self._size, directory.live_count
        if self._waits():
            if self._size > size_before:
                return
            self._filling_until = -math.inf
        state = directory.changes, self.rpc.members.table.version, self.partners.rewirings
        if state != self._planned_for:
            self._planned_for = state
            self._plan(directory, now)
            self._warn(directory)

    def _add_own_knowledge(self, directory: Directory) -> None:
        """List the members that were met and the neighbours that died; refute our own death."""
        rpc, members = self.rpc, self.rpc.members
        for one in members.entries():
            entry = directory.find(one.node)
            if one.status is DEAD:
                if entry and one.node in members.kept and not members.is_vouched_for(one.node):
                    directory.add(
                        DirectoryEntry(one.node, *one.version, True, entry.name, entry.address)
                    )
            elif one.name and (not entry or (entry.incarnation, entry.refutation) < one.version):
                with suppress(WireError):
                    directory.add(
                        DirectoryEntry(one.node, *one.version, False, one.name, one.addresses[0])
                    )
        if (own := directory.find(rpc.me)) is not None and own.is_dead:
            rpc.recorder.members(members.on_rumours([_rumour(own)], "", rpc.clock()))

    def _plan(self, directory: Directory, now: float) -> None:
        """Apply the topology to the listed members; what this node has seen itself comes first."""
        rpc, members = self.rpc, self.rpc.members
        entries = {entry.node: entry for entry in directory.entries()}
        met = members.names() | {rpc.me: rpc.config.name}
        names = {node: entry.name for node, entry in entries.items()} | met
        dead = {node for node, entry in entries.items() if entry.is_dead}
        for node in sorted(dead & met.keys()):
            rpc.recorder.members(members.on_failure(node, now))
        has_room = not self._lacks_room()
        watched = entries.keys() if has_room else members.kept
        unreached = {node for node in watched if members.status_of(node) is DEAD} - dead
        absent = (dead - met.keys()) | unreached
        neighbours = self.partners.among(sorted(names.keys() - absent | {rpc.me}), names)
        kept = {*neighbours, *unreached}
        if dead:  # dead neighbours are retried too, which ends a partition
            kept |= dead.intersection(self.partners.among(sorted(names), names))
        self._keep([_rumour(entries[node]) for node in sorted(kept & entries.keys())], now)
        if has_room:
            unknown = sorted(entries.keys() - dead - members.table.known.keys())
            rumours = [_rumour(entries[node]) for node in unknown]
            rpc.recorder.members(members.on_rumours(rumours, "", now))
        # an unmet neighbour may be out of reach, so the members that were met serve meanwhile
        self.partners.plan(None if has_room and set(neighbours) - met.keys() else neighbours)

    def _keep(self, rumours: list[Rumour], now: float) -> None:
        rpc = self.rpc
        rpc.recorder.members(rpc.members.keep(rumours, now))
        rpc.state.times.kept = rpc.members.kept
        rpc.state.reply_cache.limit_peers = rpc.config.limits.max_peers + len(rumours)

    def _warn(self, directory: Directory) -> None:
        rpc, limit = self.rpc, self.rpc.config.limits.max_peers
        if directory.has_overflowed:
            text = f"the topology is not kept among over {MAX_ENTRIES:,} members; use random-2"
        elif rpc.state.robust is not None and not self.partners.is_exact and self._size > limit + 1:
            text = (
                "robust mode applies the topology only to the members that a node has met, which "
                f"may give other links; raise limits.max_peers from {limit} to the swarm's size"
            )
        else:
            return
        rpc.recorder.warn("topology", text)

    # --- comparing directories -------------------------------------------------------------------

    def _begin_sync(self, directory: Directory) -> None:
        """Also ask peers for which the table had no room, or full tables could form islands."""
        rpc, peers = self.rpc, self.rpc.peers
        met = {node: rpc.members.addresses(node)[0] for node in peers.alive_first_hand()}
        avoided = self._syncing | peers.reachability.cannot_be_called() | peers.metered.keys()
        avoided |= rpc.members.banned
        able = [
            (node, address)
            for node, address in (peers.last_addresses | met).items()
            if node not in avoided and peers.was_heard(node)
        ]
        if able and rpc.throttle.may_contact("directory"):
            peer, address = able[self.rng.integers(len(able))]
            self._syncing.add(peer)
            self.spawn(self._sync(directory, peer, address), name=f"directory {peer[:8]}")

    async def _sync(self, directory: Directory, peer: str, address: str) -> None:
        """Ask a peer for what this node lacks, and then send what the peer lacks."""
        try:
            reply = await self._send(peer, address, directory.checksums())
            if rest := self._merge(peer, reply):
                self._merge(peer, await self._send(peer, address, rest), replies=False)
        finally:
            self._syncing.discard(peer)

    async def _send(self, peer: str, address: str, message: bytes) -> bytes:
        packet = self.rpc.packet(Probe(), peer, {EXTENSION: message})
        timeout_s = self.rpc.timeout_s(peer, packet.body, self._room_bytes)
        reply = (await self.rpc.send(address, packet, timeout_s, expected=peer)).packet
        return b"" if reply is None else reply.extensions.get(EXTENSION, b"")

    @property
    def _room_bytes(self) -> int:
        return self.rpc.config.limits.header_bytes // 2

    def _merge(self, peer: str, message: bytes, *, replies: bool = True) -> bytes:
        """Merge a peer's message, and return the reply; empty if there is nothing to say."""
        if not message or self._directory is None:
            return b""
        try:
            self._directory.merge(message)
        except WireError:
            self.rpc.trust.record_fault(peer, Reason.MALFORMED)
            return b""
        if not replies or self._directory.has_overflowed:  # full ones would never agree
            return b""
        return self._directory.reply_to(message, self._room_bytes, self.rng)

    def on_packet(self, packet: Packet) -> None:
        """List the sender of a probe, and prepare the reply if it compares directories."""
        if not self._is_of_use():
            return
        message = packet.extensions.get(EXTENSION, b"")
        if self._directory is None and not (message or self._lacks_room()):
            return
        directory, peer = self._opened(), packet.sender
        if isinstance(packet.body, Probe):
            is_leaving = any(one.node == peer and one.status is DEAD for one in packet.rumours)
            version = packet.incarnation, packet.refutation
            with suppress(WireError):
                directory.add(
                    DirectoryEntry(peer, *version, is_leaving, packet.name, packet.address)
                )
            self._replies = {peer: self._merge(peer, message)}

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> Mapping[str, bytes]:
        """Return the reply to the probe that was just read."""
        reply = self._replies.pop(peer, None)
        return {EXTENSION: reply} if reply else {}


def _rumour(entry: DirectoryEntry) -> Rumour:
    status = DEAD if entry.is_dead else ALIVE
    return Rumour(entry.node, (entry.address,), status, entry.incarnation, entry.refutation)
