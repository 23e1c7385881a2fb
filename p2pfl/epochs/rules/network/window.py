"""How many updates may be on their way to a far neighbour, so that nobody waits for its replies.

As in TCP, that is what the line holds: its rate times its round trip. A line that is short or thin
holds next to nothing, and gets one update at a time.
"""

from __future__ import annotations

import math

FAR_PERIOD = 1 / 3
"""In round trips, between the updates of a member that is far from most others. Until its next
update a member counts its own in full; without this pause all correct the same error many times."""
WINDOW_BITS = 8
OVERLAP = 4
"""Calls in one round trip; they leave half of a peer's connections to other messages."""
_LEAST = 4
"""In updates; a smaller window may be an error of measurement."""
_FAR_S = 0.03
"""A shorter round trip is over before the next update but one may be made."""
_RESOLUTION_S = 0.001
_FADING = 0.7


class Window:
    """Measures the line to one neighbour.

    Attributes:
        round_trip_s: the least that any call has taken.
    """

    def __init__(self) -> None:
        self.round_trip_s = math.inf
        self._bytes_per_s = 0.0

    @property
    def is_far(self) -> bool:
        """Whether the line is long enough for a window."""
        return _FAR_S < self.round_trip_s < math.inf

    def on_call(self, seconds: float, update_bytes: int) -> None:
        """Take an answered call that has carried so many bytes of updates."""
        if seconds < self.round_trip_s - _RESOLUTION_S:  # so far, a queue has passed for distance
            self._bytes_per_s *= _FADING
        elif update_bytes:
            rate = update_bytes / max(seconds - self.round_trip_s, _RESOLUTION_S)
            # a busy neighbour makes the line seem thinner than it is
            self._bytes_per_s = max(rate, _FADING * self._bytes_per_s)
        self.round_trip_s = min(self.round_trip_s, seconds)

    def updates(self, nbytes: float) -> int:
        """Return the window for updates of this size; 0 for one at a time."""
        if not (self.is_far and nbytes):
            return 0
        count = int(self._bytes_per_s * self.round_trip_s / nbytes)
        return min(count, 2**WINDOW_BITS - 1) if count >= _LEAST else 0
