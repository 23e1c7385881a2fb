"""Carries operators' decisions about members on a node's packets: retirements and denials.

Most swarms have neither, so each kind is loaded with its first decision.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Packet
from p2pfl.node.members.record import DENIED_EXTENSION, RETIRED_EXTENSION

if TYPE_CHECKING:
    from p2pfl.absence.shared_model import SharedModel
    from p2pfl.fleet.denying import Denying
    from p2pfl.fleet.retiring import Retiring
    from p2pfl.node.components import Components


class Decisions:
    """In gossip it is a `Rider`. The denials of a checkpoint hold in every mode.

    Attributes:
        heeds_peers: False where no node takes another's word about a member.
    """

    def __init__(self, node: Components, shared: SharedModel) -> None:
        self.heeds_peers = node.config.shares_decisions
        self._node = node
        self._shared = shared
        self._record = shared.record
        if self._record.denials:
            self.denying.enforce_saved()

    @property
    def capabilities(self) -> int:
        """Those that a node in gossip announces for this."""
        return (Capability.RETIREMENTS | Capability.DENIALS).value if self.heeds_peers else 0

    @cached_property
    def retiring(self) -> Retiring:
        """What retires members."""
        from p2pfl.fleet.retiring import Retiring

        return Retiring(self._node, self._shared)

    @cached_property
    def denying(self) -> Denying:
        """What shuts members out."""
        from p2pfl.fleet.denying import Denying

        return Denying(self._node, self._shared)

    async def save_news(self) -> None:
        """Write checkpoints if the denials have changed since the last call."""
        if self._record.denials:
            await self.denying.save_news()

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Tell a member the decisions that it may lack."""
        found: dict[str, bytes] = {}
        if self._record.retirements:
            found |= self.retiring.spreading.extensions_for(peer)
        if self._record.denials:
            found |= self.denying.spreading.extensions_for(peer)
        return found

    def on_packet(self, packet: Packet) -> None:
        """Enter the decisions that a member tells."""
        if not self.heeds_peers:
            return
        if self._record.retirements or RETIRED_EXTENSION in packet.extensions:
            self.retiring.on_packet(packet)
        if self._record.denials or DENIED_EXTENSION in packet.extensions:
            self.denying.on_packet(packet)
