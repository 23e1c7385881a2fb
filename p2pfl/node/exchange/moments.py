"""Both ends of a swap of Adam's second moments (`core/update/moments.py`).

A swap follows an exchange with the same peer, in a request of its own: it is best effort, and the
exchange neither waits for it nor caches it. Only peers that announce `Capability.MOMENTS` get one.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np

from p2pfl.core.codecs import MOMENTS, Encoded
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import chunks
from p2pfl.core.update.moments import SharedMoments, SliceSchedule
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Busy, Moments, Reason, Refused, SwapMoments
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.work import Spawn, drive

_BUSY_RETRY_S = 1.0


@dataclass(kw_only=True)
class MomentSwaps:
    """Starts one swap at a time, and answers those of peers."""

    moments: SharedMoments
    peers: PeerTable
    rpc: Rpc
    rng: np.random.Generator
    spawn: Spawn
    _schedule: SliceSchedule = field(init=False)
    _is_swapping: bool = False

    def __post_init__(self) -> None:
        self._schedule = SliceSchedule(self.rpc.layout.size)

    def after_exchange(self, peer: str, sent: Encoded) -> None:
        """Swap a slice with a peer that has just mixed `sent`, if one is due."""
        if not self.peers.supports(peer, Capability.MOMENTS):
            return
        self._schedule.on_exchange(sent)
        if not self._is_swapping and (at := self._schedule.take(self.rng)):
            self._is_swapping = True
            self.spawn(self._swap(self.moments, peer, at), name=f"moments {peer[:8]}")

    async def _swap(self, moments: SharedMoments, peer: str, at: slice) -> None:
        try:
            count = at.stop - at.start
            own = Encoded(MOMENTS, count, np.empty(count, np.uint8))
            await drive(_read(moments, at.start, own))
            throttle = self.rpc.throttle
            if not (own.data.any() and throttle.can_afford(2 * count)):
                return
            request = SwapMoments(at.start, own)
            timeout_s = self.rpc.timeout_s(peer, request) + throttle.transfer_s(count)
            result = await self.rpc.call(peer, request, timeout_s)
            if result.failure is None and isinstance(result.body, Moments):
                for piece in chunks(count):
                    moments.receive(at.start + piece.start, result.body.payload.chunk(piece))
        finally:
            self._is_swapping = False

    def refusal(self, sender: str, request: SwapMoments) -> Refused | Busy | None:
        """Check a request before its payload is read."""
        count = request.payload.size
        size = self.rpc.layout.size
        if request.start + count > size:
            detail = f"moments end at {request.start + count}, expected at most {size}"
            return Refused(Reason.SHAPE, detail)
        has_room = self.rpc.state.reply_cache.has_room(count)
        if not has_room or not self.rpc.throttle.can_afford(2 * count):
            return Busy(_BUSY_RETRY_S)
        return None

    def on_request(self, sender: str, request: SwapMoments) -> tuple[Moments, Mixing]:
        """Keep an admitted request's moments; our own overwrite them as the reply's payload."""
        moments = self.moments
        payload = request.payload

        def step(at: slice) -> bool:
            own = moments.codes(slice(request.start + at.start, request.start + at.stop))
            moments.receive(request.start + at.start, payload.chunk(at))
            payload.chunk(at)[:] = own
            return True

        return Moments(request.start, payload), Mixing(payload, step, is_reply=True)


def _read(moments: SharedMoments, start: int, out: Encoded) -> Iterator[None]:
    for at in chunks(out.size):
        out.chunk(at)[:] = moments.codes(slice(start + at.start, start + at.stop))
        yield
