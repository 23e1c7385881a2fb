"""Which members can be connected to, which can only call, and which are known through others.

    outbound-only   it calls this node, which cannot connect to it: a NAT, a firewall, a proxy
    host            a member to which this node is outbound-only
    indirect        neither can connect to the other; a member vouches for it (`vouching.py`)

An exchange mixes both ways, so one direction is enough. The end that can connect starts all
exchanges, and its calls take the place of probes. A member becomes outbound-only when a connection
to it fails right after it has called (dial-back, as in libp2p's AutoNAT); `node/peers/one_way.py`
sends the requests. Where all members reach each other, nothing here adds a byte to any packet.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from p2pfl.core.events import MemberChanged
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership import vouching
from p2pfl.core.membership.members import ALIVE, DEAD, SUSPECT
from p2pfl.core.membership.membership import Membership
from p2pfl.core.membership.vouching import EXTENSION, MAX_HOPS, Claim, Reach, Vouch
from p2pfl.core.wire.messages import Packet

VIA = "via "
"""Begins the reason of a `MemberChanged` of an indirect member; the voucher's id follows."""
UNVOUCHED = "nobody vouches"

_FAILURES_IN_A_ROW = 2
"""A single failure, of a member that has replied before, is more likely a loss."""
_FIRST_PAUSE_S = 2.0
_LONGEST_PAUSE_S = 120.0


class Indirect(NamedTuple):
    """A member that is known through `via`."""

    via: str
    vouch: Vouch


@dataclass(slots=True)
class _DialBack:
    """The schedule of attempts to connect to a member that has called."""

    incarnation: int
    due: float = -math.inf
    pause_s: float = _FIRST_PAUSE_S
    is_wanted: bool = True


@dataclass(slots=True)
class _Partner:
    """What a member has told this node in the extension."""

    reach: Reach
    checksum: int = 0
    vouches: tuple[Vouch, ...] = ()


