"""The guard: it finds updates that are suddenly far longer than usual, and halves the trust ratio.

Such spikes show a rate near the highest that the model bears, and come before it diverges. New data
cause them too, so the usual length follows them, and the ratio grows back while updates stay calm.

Where data differ and exchanges are rare, each moves the model far, and the next updates take some
of that back. So an update is no spike if mixing has just moved the model farther. A model that
diverges is still found, since it also has spikes between exchanges, and some outgrow its flows.

The guard reads only movements, so it needs no loss, which a loop may not give. A rising loss
would also show the trouble too late. It keeps nothing over a restart: it settles within a few
cycles, and the saved momentum is already bounded.
"""

from __future__ import annotations

import math

SPIKE = 2.0
"""An update is a spike if it is so many times as long as usual."""
RECOVERY_CYCLES = 100
"""The share doubles in so many cycles."""
SHARE_MIN = 1 / 32
"""The momentum hardly acts at this share, and a lower one would only delay the recovery."""
_SMOOTHING, _SETTLED_CYCLES = 0.15, 5


class SpikeGuard:
    """Watches the updates of the cycles in which the momentum acts.

    Attributes:
        share: of the trust ratio that is in force.
    """

    def __init__(self) -> None:
        self.share = 1.0
        self._cycles = 0
        self._length = self._steps = self._mixed = 0.0

    def forget_updates(self) -> None:
        """Call while the node trains alone; its updates shrink as it fits its own data."""
        self._cycles = 0

    def on_update(self, length: float, steps: int, mixed: float = 0.0) -> float:
        """Record an update of so many steps; return the share of it that would be no spike.

        Args:
            length: its l2 norm, divided by the learning rate.
            mixed: likewise, that of the flows since the previous update. Those that came during
                the steps act on the next update, so they count for both.
        """
        self.share = min(self.share * 2 ** (1 / RECOVERY_CYCLES), 1.0)
        mixed, self._mixed = max(mixed, self._mixed), mixed
        if not (0 < length < math.inf and steps):
            return 1.0
        self._cycles += 1
        calm = length  # a spike counts only up to the limit, or it would hide the next
        if self._cycles > _SETTLED_CYCLES:
            calm = min(length, max(SPIKE * self._length * max(steps / self._steps, 1), mixed))
        if calm < length:
            self.share = max(self.share / 2, SHARE_MIN)
        weight = max(_SMOOTHING, 1 / self._cycles)
        self._length += weight * (calm - self._length)
        self._steps += weight * (steps - self._steps)
        return calm / length
