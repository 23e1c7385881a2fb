"""Bounds the calls that a node has on its line, however many neighbours it has.

If all members called all others at once, probes would queue behind hundreds of updates, and every
update would arrive as late as the last. So a node's calls take turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from p2pfl.epochs.rules.network.link import FADING, IDLE_S
from p2pfl.epochs.rules.network.pace import CALLS_AT_ONCE


class CallSlots:
    """Gives out `CALLS_AT_ONCE` slots, in the order in which they are asked for."""

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(CALLS_AT_ONCE)
        self._transfer_s: float | None = None

    def on_transfer(self, seconds: float) -> None:
        """Record how long an answered call has taken beyond its round trip."""
        self._transfer_s = max(seconds, FADING * (self._transfer_s or 0.0))

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        """Hold a slot during a call, but at most twice as long as recent transfers have taken.

        After that the call waits for a distant or a silent peer, and no longer loads the line.
        """
        await self._free.acquire()
        is_held = True

        def release() -> None:
            nonlocal is_held
            if is_held:
                is_held = False
                self._free.release()

        most_s = IDLE_S if self._transfer_s is None else 2 * self._transfer_s
        timer = asyncio.get_running_loop().call_later(most_s, release)
        try:
            yield
        finally:
            timer.cancel()
            release()
