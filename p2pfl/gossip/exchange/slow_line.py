"""Takes turns on a slow line, so that it is neither shared nor idle.

Concurrent exchanges would only divide the line's rate and their mixing weight. So one runs, and the
next waits to start the moment it ends. Meanwhile its partner is probed: a model that is sent to a
sleeping device would hold the line until the timeout.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from p2pfl.core.wire.messages import Ack, Probe, Refused
from p2pfl.gossip.ports import Peers
from p2pfl.gossip.rules.exchange.catch_up import DOWNLOAD_FROM_AGE

_PROBES = 2


class SlowLine:
    """The queue of a node's own exchanges, which has room for one.

    Args:
        on_refused: gets a peer that has refused its probe, and the refusal.

    Attributes:
        probed: the peers whose answer is awaited.
    """

    def __init__(self, rpc: Peers, on_refused: Callable[[str, Refused], None]) -> None:
        self.probed: set[str] = set()
        self._on_refused = on_refused
        self._rpc = rpc
        self._state = rpc.state
        self._freed = asyncio.Event()
        self._is_taken = False
        self._answer_due = -math.inf

    @property
    def is_awaited(self) -> bool:
        """Whether an exchange is about to begin, so that a further one would get no turn."""
        return self._is_taken or bool(self.probed)

    async def next_partner(self, pick: Callable[[], str | None]) -> str | None:
        """Return a peer once the line is free; None if none answers, or another is waiting."""
        for _ in range(_PROBES):
            if self._is_taken or self._rpc.clock() < self._answer_due or (peer := pick()) is None:
                return None
            if (age := await self._age_of(peer)) is not None:
                break
        else:
            return None
        if age >= DOWNLOAD_FROM_AGE and self._state.should_catch_up(age):
            self._state.catching_up.on_older_model(peer, age)
            return None
        return peer if await self._take_turn() else None

    async def _take_turn(self) -> bool:
        """Wait until the line is free; False if another has taken the place meanwhile."""
        if self._is_taken:
            return False
        self._is_taken = True
        try:
            while self._state.open_exchanges.in_flight:
                self._freed.clear()
                await self._freed.wait()
        finally:
            self._is_taken = False
        return True

    def on_freed(self) -> None:
        """Call when an exchange has ended, or has lost its slot."""
        self._freed.set()

    async def _age_of(self, peer: str) -> int | None:
        """Return the age of a peer's model; None if it is silent, and 0 if it is not asked."""
        rpc, state = self._rpc, self._state
        if rpc.throttle.is_bounded or peer in rpc.peers.metered:
            return 0  # bytes are dearer than time there
        self.probed.add(peer)
        self._answer_due = rpc.clock() + 2 * state.times.of(peer).latency_s
        try:
            reply = (await rpc.call(peer, Probe())).body
        finally:
            self.probed.discard(peer)
        if isinstance(reply, Refused):
            self._on_refused(peer, reply)
        if not isinstance(reply, Ack):
            return None
        self._answer_due = -math.inf
        return reply.age
