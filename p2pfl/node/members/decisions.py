"""Carries operators' decisions on a node's packets: retirements, denials and the swarm's rate."""

from __future__ import annotations

from p2pfl.core.results.node_state import RateDecision
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Packet
from p2pfl.node.members.denying import Denying
from p2pfl.node.members.owner import Owner
from p2pfl.node.members.record import DENIED_EXTENSION, RETIRED_EXTENSION
from p2pfl.node.members.retiring import Retiring
from p2pfl.node.members.roll_call import RollCall
from p2pfl.node.members.swarm_rate import SwarmRate


class Decisions:
    """In gossip it is a `Rider`. The denials of a checkpoint hold in every mode.

    Attributes:
        heeds_peers: False where no node takes another's word about a member.
    """

    def __init__(self, node: Owner, roll_call: RollCall, rate: RateDecision | None) -> None:
        self.heeds_peers = node.config.shares_decisions
        self.retiring, self.denying = Retiring(node, roll_call), Denying(node, roll_call)
        self.rate = SwarmRate(node, rate)
        self._node = node
        self._record = roll_call.record
        self.denying.enforce_saved()

    @property
    def capabilities(self) -> int:
        """Those that a node in gossip announces for this."""
        bits = Capability.RETIREMENTS | Capability.DENIALS | Capability.SWARM_RATE
        return bits.value if self.heeds_peers else 0

    async def save_news(self) -> None:
        """Write checkpoints after a change, or a crash would undo a denial or a rate for a time."""
        if self.denying.is_unsaved or self.rate.is_unsaved:
            self.denying.is_unsaved = self.rate.is_unsaved = False
            for _ in range(2):  # a node falls back to the previous one if the newest is damaged
                await self._node.checkpointer.save()

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Tell a member the decisions that it may lack."""
        found = self.rate.extensions_for(peer) if self.heeds_peers else {}
        if self._record.retirements:
            found |= self.retiring.spreading.extensions_for(peer)
        if self._record.denials:
            found |= self.denying.spreading.extensions_for(peer)
        return found

    def on_packet(self, packet: Packet) -> None:
        """Enter the decisions that a member tells."""
        if not self.heeds_peers:
            return
        self.rate.on_packet(packet)
        if self._record.retirements or RETIRED_EXTENSION in packet.extensions:
            self.retiring.on_packet(packet)
        if self._record.denials or DENIED_EXTENSION in packet.extensions:
            self.denying.on_packet(packet)
