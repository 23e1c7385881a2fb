"""How much of an exchange's time the processors at its ends explain, as opposed to the link.

A node measures how late its timers fire and how long it takes to encode, and tells both in its
replies. In the simulator, where computing delays only the steps, both are 0 and nothing is sent.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from p2pfl.core.codecs import LOW_RANK, NEAR, codec_of
from p2pfl.core.limits import smoothed

_ENCODE_S = {"int8": 8e-9, NEAR: 16e-9}
"""Per value of a request, on the idle core for which `links.choose` has its thresholds."""
_WORK_S = {"float32": 2e-9, "float16": 8e-9, "int8": 10e-9, NEAR: 80e-9, LOW_RANK: 8e-9}
"""Per value, for one end of an exchange on that core."""
_WAKE_UPS = 6
"""Of one end in an exchange, besides one for each chunk."""
_TIMER_RESOLUTION_S = 0.001
_TIMERS_KEPT = 16
_TIMED_VALUES = 1 << 15
"""Shorter encodings are mostly overhead."""
_SLOWDOWN_KEPT = 0.95
_DELAY_MAX_S = 0.25
_SLOWDOWN_MAX = 50.0
_EXTENSION = "load"
_FORMAT = struct.Struct("<ff")


class Load(NamedTuple):
    """The state of one node's processor.

    Attributes:
        delay_s: how long its event loop waits for its turn.
        slowdown: how many times longer it computes than an idle core; 0 if that is not known.
    """

    delay_s: float = 0.0
    slowdown: float = 0.0

    def exchange_s(self, codec: str, size: int) -> float:
        """The time that this node adds to an exchange of `size` values."""
        # two views of the same wait, of which either may be unknown
        by_delay_s = self.delay_s * size / codec_of(codec).chunk
        by_slowdown_s = self.slowdown * _WORK_S.get(codec, 0.0) * size
        return _WAKE_UPS * self.delay_s + max(by_delay_s, by_slowdown_s)

    def extensions(self) -> dict[str, bytes]:
        """As extensions of a packet."""
        return {_EXTENSION: _FORMAT.pack(*self)} if any(self) else {}


IDLE = Load()


def claimed_load(extensions: Mapping[str, bytes]) -> Load:
    """The load in a packet's extensions, as far as it is plausible."""
    data = extensions.get(_EXTENSION, b"")
    if len(data) != _FORMAT.size:
        return IDLE
    delay_s, slowdown = _FORMAT.unpack(data)
    if not (0 <= delay_s < math.inf and 0 <= slowdown < math.inf):
        return IDLE
    return Load(min(delay_s, _DELAY_MAX_S), min(slowdown, _SLOWDOWN_MAX))


class LoadMeter:
    """Measures this node's `load`."""

    def __init__(self) -> None:
        self.load = Load()
        self._delays: deque[float] = deque([0.0], _TIMERS_KEPT)

    def on_timer(self, late_s: float) -> None:
        """Record how late a timer fired; the worst is left out, as the device may have slept."""
        self._delays.append(min(max(late_s - _TIMER_RESOLUTION_S, 0.0), _DELAY_MAX_S))
        usual = sorted(self._delays)[:-1]
        self.load = Load(sum(usual) / len(usual), self.load.slowdown)

    def on_encoded(self, codec: str, size: int, seconds: float) -> None:
        """Record how long a request took to encode; without compression, the slowdown fades."""
        slowdown = self.load.slowdown
        if codec not in _ENCODE_S:
            slowdown *= _SLOWDOWN_KEPT
        elif size >= _TIMED_VALUES:
            slowdown = smoothed(slowdown, min(seconds / (size * _ENCODE_S[codec]), _SLOWDOWN_MAX))
        if slowdown != self.load.slowdown:
            self.load = Load(self.load.delay_s, slowdown)
