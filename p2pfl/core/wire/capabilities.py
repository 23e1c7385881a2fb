"""What a node can do beyond version 8 of the wire, and what its peers have announced.

Devices are upgraded one by one, so the protocol grows by capabilities and keeps its version. Every
packet announces those of its sender. Whatever version 8 does not know, be it a message, a field or
an extension, is sent only to a peer whose latest packet announced it.
"""

from __future__ import annotations

from enum import IntFlag

from p2pfl.core.limits import put_bounded


class Capability(IntFlag):
    """One bit each; a released bit keeps its meaning, and unknown bits are ignored."""

    EXTENSIONS = 1 << 0
    """Reads `Packet.extensions`, and ignores unknown fields and messages."""
    DOCUMENTS = 1 << 4
    """Answers `Sync`, whatever the sender's layout."""
    NO_DATA = 1 << 8
    """Mixes without training. Only a member without data announces it."""
    MOMENTS = 1 << 3
    """Answers `SwapMoments`; announced only while its optimizer's moments are shared."""
    ROBUST = 1 << 9
    """Runs under the byzantine fault model. Only such a node announces it."""


ALL = sum(Capability) - (Capability.NO_DATA | Capability.ROBUST).value
"""The capabilities of every node of this release."""


class PeerCapabilities:
    """The capabilities that each peer announced last.

    Args:
        limit: how many peers are remembered.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._announced: dict[str, int] = {}
        self._unanswered: dict[str, None] = {}

    def on_packet(self, peer: str, capabilities: int) -> None:
        """Note what a peer's packet announced; 0 from a node of release 0.2."""
        put_bounded(self._announced, peer, capabilities, self._limit)
        self._unanswered.pop(peer, None)

    def on_extensions_unanswered(self, peer: str) -> None:
        """Send no extensions until the peer is heard again: it may run an older release now."""
        put_bounded(self._unanswered, peer, None, self._limit)

    def reads_extensions(self, peer: str) -> bool:
        """Whether extensions may be sent to the peer."""
        return self.supports(peer, Capability.EXTENSIONS) and peer not in self._unanswered

    def is_known(self, peer: str) -> bool:
        """Whether a packet of this peer has arrived."""
        return peer in self._announced

    def supports(self, peer: str, capability: Capability) -> bool:
        """Whether the peer announced a capability; False if it was never heard."""
        return bool(self._announced.get(peer, 0) & capability.value)
