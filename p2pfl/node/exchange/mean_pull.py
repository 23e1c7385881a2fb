"""A node that is new or back takes a peer's estimate of the swarm's mean.

Its own weights catch up within a few exchanges, but its estimate averages many more, and would keep
its result behind for as long. The pull costs one model in one direction, and changes no training.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from p2pfl.core.codecs import Encoded, codec_of, standalone
from p2pfl.core.exchange.swarm_mean import SwarmMean, pack_seen, unpack_seen
from p2pfl.core.parameters import chunks
from p2pfl.core.parameters.parts import size_of, span, values_of
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Model, Pull
from p2pfl.node.exchange.download import FIRST_VALUES
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.work import Spawn


@dataclass(kw_only=True)
class MeanPull:
    """Pulls one estimate at a time."""

    rpc: Rpc
    spawn: Spawn
    _is_pulling: bool = False

    def after_exchange(self, peer: str, sent: Encoded) -> None:
        """Ask a peer that has just mixed `sent`, if its estimate is settled and ours is not."""
        rpc, state = self.rpc, self.rpc.state
        if self._is_pulling or not state.mean.has_gap or not state.filter.trusts_one_peer:
            return
        is_metered = rpc.throttle.plan is not None or peer in rpc.peers.metered
        if rpc.peers.supports(peer, Capability.MEAN) and not is_metered:
            self._is_pulling = True
            pull = self._pull(state.mean, peer, standalone(sent.codec), sent.size)
            self.spawn(pull, name=f"mean {peer[:8]}")

    async def _pull(self, mean: SwarmMean, peer: str, codec: str, values: int) -> None:
        """Each part takes effect as it arrives, so no further model is held."""
        following = 0
        try:
            while True:
                part, following = span(self.rpc.layout.size, following, max(values, FIRST_VALUES))
                if not (models_seen := await self._take(mean, peer, Pull(codec, part))):
                    return
                if not following:
                    mean.on_taken(models_seen)
                    return
        finally:
            self._is_pulling = False

    async def _take(self, mean: SwarmMean, peer: str, request: Pull) -> float:
        """Return how many models the peer's estimate has seen; 0 if this part was not taken."""
        rpc = self.rpc
        nbytes = codec_of(request.codec).nbytes(size_of(rpc.layout.size, request.part))
        timeout_s = rpc.timeout_s(peer, request, nbytes)
        result = await rpc.call(peer, request, timeout_s, extensions=pack_seen(mean.models_seen))
        model = result.body
        if result.failure or result.packet is None or not isinstance(model, Model):
            return 0.0
        models_seen = unpack_seen(result.packet.extensions)
        if not models_seen or model.payload is None or mean.weights is None:
            return 0.0
        # either end may have begun a new run meanwhile
        is_other = mean is not rpc.state.mean or rpc.state.should_catch_up(model.age)
        if is_other or rpc.trust.is_blocked(peer):
            return 0.0
        own = values_of(mean.weights, request.part)
        for at in chunks(model.payload.size):
            own[at] = model.payload.values(at)
            await asyncio.sleep(0)
        return models_seen
