"""Lets Adam's second moments ride on exchanges.

A page of their means (`core/update/moments.py`) is the extension `moments` of a packet that has
weights anyway, so it costs no request. Only peers that announce `Capability.MOMENT_MEANS` get one.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from p2pfl.config import LimitsConfig
from p2pfl.core.update.moments import PAGE_MAX, SMALL_PAGE_MAX, SharedMoments
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import (
    Body,
    Exchange,
    Flow,
    Packet,
    Reason,
    payload_of,
)
from p2pfl.errors import WireError
from p2pfl.gossip.ports import Peers

MOMENTS_EXTENSION = "moments"
_CARRIERS = Exchange, Flow


class MomentsRider:
    """The `Rider` of a node that shares its moments.

    Attributes:
        capabilities: what such a node announces.
    """

    def __init__(self, moments: SharedMoments, rpc: Peers, rng: np.random.Generator) -> None:
        self._moments, self._rpc, self._rng = moments, rpc, rng
        self.capabilities = Capability.MOMENT_MEANS.value
        if rpc.config.limits.header_bytes < LimitsConfig().header_bytes:
            self.capabilities |= Capability.SMALL_HEADERS.value

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> Mapping[str, bytes]:
        """See `Rider`."""
        peers = self._rpc.peers
        if not isinstance(body, _CARRIERS):
            return {}
        if not peers.supports(peer, Capability.MOMENT_MEANS) or self._rpc.is_apart(peer):
            return {}
        # a flow is far smaller than its request, but both ends must send equally often
        asked = payload_of(request.body) if request else None
        nbytes = max(body.payload.nbytes, asked.nbytes if asked else 0)
        most = SMALL_PAGE_MAX if peers.supports(peer, Capability.SMALL_HEADERS) else PAGE_MAX
        page = self._moments.page_for(peer, nbytes, most, self._rng)
        return {MOMENTS_EXTENSION: page} if page else {}

    def on_packet(self, packet: Packet) -> None:
        """See `Rider`; a malformed page counts against its sender, whose weights still mix."""
        page, sender, rpc = packet.extensions.get(MOMENTS_EXTENSION), packet.sender, self._rpc
        if page is None or not isinstance(packet.body, _CARRIERS):
            return
        if rpc.is_apart(sender) or rpc.trust.is_blocked(sender):
            return
        try:
            self._moments.receive_page(page)
        except WireError:
            rpc.trust.record_fault(sender, Reason.MALFORMED)
