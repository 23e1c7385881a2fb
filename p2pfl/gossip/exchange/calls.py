"""Holds a peer's exchange until the learner has handed over, so that it carries both sides' steps.

The node's weights lack the steps of the running cycle. Mixed as they are, they would give way to
the caller's, and nodes with different data would take turns to win.

Only the exchange waits, and no longer than its request allows. The reply says for how long it did,
since that is no time of the link. Both are durations, so no clocks are compared.
"""

from __future__ import annotations

import asyncio
import math
import struct

from p2pfl.core.cycle.cues import Cues
from p2pfl.core.wire.messages import Packet
from p2pfl.gossip.rules.pace import Pace
from p2pfl.ports import Clock

WAIT_MAX_S = 2.0
"""Well below the time after which a transport gives up a body that does not move."""
_EXTENSION = "wait"
_FORMAT = struct.Struct("<f")


def pack_wait(seconds: float) -> dict[str, bytes]:
    """The extensions that say how long a request may wait, or how long a reply has."""
    return {_EXTENSION: _FORMAT.pack(seconds)} if seconds else {}


def unpack_wait(packet: Packet) -> float:
    """The seconds of `pack_wait`, as far as they are plausible."""
    data = packet.extensions.get(_EXTENSION, b"")
    seconds = _FORMAT.unpack(data)[0] if len(data) == _FORMAT.size else 0.0
    return min(seconds, WAIT_MAX_S) if seconds > 0 else 0.0


class Calls:
    """The exchanges that wait for the end of the running cycle; none do without `cues`."""

    def __init__(self, cues: Cues | None, pace: Pace, clock: Clock) -> None:
        self.cues = cues
        self._pace = pace
        self._clock = clock
        self._is_training = False
        self._called_at = math.inf
        self._held: dict[str, asyncio.Future[None]] = {}
        self._since: dict[str, float] = {}

    def begin_cycle(self) -> None:
        """The learner begins its steps."""
        self._is_training, self._called_at = True, math.inf

    def end_cycle(self) -> frozenset[str]:
        """Let the exchanges go on, and return their peers."""
        self._is_training = False
        if self.cues is not None:
            self.cues.is_called = False
        held, self._held = self._held, {}
        self._since = {peer: self._since[peer] for peer in held if peer in self._since}
        return frozenset([peer for peer, waiting in held.items() if _release(waiting)])

    def hold(self, request: Packet) -> asyncio.Future[None] | None:
        """Call for the learner's steps; return what the exchange awaits, unless it is not to."""
        now, peer = self._clock(), request.sender
        self._since.pop(peer, None)
        if self.cues is None or not self._is_training or not self._pace.is_callable(now):
            return None
        # counted from the first call, so that a loop which evaluates holds up only that one
        wait_s = unpack_wait(request) - max(now - self._called_at, 0.0)
        if wait_s <= self._pace.hand_over_s(now) or peer in self._held:
            return None
        self.cues.is_called, self._called_at = True, min(self._called_at, now)
        loop = asyncio.get_running_loop()
        waiting = self._held[peer] = loop.create_future()
        self._since[peer] = now
        loop.call_later(wait_s, _release, waiting)
        return waiting

    def waited_s(self, peer: str) -> float:
        """Return for how long the exchange that is now answered was held."""
        now = self._clock()
        return now - self._since.pop(peer, now)


def _release(waiting: asyncio.Future[None]) -> bool:
    """Return whether it was still waiting."""
    if waiting.done():
        return False
    waiting.set_result(None)
    return True
