"""Transfers a model in parts: how large a part is, how long it may take, and who is asked for it.

Catching up and sealing both use this; each has its own messages, and keeps the parts itself. A
request is given up soon, since after several losses in a row TCP waits ever longer, while a new
connection begins at once. The next part is smaller, so that little is lost with it, and parts grow
again while they are quick.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from p2pfl.core.events import Outcome
from p2pfl.core.replication.blobs import FIRST_PART_BYTES, LEAST_PART_BYTES, next_part_size
from p2pfl.core.wire.messages import CopyModel, Probe, Pull, payload_of
from p2pfl.runtime.requests import Requests, RpcResult

_FIRST_VALUES, _LEAST_VALUES = FIRST_PART_BYTES // 4, LEAST_PART_BYTES // 4
_IDLE_S, _IDLE_MAX_S = 1.0, 16.0
_SLOW_PART_S = 3.0
_SOURCE_CHECK_S = 0.5
_BREAKS_TOLD = 2


@dataclass(slots=True)
class Transfer:
    """The pace of one model's transfer, at the end that makes the requests.

    Attributes:
        most_values: of one part.
        extra_s: added to every timeout.
        count: the values of the next part.
    """

    rpc: Requests
    most_values: int
    extra_s: float = 0.0
    count: int = _FIRST_VALUES
    _idle_s: float = _IDLE_S
    _is_slow: bool = False
    _has_failed: bool = False
    _breaks: int = 0

    @property
    def is_unsteady(self) -> bool:
        """Whether it breaks off and goes on again and again, as on a link that loses packets."""
        return self._breaks >= _BREAKS_TOLD

    async def fetch(
        self,
        sources: Callable[[], Sequence[str]],
        fetch_part: Callable[[str], Awaitable[bool]],
        *,
        tries: int,
        pause_s: float = 0.0,
        peer: str = "",
    ) -> None:
        """Fetch parts from one peer while they come quickly, and then from the next in turn.

        Args:
            sources: returns the peers that may be asked; none once the transfer is over.
            fetch_part: asks a peer for the next part by `call`, and returns whether it gave one.
            tries: so many requests in a row without a part end the attempt.
            pause_s: after each such request.
            peer: the one to ask first.
        """
        misses = 0
        while misses < tries and (peers := sources()):
            if misses or self._is_slow or peer not in peers:
                peer = peers[(peers.index(peer) + 1) % len(peers) if peer in peers else 0]
            if await self._unless_lost(peer, sources, fetch_part):
                misses = 0
            else:
                misses += 1
                await asyncio.sleep(pause_s)

    async def call(self, peer: str, request: Pull | CopyModel, nbytes: int) -> RpcResult:
        """Make a request that moves so many bytes of weights, and adapt the pace to how it went."""
        rpc = self.rpc
        usual_s = rpc.timeout_s(peer, Probe()) + rpc.throttle.transfer_s(nbytes)
        result = await rpc.call(peer, request, self._idle_s + self.extra_s + usual_s)
        self._is_slow = False
        if result.failure is not None:
            self._on_failure(has_stalled=result.failure is Outcome.TIMEOUT)
        elif payload_of(request) is not None or payload_of(result.body) is not None:
            self._on_part(result.seconds - rpc.latency_s(peer))
        elif nbytes:  # one without bytes only asks how far the peer is
            self.on_refusal()
        return result

    def on_refusal(self) -> None:
        """One end was busy, or could not afford the part."""
        self.count = min(self.count, _FIRST_VALUES)

    def _on_part(self, seconds: float) -> None:
        self._is_slow = seconds > _SLOW_PART_S
        count = next_part_size(self.count, seconds, self.most_values)
        self.count = max(count // 2 if self._is_slow else count, _LEAST_VALUES)
        self._breaks += self._has_failed
        self._has_failed, self._idle_s = False, _IDLE_S

    def _on_failure(self, *, has_stalled: bool) -> None:
        """After a stall the next request has longer, as the peer may be slow."""
        self.count = max(next_part_size(self.count, None, self.most_values), _LEAST_VALUES)
        self._has_failed = True
        if has_stalled:
            self._idle_s = min(2 * self._idle_s, _IDLE_MAX_S)

    async def _unless_lost(
        self,
        peer: str,
        sources: Callable[[], Sequence[str]],
        fetch_part: Callable[[str], Awaitable[bool]],
    ) -> bool:
        """Fetch a part, but give up once the peer is suspected and others have replaced it."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if self.rpc.peers.is_alive(peer) or peer in (sources() or [peer]):
                timer = loop.call_later(_SOURCE_CHECK_S, check)
            else:
                limit.reschedule(loop.time())

        timer = loop.call_later(_SOURCE_CHECK_S, check)
        try:
            async with asyncio.timeout(None) as limit:
                return await fetch_part(peer)
        except TimeoutError:
            self._on_failure(has_stalled=False)
            return False
        finally:
            timer.cancel()