class Reachability:
    """One node's view of the directions in which its links work.

    Args:
        members: its membership.
        limit: maximum number of members in each table.
        claim_of: returns what a member has said of its data.
        is_banned: such members are not listed, whoever vouches for them.

    Attributes:
        outbound_only, hosts: see the module; in the order in which they became so.
        indirect: by id, as of the last `refresh`.
        vouched_names: by id, of the members that have been indirect at some time.
        vouched_at: for the same members, when a voucher was last heard.
        misses_members: set it to ask for vouches although no rumour has named anyone out of reach.
    """

    def __init__(
        self,
        members: Membership,
        *,
        limit: int,
        claim_of: Callable[[str], Claim],
        is_banned: Callable[[str], bool],
    ) -> None:
        self.outbound_only: dict[str, None] = {}
        self.hosts: dict[str, None] = {}
        self.indirect: dict[str, Indirect] = {}
        self.vouched_names: dict[str, str] = {}
        self.vouched_at: dict[str, float] = {}
        self.misses_members = False
        self._members = members
        self._limit = limit
        self._claim_of = claim_of
        self._is_banned = is_banned
        self._failures: dict[str, int] = {}
        self._dial_backs: dict[str, _DialBack] = {}
        self._partners: dict[str, _Partner] = {}
        self._lists: dict[str, bytes] = {}
        self._wants_vouches = False

    @property
    def is_idle(self) -> bool:
        """Whether all links work both ways, as far as this node knows."""
        return not (self._partners or self._dial_backs or self.indirect)

    # --- dialling back ---------------------------------------------------------------------------

    def on_failure(self, peer: str) -> None:
        """A request to a member got no reply."""
        put_bounded(self._failures, peer, self._failures.get(peer, 0) + 1, self._limit)

    def on_call(self, packet: Packet, *, has_replied: bool, is_eager: bool) -> None:
        """A member has sent a request; dial it back if it may be outbound-only.

        Args:
            has_replied: it has replied to this node at some time.
            is_eager: do not wait for a request to fail, because this node sends few.
        """
        peer = packet.sender
        known = self._dial_backs.get(peer)
        if known is not None and known.incarnation == packet.incarnation:
            known.is_wanted = True
            return
        needed = _FAILURES_IN_A_ROW if has_replied else 0 if is_eager else 1
        if known is not None or self._failures.get(peer, 0) >= needed:
            put_bounded(self._dial_backs, peer, _DialBack(packet.incarnation), self._limit)

    def dial_backs_due(self, now: float) -> list[str]:
        """The members to dial back; report each with `begin_dial_back` and `end_dial_back`."""
        return [peer for peer, one in self._dial_backs.items() if one.is_wanted and one.due <= now]

    def begin_dial_back(self, peer: str) -> None:
        """An attempt is in flight."""
        self._dial_backs[peer].due = math.inf

    def end_dial_back(self, peer: str, now: float, *, is_unreachable: bool) -> None:
        """An attempt has ended; `is_unreachable` if no address took a connection."""
        dial_back = self._dial_backs.get(peer)
        if dial_back is None:
            return  # it has replied
        dial_back.is_wanted = False
        dial_back.due = now + dial_back.pause_s
        dial_back.pause_s = min(2 * dial_back.pause_s, _LONGEST_PAUSE_S)
        if is_unreachable:
            put_bounded(self.outbound_only, peer, None, self._limit)

    def forget(self, peer: str) -> None:
        """Drop what is known of connecting to a member."""
        self._failures.pop(peer, None)
        self._dial_backs.pop(peer, None)
        self.outbound_only.pop(peer, None)

    def cannot_be_called(self) -> set[str]:
        """The members that are outbound-only, or are being checked for it."""
        return {*self.outbound_only, *filter(self.is_being_dialled, self._dial_backs)}

    def is_being_dialled(self, peer: str) -> bool:
        """Whether a dial-back is about to begin, or in flight."""
        return peer in self._dial_backs and math.isinf(self._dial_backs[peer].due)

    # --- the extension ---------------------------------------------------------------------------

    def extensions_for(self, peer: str) -> Mapping[str, bytes]:
        """The extension for a packet to a member, if there is anything to say."""
        partner = self._partners.get(peer)
        if partner is None and not (self.outbound_only or self.hosts or self.indirect):
            return {}
        vouches = None
        if partner is not None:
            listed = self._list_for(peer) if partner.reach.wants_vouches else b""
            vouches = None if zlib.crc32(listed) == partner.reach.checksum else listed
        if vouches:
            self._introduce_callable(peer)
        checksum = 0 if partner is None else partner.checksum
        wants_vouches = self._wants_vouches or self.misses_members
        reach = Reach(peer in self.outbound_only, wants_vouches, checksum, vouches)
        return {EXTENSION: vouching.pack_reach(reach)}

    def on_packet(self, packet: Packet) -> None:
        """Read a member's packet.

        Raises:
            WireError: its extension is malformed; nothing has changed.
        """
        peer = packet.sender
        if (data := packet.extensions.get(EXTENSION)) is not None:
            reach = vouching.unpack_reach(data)
            partner = self._partners.get(peer) or _Partner(reach)
            if reach.vouches is not None:
                partner.vouches = vouching.unpack_vouches(reach.vouches)
                partner.checksum = zlib.crc32(reach.vouches)
            partner.reach = replace(reach, vouches=None)
            put_bounded(self._partners, peer, partner, self._limit)
            if reach.cannot_call:
                self.hosts[peer] = None
            else:
                self.hosts.pop(peer, None)

    def relies_on_us(self, peer: str) -> bool:
        """Whether this node vouches to `peer` for members that it may not hear otherwise."""
        partner = self._partners.get(peer)
        return partner is not None and partner.reach.checksum != 0

    def is_vouched_for(self, node: str) -> bool:
        """Whether a live member says that it hears from `node`."""
        return any(vouch.node == node for _, vouch in self._vouches())

    def _list_for(self, peer: str) -> bytes:
        if peer not in self._lists:
            # Members with two-way links to this node most likely reach each other too. A dial-back
            # takes seconds to fail, in which two newcomers would miss the start of a run by epochs.
            one_way = self.cannot_be_called() | self.hosts.keys()
            direct = [n for n in self._direct() if n != peer and (n in one_way or peer in one_way)]
            forwarded = [
                replace(vouch, hops=vouch.hops + 1)
                for via, vouch in self.indirect.values()
                if peer not in (via, vouch.node) and vouch.hops < MAX_HOPS
            ]
            self._lists[peer] = vouching.pack_vouches([*map(self._vouch, direct), *forwarded])
        return self._lists[peer]

    def _introduce_callable(self, peer: str) -> None:
        """Have a list of vouches come with the addresses at which `peer` may reach those members.

        A vouch has no address, and a rumour reaches a given node only by chance. One that cannot be
        called would be cut off if its host died before that.
        """
        if peer in self.cannot_be_called():
            self._members.introduce(
                [n for n in self._direct() if n not in self.outbound_only], peer
            )

    def _direct(self) -> list[str]:
        """The other members that are alive and heard first-hand."""
        status_of = self._members.status_of
        return [node for node in self._members.verified() if status_of(node) is ALIVE]

    def _vouch(self, node: str) -> Vouch:
        member = self._members.member(node)
        assert member is not None
        has_data, samples, budget_left = self._claim_of(node)
        budget_left = vouching.rounded_budget(budget_left)
        return Vouch(node, member.name, member.incarnation, 1, has_data, samples, budget_left)

    def _vouches(self) -> Iterator[Indirect]:
        for via, partner in self._partners.items():
            if self._members.status_of(via) in (ALIVE, SUSPECT):
                yield from (Indirect(via, vouch) for vouch in partner.vouches)

    # --- periodically ----------------------------------------------------------------------------

    def refresh(self, now: float) -> list[MemberChanged]:
        """Forget dead members and update `indirect`; return who has joined or left it."""
        members = self._members
        for peer in [p for p in self._partners if members.status_of(p) in (None, DEAD)]:
            del self._partners[peer]
        self.hosts = {peer: None for peer in self.hosts if peer in self._partners}
        for peer in [p for p in self._dial_backs if members.status_of(p) is None]:
            self.forget(peer)
        before = self.indirect
        verified = set(members.verified())
        self.indirect = self._shortest_paths(verified)
        for node, (via, vouch) in self.indirect.items():
            put_bounded(self.vouched_names, node, vouch.name, self._limit)
            put_bounded(self.vouched_at, node, members.last_heard(via), self._limit)
        self._wants_vouches = bool(self.indirect) or self._has_unreached()
        self._lists.clear()
        joined = [
            MemberChanged(now, node, ALIVE.value, vouch.incarnation, f"{VIA}{via}")
            for node, (via, vouch) in self.indirect.items()
            if node not in before
        ]
        lost = [
            MemberChanged(now, node, DEAD.value, vouch.incarnation, self._why_lost(node))
            for node, (_, vouch) in before.items()
            if node not in self.indirect and node not in verified and not self._is_banned(node)
        ]
        return joined + lost

    def _has_unreached(self) -> bool:
        """Whether a member does not reply, although somebody may hear from it."""
        members = self._members
        failing = (peer for peer, count in self._failures.items() if count >= _FAILURES_IN_A_ROW)
        return members.has_unreached or any(members.status_of(peer) is ALIVE for peer in failing)

    def _shortest_paths(self, verified: Container[str]) -> dict[str, Indirect]:
        """The nearest voucher of each member that is not heard; the present one wins a tie."""

        def rank(found: Indirect) -> tuple[int, bool, str]:
            present = self.indirect.get(found.vouch.node)
            return found.vouch.hops, present is None or present.via != found.via, found.via

        paths: dict[str, Indirect] = {}
        for found in sorted(self._vouches(), key=rank):
            node = found.vouch.node
            if node not in verified and len(paths) < self._limit and not self._is_gone(found.vouch):
                paths.setdefault(node, found)
        return paths

    def _is_gone(self, vouch: Vouch) -> bool:
        """Whether this node knows better than the voucher."""
        member = self._members.member(vouch.node)
        has_left = member is not None and member.left and member.incarnation >= vouch.incarnation
        return has_left or self._is_banned(vouch.node)

    def _why_lost(self, node: str) -> str:
        member = self._members.member(node)
        return "left" if member is not None and member.left else UNVOUCHED
