"""The one answer to who is in the swarm, and who of them trains.

    peer      any node that has been heard, or heard of
    member    a peer that the failure detector takes for alive or suspect (`membership.py`), or
              for which such a member vouches because this node cannot reach it (`vouching.py`)
    trainer   a member with data that is alive and known first-hand, or is vouched for; a rumour is
              not enough, since anybody can start one

A banned peer is no member, since `Trust` has it declared dead. A suspended one still counts.

So a swarm has the same trainers on a LAN and behind NATs. Momentum, weighting by data and
`privacy.members` count trainers. The status gossip is for display, and nothing here reads it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.members import ALIVE, DEAD, SUSPECT
from p2pfl.core.membership.membership import Membership
from p2pfl.core.membership.reachability import Reachability
from p2pfl.core.membership.vouching import Claim
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet

_UNHEARD = Claim(has_data=True, samples=0, budget_left=None)
_NO_DATA = Capability.NO_DATA.value


class Peer(NamedTuple):
    """What is known of a peer, by any route.

    Attributes:
        name: as it calls itself; the beginning of its id until that is known.
        steps: the local steps that it has taken.
    """

    node: str
    name: str
    steps: int
    is_member: bool


@dataclass(slots=True)
class _Heard:
    """What a peer said in its latest packet."""

    capabilities: int
    claim: Claim
    has_addressed: bool = False


class PeerTable:
    """One node's knowledge of its peers.

    Args:
        me: this node's id.
        members: its membership.
        limit: how many peers are remembered.
        is_banned: such a peer is no member, whoever vouches for it.
        last_addresses: from a checkpoint.

    Attributes:
        reachability: the directions in which links work, and who vouches for whom.
        last_addresses: where each member last replied from, most recent last.
        metered: when each peer that has a data plan was last heard.
    """

    def __init__(
        self,
        me: str,
        members: Membership,
        *,
        limit: int,
        is_banned: Callable[[str], bool],
        last_addresses: Mapping[str, str],
    ) -> None:
        self.reachability = Reachability(
            members, limit=limit, claim_of=self.claim_of, is_banned=is_banned
        )
        self.last_addresses = dict(last_addresses)
        self.metered: dict[str, float] = {}
        self._me = me
        self._members = members
        self._limit = limit
        self._heard: dict[str, _Heard] = {}
        self._refusing: set[str] = set()
        self._first_hand: list[str] = []
        self._first_hand_version = -1
        self._trainers: Mapping[str, Claim] | None = None
        members.is_vouched_for = self.reachability.is_vouched_for

    # --- who is who ------------------------------------------------------------------------------

    @property
    def kept(self) -> frozenset[str]:
        """The neighbours that are remembered beyond the limit."""
        return self._members.kept

    def is_member(self, peer: str) -> bool:
        """Whether a peer is in the swarm now."""
        is_heard = self._members.status_of(peer) in (ALIVE, SUSPECT)
        return is_heard or peer in self.reachability.indirect

    def present(self) -> list[str]:
        """The sorted ids of all members, with this node and those that are vouched for."""
        return sorted({*self._members.live(), *self.reachability.indirect})

    def trainers(self) -> Mapping[str, Claim]:
        """The other members that train, with what they say of their data."""
        if indirect := self.reachability.indirect:
            return self._with_data([*self.alive_first_hand(), *indirect])
        # every update and exchange asks, and the answer rarely changes
        if self._trainers is None or self._first_hand_version != self._members.table.version:
            self._trainers = self._with_data(self.alive_first_hand())
        return self._trainers

    def _with_data(self, peers: list[str]) -> dict[str, Claim]:
        return {peer: claim for peer in peers if (claim := self.claim_of(peer)).has_data}

    def is_alive(self, peer: str) -> bool:
        """Whether the failure detector takes a peer for alive, and does not even suspect it."""
        return self._members.status_of(peer) is ALIVE

    def unsuspected(self) -> set[str]:
        """The ids of this node, of the members that are alive, and of those vouched for."""
        return {*self._members.alive(), *self.reachability.indirect}

    def has_met(self, peer: str) -> bool:
        """Whether a peer is a member that has itself spoken to this node."""
        return peer in self._members.verified()

    def has_partner(self) -> bool:
        """Whether there is a member to exchange with; one without data, or a suspect, counts."""
        return len(self._members.verified()) > 1

    def is_alone(self) -> bool:
        """Whether every member that has spoken to this node is now suspected or gone."""
        return not self.alive_first_hand()

    def acquaintances(self) -> set[str]:
        """The ids that the failure detector remembers, also of those gone or only heard of."""
        return {member.node for member in self._members.entries()}

    def peers(self) -> list[Peer]:
        """All that are remembered, members or not."""
        indirect = self.reachability.indirect
        known = {
            one.node: Peer(one.node, one.name, one.own_steps, one.status is not DEAD)
            if one.name and one.node not in indirect
            else self.peer(one.node)
            for one in self._members.entries()
        }
        known |= {node: self.peer(node) for node in indirect if node not in known}
        known.pop(self._me, None)
        return list(known.values())

    def peer(self, node: str) -> Peer:
        """The record of any id."""
        member = self._members.member(node)
        name = (member and member.name) or self.reachability.vouched_names.get(node)
        steps = member.own_steps if member else 0
        return Peer(node, name or node[:8], steps, self.is_member(node))

    def step_counts(self, peers: Iterable[str]) -> tuple[dict[str, int], dict[str, int]]:
        """Return these peers' newest counts of steps, and the same without mere rumours.

        For a peer that cannot be heard, its voucher's word is all there is.
        """
        known, indirect = self._members.table.known, self.reachability.indirect
        members = [known[peer] for peer in peers if peer in known]
        return (
            {one.node: one.own_steps for one in members},
            {m.node: m.own_steps if m.node in indirect else m.direct_steps for m in members},
        )

    def incarnation_of(self, peer: str) -> int:
        """How often a peer has been started; negative if that is not known."""
        member = self._members.member(peer)
        return member.incarnation if member else -1

    def heard_at(self, peer: str, now: float) -> float:
        """When a peer last spoke; one that is vouched for is spoken of all the time."""
        return now if peer in self.reachability.indirect else self._members.last_heard(peer)

    def has_left(self, peer: str) -> bool:
        """Whether a peer has said that it shuts down, as opposed to having failed."""
        member = self._members.member(peer)
        return member is not None and member.left

    def has_exited(self, peer: str) -> bool:
        """Whether a peer's process is known to have ended, which mere silence does not show."""
        return peer in self._refusing or self.has_left(peer)

    def claim_of(self, peer: str) -> Claim:
        """What a peer says of its data; by its voucher if it cannot be heard at present."""
        if (indirect := self.reachability.indirect.get(peer)) is not None:
            return indirect.vouch.claim
        heard = self._heard.get(peer)
        return _UNHEARD if heard is None else heard.claim

    def has_data(self, peer: str) -> bool:
        """Whether a peer trains, as far as is known."""
        return self.claim_of(peer).has_data

    def alive_first_hand(self) -> list[str]:
        """The other members that have spoken to this node, and are not suspected."""
        members = self._members
        if self._first_hand_version != members.table.version:
            self._first_hand_version = members.table.version
            self._trainers = None
            others = set(members.alive()) - {self._me}
            self._first_hand = [peer for peer in members.verified() if peer in others]
        return self._first_hand

    # --- what they can do ------------------------------------------------------------------------

    def was_heard(self, peer: str) -> bool:
        """Whether a packet of this peer has arrived."""
        return peer in self._heard

    def supports(self, peer: str, capability: Capability) -> bool:
        """Whether a peer's latest packet announced a capability; False if it was never heard."""
        heard = self._heard.get(peer)
        return heard is not None and bool(heard.capabilities & int(capability))

    def lacking(self, peers: Iterable[str], capability: Capability) -> list[str]:
        """Return those of these peers for which `supports` is False."""
        heard, bits = self._heard, int(capability)
        return [one for one in peers if one not in heard or not heard[one].capabilities & bits]

    def can_call(self, peer: str, capability: Capability) -> bool:
        """Whether a member has a capability, and takes connections from here."""
        reachability = self.reachability
        if peer in reachability.indirect or peer in reachability.cannot_be_called():
            return False
        return self.supports(peer, capability) and self.is_member(peer)

    def knows_claim(self, peer: str) -> bool:
        """Whether a member's count of samples has arrived, if it tells one."""
        heard = self._heard.get(peer)
        return heard.has_addressed if heard else peer in self.reachability.indirect

    # --- input -----------------------------------------------------------------------------------

    def on_packet(self, packet: Packet, now: float) -> None:
        """Note what a member says of itself, and of those that it vouches for.

        Raises:
            WireError: its vouches are malformed; all else has been noted.
        """
        peer, capabilities = packet.sender, packet.capabilities
        self._refusing.discard(peer)
        heard = self._heard.get(peer)
        # a first contact and a refusal are addressed to nobody, and have no count
        samples = packet.samples if packet.recipient or heard is None else heard.claim.samples
        claim = not capabilities & _NO_DATA, samples, packet.budget_left
        if heard is None or heard.claim != claim or heard.capabilities != capabilities:
            self._trainers = None
            heard = _Heard(capabilities, Claim(*claim))
        heard.has_addressed |= bool(packet.recipient)
        put_bounded(self._heard, peer, heard, self._limit, self._members.kept)
        if packet.is_metered:
            put_bounded(self.metered, peer, now, self._limit)
        else:
            self.metered.pop(peer, None)
        self.reachability.on_packet(packet)

    def on_closed_port(self, address: str) -> None:
        """A device has refused a connection, so no process listens at this address."""
        self._refusing.intersection_update(self.last_addresses)
        self._refusing.update(peer for peer, last in self.last_addresses.items() if last == address)

    def on_reply(self, reply: Packet) -> None:
        """A member has replied from its own address."""
        self.reachability.forget(reply.sender)  # it can be connected to
        put_bounded(
            self.last_addresses, reply.sender, reply.address, self._limit, self._members.kept
        )
