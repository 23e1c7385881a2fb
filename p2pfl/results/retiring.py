"""Retires a member that has gone for good, and spreads that to all others.

The record (`rules/members.py`) holds a `Retirement` for each member that was ever retired. Of two
for one member, the higher version wins. Whoever hears from a retired member marks that version as
returned, which wins over it. So a node that slept through the return cannot retire it again.
A return that no such node has heard does not count.

The extension `retired` has a digest of the sender's retirements. Until the recipient has stated the
same digest, it also has some of them, in turn. A swarm without retirements sends nothing.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Annotated, Any

from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.naming import find_member
from p2pfl.core.results.node_state import Retirement
from p2pfl.core.results.seal import pack, unpacker
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.fields import many, parsed, raw
from p2pfl.core.wire.messages import AGE_MAX, Packet
from p2pfl.errors import ConfigError, WireError
from p2pfl.results.rules.members import RETIRED_EXTENSION
from p2pfl.support.frozen import frozen
from p2pfl.support.text import one_line, printable

if TYPE_CHECKING:
    from p2pfl.node.components import Components
    from p2pfl.results.shared_model import SharedModel

log = logging.getLogger(__name__)

_KEPT_MAX = 256
_TOLD_MAX = 8
"""So many fit into any header."""
_DIGEST_BYTES = 8
_SPREAD_S, _POLL_S = 10.0, 0.1
_OF_OTHER_MODES = Capability.UPDATES | Capability.LOCKSTEP | Capability.ROBUST


@frozen
class _Told:
    digest: Annotated[bytes, raw(_DIGEST_BYTES)]
    retirements: Annotated[tuple[Retirement, ...], many(parsed(Retirement), _TOLD_MAX)]


_unpack = unpacker(_Told)


class Retiring:
    """Keeps the retirements in a node's record equal to those of its peers; it is a `Rider`."""

    def __init__(self, node: Components, shared: SharedModel) -> None:
        self._node, self._shared, self._record = node, shared, shared.record
        self._digest = self._new_digest()
        self._of_peer: dict[str, bytes] = {}
        self._turn_of_peer: dict[str, int] = {}

    def extensions_for(self, peer: str) -> dict[str, bytes]:
        """Tell the digest, and the next retirements to a peer that has stated another."""
        known, told = list(self._record.retirements.values()), []
        if not (known and self._node.peers.supports(peer, Capability.RETIREMENTS)):
            return {}
        if self._of_peer.get(peer) != self._digest:
            turn = self._turn_of_peer.get(peer, 0) % len(known)
            told = (known[turn:] + known[:turn])[:_TOLD_MAX]
            put_bounded(self._turn_of_peer, peer, turn + len(told), self._peers_max)
        return {RETIRED_EXTENSION: pack(_Told(self._digest, tuple(told)))}

    def on_packet(self, packet: Packet) -> None:
        """Enter a member's retirements, and end its own."""
        digest = b""  # as from a node that has crashed before it saved any
        if RETIRED_EXTENSION in packet.extensions:
            with suppress(WireError):
                told = _unpack(packet.extensions[RETIRED_EXTENSION])
                digest = told.digest
                for one in told.retirements:
                    self._enter(one)
        put_bounded(self._of_peer, packet.sender, digest, self._peers_max)
        for node in (packet.sender, self._node.id):
            if (known := self._record.retirements.get(node)) and not known.has_returned:
                self._enter(replace(known, has_returned=True))

    @property
    def _peers_max(self) -> int:
        return self._node.config.limits.max_peers

    def _enter(self, new: Retirement) -> None:
        known = self._record.retirements
        old = known.get(new.node)
        if old is not None and _rank(old) >= _rank(new):
            return
        known[new.node] = new
        if len(known) > _KEPT_MAX:
            del known[min(known.values(), key=_rank).node]
        self._digest = self._new_digest()
        was_retired = old is not None and not old.has_returned
        if was_retired == new.has_returned and new.node in known.keys() - {self._node.id}:
            news = "is a member again" if was_retired else "is retired, and nobody waits for it"
            log.warning("%s %s", one_line(new.name), news)
            self._node.recorder.notice("returned" if was_retired else "retired", news, new.node)

    def _new_digest(self) -> bytes:
        packed = (pack(one) for _, one in sorted(self._record.retirements.items()))
        return blake2b(b"".join(packed), digest_size=_DIGEST_BYTES).digest()

    # --- the operator's request -------------------------------------------------------------------

    async def retire(self, word: str) -> Retirement:
        """Retire the member with this name or id, and wait for a while until its peers know.

        Raises:
            ConfigError: there is no such member, or it may not be retired.
        """
        record, peers = self._record, self._node.peers
        if any(peers.supports(one, _OF_OTHER_MODES) for one in peers.trainers()):
            raise ConfigError(
                "members of this swarm run by epochs, in lockstep or in robust mode, where none "
                "can be retired; see their status"
            )
        names = self._names()
        member = find_member(word, names)
        is_live = member in peers.unsuspected()
        old = record.retirements.get(member)
        if not is_live and (old is None or old.has_returned):
            # by the clock, since this node may have missed earlier versions
            version = max(int(self._shared.today()), old.version + 1 if old else 0)
            self._enter(Retirement(member, printable(names[member])[:64], min(version, AGE_MAX)))
            self._shared.observe()
        for _ in range(round(_SPREAD_S / _POLL_S)):
            if is_live or not self.reach()["pending"]:
                break
            await asyncio.sleep(_POLL_S)
        if is_live or record.retirements[member].has_returned:
            raise ConfigError(
                f"{one_line(names[member])} is a live member; stop it and wait until the status "
                f"shows it as gone, or keep it out with --deny {member[:8]} on the other nodes"
            )
        return record.retirements[member]

    def _names(self) -> dict[str, str]:
        """Return the names by id of all that this node may be waiting for, and of the others."""
        node, record = self._node, self._record
        names = {one.node: one.name for one in record.retirements.values()}
        names |= node.current_run.trained_by() if node.current_run else {}
        names |= self._shared.contributors.last
        for member, one in record.known.items():
            if one.name not in ("", member[:8]) or member not in names:
                names[member] = one.name or member[:8]
        return names

    def reach(self) -> dict[str, Any]:
        """Sort the names of the present members by what is known here of their retirements.

        Returns:
            "told" have the same, and "pending" not yet. The "unable" run an earlier release, or are
            reached only through a node that does. "indirect" ones cannot be asked from here.
        """
        peers = self._node.peers
        found: dict[str, Any] = {"told": [], "pending": [], "unable": [], "indirect": []}
        for member in sorted(set(peers.present()) - {self._node.id}):
            indirect = peers.reachability.indirect.get(member)
            link = indirect.via if indirect else member
            if peers.was_heard(link) and not peers.supports(link, Capability.RETIREMENTS):
                kind = "unable"
            elif indirect:
                kind = "indirect"
            else:
                kind = "told" if self._of_peer.get(member) == self._digest else "pending"
            found[kind].append(peers.peer(member).name)
        return found


def _rank(one: Retirement) -> tuple[int, bool, str, str]:
    return one.version, one.has_returned, one.node, one.name
