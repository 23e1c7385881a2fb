"""Whether a member trains at its own usual pace, or at a small part of it.

A device that swaps or runs a backup stays connected and takes a few steps, too few to stop the
others forgetting its data. So each of its counts of steps is held against a quarter of its usual
speed, and what it falls short by is summed, as in Page's CUSUM test (Biometrika, 1954):

    shortfall = max(shortfall + seconds / 4 - steps / usual speed, 0)

A member *lags* while it has a shortfall, and the model of that time may already lack its data. It
is *slow* once the shortfall is as large as after standing still for its patience, and until it has
made that up against half of its usual speed. One that was always slow has no shortfall.

The usual speed counts only up to the observer's own. A fast device that falls to the others' speed,
or waits for them, still holds its own against them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

SLOW_SHARE, _BACK_SHARE = 0.25, 0.5
SLOW_FOR_GOOD_S = 86_400.0
"""After so long, the lower speed is a member's usual one; a backup is over sooner."""


@dataclass(slots=True)
class UsualPace:
    """One member's pace.

    Attributes:
        speed: its mean steps a second when it last kept pace; 0 until that is measured.
        patience_s: how long it may stand still; several of the usual gaps between its counts.
        shortfall_s: in seconds of its usual training.
        slow_since: when it became slow; infinity unless it is.
        count, counted_at: its latest count that was judged, and the observer's running time then.
        heard_at: when that was.
    """

    speed: float = 0.0
    patience_s: float = 0.0
    shortfall_s: float = 0.0
    slow_since: float = math.inf
    count: float = math.inf
    counted_at: float = 0.0
    heard_at: float = -math.inf

    @property
    def is_slow(self) -> bool:
        """Whether it counts as away."""
        return self.slow_since < math.inf

    def judge(self, count: int, running_s: float, speed_max: float, now: float) -> None:
        """Take a count; one that a crash has set back only begins a new measurement.

        Args:
            running_s: for how long the observer has itself kept pace; other time is no evidence.
            speed_max: the observer's own speed.
        """
        steps, seconds = count - self.count, running_s - self.counted_at
        self.count, self.counted_at, self.heard_at = count, running_s, now
        if steps < 0 or not self.speed:
            return
        expected_s = (_BACK_SHARE if self.is_slow else SLOW_SHARE) * seconds
        limit_s = SLOW_SHARE * self.patience_s
        trained_s = steps / min(self.speed, speed_max)
        self.shortfall_s = min(max(self.shortfall_s + expected_s - trained_s, 0), limit_s)
        if now - self.slow_since > SLOW_FOR_GOOD_S:
            self.speed = self.shortfall_s = 0.0
        if not self.shortfall_s:
            self.slow_since = math.inf
        elif self.shortfall_s == limit_s:
            self.slow_since = min(self.slow_since, now)

    def begin_slow(self, speed: float, patience_s: float, now: float) -> None:
        """Take the usual speed of a member that was slow before the observer's restart."""
        self.speed, self.patience_s, self.slow_since = speed, patience_s, now
        self.shortfall_s = SLOW_SHARE * patience_s
