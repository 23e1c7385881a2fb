"""Catching up from members that cannot be pulled from: their exchanges bring the model.

Under the crash fault model, a whole model that is far older replaces ours anyway, so a part is
answered with the request to send it whole. Robust mode takes the median of several models, and
waits for the next exchange of each member in place of a pull.

A member without data has no model at all until then, and mixes with nobody.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace

from p2pfl.core.codecs import LOW_RANK, NEAR
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.reachability import Reachability
from p2pfl.core.wire.messages import Busy, Exchange, Model, Packet, Reason, Refused
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.exchange.catch_up import DOWNLOAD_FROM_AGE

_NEXT_EXCHANGE_S = 10.0
"""Longer than a node that waits for something pauses between its exchanges."""
_LOOK_AGAIN_S = 0.25
_NO_MODEL_RETRY_S = 0.5
_INTRODUCTIONS_KEPT = 64


@dataclass(kw_only=True)
class Uploads:
    """Looks at each incoming exchange for a model to catch up with.

    Attributes:
        has_data: this node trains, and so begins with the swarm's initial weights.
        on_far_behind: starts the catching up of robust mode.
        introduced: digest and size of the models of some peers with other layouts, newest last.
    """

    state: GossipState
    reachability: Reachability
    has_data: bool
    on_far_behind: Callable[[], None]
    introduced: dict[str, tuple[str, int]] = field(default_factory=dict)
    _awaited: dict[str, asyncio.Future[Model]] = field(default_factory=dict)

    def on_other_layout(self, packet: Packet) -> None:
        """Note the model of a peer that is refused for it."""
        if self.has_data:
            return
        from p2pfl.core.wire import introduction

        if model := introduction.introduced(packet):
            put_bounded(self.introduced, packet.sender, model, _INTRODUCTIONS_KEPT)

    def on_exchange(self, peer: str, request: Exchange) -> Refused | Busy | None:
        """Return the reply to an exchange that must not be mixed; None lets it go on."""
        state = self.state
        is_blank = not self.has_data and state.age == 0
        if not is_blank and peer not in self.reachability.outbound_only:
            return None
        if state.reply_cache.find(peer, request.seq) is not None:
            return None  # a duplicate gets the cached reply
        is_far_behind = state.should_catch_up(request.age)
        if not state.filter.trusts_one_peer:
            self._hand_over(peer, request)
            if is_far_behind and not state.catching_up.is_fetching:
                self.on_far_behind()
            return None
        is_part = bool(request.payload.part) or request.payload.codec in (NEAR, LOW_RANK)
        if is_far_behind and is_part and (is_blank or request.age >= DOWNLOAD_FROM_AGE):
            return Refused(Reason.PARTIAL, "this node is far behind and needs the whole model")
        return Busy(_NO_MODEL_RETRY_S) if is_blank and not is_far_behind else None

    def _hand_over(self, peer: str, request: Exchange) -> None:
        awaited = self._awaited.get(peer)
        if awaited is not None and not awaited.done() and request.age:
            # the reply reuses the payload's buffer
            payload = replace(request.payload, data=request.payload.data.copy())
            awaited.set_result(Model(request.age, payload))

    async def next_model(self, peer: str) -> Model | None:
        """Wait for the model of a member's next exchange, for as long as it cannot be called.

        Returns:
            None if none comes in time, or if the member answers a dial-back or dies first.
        """
        awaited: asyncio.Future[Model] = asyncio.get_running_loop().create_future()
        self._awaited[peer] = awaited
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_NEXT_EXCHANGE_S):
                    while not awaited.done() and peer in self.reachability.cannot_be_called():
                        await asyncio.wait([awaited], timeout=_LOOK_AGAIN_S)
            return awaited.result() if awaited.done() else None
        finally:
            del self._awaited[peer]
