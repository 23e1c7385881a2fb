"""Spreads the fact that a member has got new training data, which earlier models have not seen.

The moment is stated as the age of the model, so no clocks are compared. Each node passes on the
highest age that it knows. A swarm whose data never change sends nothing.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pfl.core.exchange import GossipState
from p2pfl.core.wire.messages import Packet

_EXTENSION = "data"
_BYTES = 8


class NewData:
    """The `Rider` that carries `Provenance.new_data_age`, which is its attribute `age`."""

    def __init__(self, state: GossipState, age: int) -> None:
        self.age = age
        self._state = state
        self._has_untrained = False
        self._unmixed_since: int | None = None

    def on_arrival(self) -> None:
        """Note that this node has got new data; they count once it trains on them."""
        self._has_untrained = True

    def before_update(self) -> None:
        """Date new data at their first update, and again once they have reached a peer.

        Until then, the model of a node that was away is much younger than the swarm's.
        """
        exchanges = self._state.mixes + self._state.lineage
        if self._has_untrained or self._unmixed_since not in (None, exchanges):
            self.age = max(self.age, self._state.age)
            self._unmixed_since = exchanges if self._has_untrained else None
            self._has_untrained = False

    def extensions_for(self, peer: str) -> Mapping[str, bytes]:
        """Return what a packet to a member is to carry."""
        return {_EXTENSION: self.age.to_bytes(_BYTES)} if self.age else {}

    def on_packet(self, packet: Packet) -> None:
        """Take a member's word, as soon as this node's model has reached that age."""
        told = packet.extensions.get(_EXTENSION, b"")
        if len(told) == _BYTES and (age := int.from_bytes(told)) <= self._state.age:
            self.age = max(self.age, age)
