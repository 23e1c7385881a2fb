"""Keeps a table of operators' decisions (`decision_table.py`) equal to those of a node's peers.

The table's extension has a digest of it. Until the recipient has stated the same digest, it also
has some entries, in turn. A swarm whose table is empty sends nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import astuple
from hashlib import blake2b

import msgpack

from p2pfl.core.limits import put_bounded
from p2pfl.core.results.node_state import Denial, Retirement
from p2pfl.core.results.seal import pack
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.fields import many, parsed, unpacked
from p2pfl.core.wire.messages import Packet
from p2pfl.errors import WireError
from p2pfl.node.members.decision_table import is_in_force, merge
from p2pfl.node.members.owner import Owner
from p2pfl.node.members.reach import Reach, reach

TOLD_MAX = 8
"""So many entries fit into any header."""
DIGEST_BYTES = 8


class Spreading[Decision: (Retirement, Denial)]:
    """The gossip of one table. Only `enter` may change the table.

    Args:
        capability: is announced by the peers that read `extension`.
        extension: holds the digest of the sender's table, and some of its entries.
        kind: the class of the entries.
        on_change: is called with a member's entry, and whether it is in force, when that changes.
    """

    def __init__(
        self,
        node: Owner,
        table: dict[str, Decision],
        *,
        extension: str,
        capability: Capability,
        kind: type[Decision],
        on_change: Callable[[Decision, bool], None],
    ) -> None:
        self._node = node
        self._table: dict[str, Decision] = table
        self._extension = extension
        self._capability = capability
        self._entries = many(parsed(kind), TOLD_MAX)
        self._on_change: Callable[[Decision, bool], None] = on_change
        self._peers_max = node.config.limits.max_peers
        self._known_digest: bytes | None = None
        self._digest_of_peer: dict[str, bytes] = {}
        self._turn_of_peer: dict[str, int] = {}

    def extensions_for(self, peer: str) -> dict[str, bytes]:
        """Tell the digest, and the next entries to a peer that has stated another."""
        if not (self._table and self._node.peers.supports(peer, self._capability)):
            return {}
        told: list[Decision] = []
        if self._digest_of_peer.get(peer) != self._digest:
            entries = list(reversed(self._table.values()))
            turn = self._turn_of_peer.get(peer, 0) % len(entries)
            told = (entries[turn:] + entries[:turn])[:TOLD_MAX]
            put_bounded(self._turn_of_peer, peer, turn + len(told), self._peers_max)
        return {self._extension: msgpack.packb([self._digest, [*map(astuple, told)]])}

    def on_packet(self, packet: Packet) -> None:
        """Enter what a member tells."""
        digest = b""  # as from a node that has crashed before it saved any entry
        if (data := packet.extensions.get(self._extension)) is not None:
            with suppress(WireError):
                digest, told = self._decode(data)
                for one in told:
                    self.enter(one)
        put_bounded(self._digest_of_peer, packet.sender, digest, self._peers_max)

    def _decode(self, data: bytes) -> tuple[bytes, tuple[Decision, ...]]:
        match unpacked(self._extension, data, max_map_len=0):
            case [bytes(digest), entries, *_] if len(digest) == DIGEST_BYTES:
                return digest, self._entries(self._extension, entries)
        raise WireError(f"{self._extension} is malformed, expected a digest and entries")

    def enter(self, new: Decision) -> None:
        """Take a decision, unless a later one is known."""
        old = self._table.get(new.node)
        displaced = merge(self._table, new)
        if old is self._table.get(new.node):  # it is outdated, or the table has no room for it
            return
        self._table[new.node] = self._table.pop(new.node)  # the newest is told first
        self._turn_of_peer.clear()
        self._known_digest = None
        if is_in_force(new) != is_in_force(old):
            self._on_change(new, is_in_force(new))
        for one in displaced:
            if one is not old and is_in_force(one):
                self._on_change(one, False)

    @property
    def _digest(self) -> bytes:
        if self._known_digest is None:
            packed = (pack(one) for _, one in sorted(self._table.items()))
            self._known_digest = blake2b(b"".join(packed), digest_size=DIGEST_BYTES).digest()
        return self._known_digest

    def reach(self) -> Reach:
        """Sort the present members by whether they are known to have the same table."""
        digests = self._digest_of_peer
        return reach(self._node, lambda one: digests.get(one) == self._digest, self._capability)
