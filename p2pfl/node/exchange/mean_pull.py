"""A node that is new or back takes a peer's estimate of the swarm's mean.

Its own weights catch up within a few exchanges, but its estimate averages many more, and would keep
its result behind for as long. After each exchange it pulls as many values as that carried, so the
pull keeps to the pace of the line, and costs one model in all.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from p2pfl.core.codecs import Encoded, codec_of, standalone
from p2pfl.core.exchange.byzantine import distance_and_norm
from p2pfl.core.exchange.swarm_mean import pack_seen, unpack_seen
from p2pfl.core.generations import is_behind
from p2pfl.core.parameters.parts import size_of, span, unit_of, values_of
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Model, Pull, Reason
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.work import Spawn, drive


@dataclass(kw_only=True)
class MeanPull:
    """Pulls one part at a time."""

    rpc: Rpc
    spawn: Spawn
    _is_pulling: bool = False

    def after_exchange(self, peer: str, sent: Encoded) -> None:
        """Ask a peer that has just mixed `sent`, if our estimate has a gap and its own has none."""
        if self.rpc.state.mean.has_gap and not self._is_pulling and self._may_ask(peer):
            self._is_pulling = True
            self.spawn(self._pull(peer, standalone(sent.codec), sent.size), name=f"mean {peer[:8]}")

    def _may_ask(self, peer: str) -> bool:
        """A robust node trusts no single peer, and estimates only from its own models."""
        rpc, peers = self.rpc, self.rpc.peers
        is_robust = rpc.state.robust is not None or peers.supports(peer, Capability.ROBUST)
        is_metered = rpc.throttle.plan is not None or peer in peers.metered
        return peers.supports(peer, Capability.MEAN) and not (is_robust or is_metered)

    async def _pull(self, peer: str, codec: str, values: int) -> None:
        rpc, mean, size = self.rpc, self.rpc.state.mean, self.rpc.layout.size
        try:
            part, _ = span(size, mean.next_unit, values + unit_of(size) - 1)
            request, asking = Pull(codec, part), pack_seen(mean.models_seen)
            timeout_s = rpc.timeout_s(peer, request, codec_of(codec).nbytes(size_of(size, part)))
            result = await rpc.call(peer, request, timeout_s, extensions=asking)
            model = result.body
            if result.failure or result.packet is None or not isinstance(model, Model):
                return
            seen, payload = unpack_seen(result.packet.extensions), model.payload
            if not seen or payload is None or mean.weights is None or not self._fits(peer, model):
                return
            with np.errstate(over="ignore"):
                distance, _ = distance_and_norm(values_of(mean.weights, part), payload)
            if distance < rpc.state.distances.farthest():
                await drive(mean.take(payload, seen))
            else:
                rpc.trust.record_fault(peer, Reason.NORM)
        finally:
            self._is_pulling = False

    def _fits(self, peer: str, model: Model) -> bool:
        """False if either end has begun a new run since the exchange, or the peer was blocked."""
        rpc = self.rpc
        younger, older = sorted((model.age, rpc.state.age))
        is_apart = is_behind(younger, older, 0.5) or rpc.is_apart(peer)
        return not (is_apart or rpc.trust.is_blocked(peer))
