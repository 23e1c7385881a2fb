"""Estimates for how many members a shared line is large enough.

Each member's part of the line falls with the square of the members. Below some rate, further
members cost more in late and small updates than their data bring (`benchmarks/crowd.py`).
"""

from __future__ import annotations

import math
from collections import deque

_STEPS = 25
"""A useful update should reach all neighbours within so many steps."""
_READINGS = 2
"""So many updates in a row must be too slow, since a single one may have met other traffic."""


class Capacity:
    """Compares the rate at which a member's updates leave with the rate that it needs.

    Args:
        useful_bytes: the size of an update that carries most of the movement since the last.
    """

    def __init__(self, useful_bytes: int) -> None:
        self._useful_bytes = useful_bytes
        self._rates = deque([math.inf], _READINGS)
        self._allowed_s = math.inf

    def record(self, bytes_per_s: float, step_s: float, period_s: float) -> None:
        """Take the rate of an update to each neighbour; infinite if the line had room for more."""
        self._rates.append(bytes_per_s)
        self._allowed_s = max(_STEPS * step_s, period_s)

    def warning(self, members: int) -> str:
        """Say that the line is too small for so many members, and what helps; else nothing."""
        share = min(max(self._rates) * self._allowed_s / self._useful_bytes, 1.0)
        served = max(round(0.5 + math.sqrt(0.25 + share * members * (members - 1))), 2)
        if served >= members:
            return ""
        return (
            f"the line is too small for {members} members, and would serve about {served}: each "
            "sends to all others, so their updates are small and late, and the model may end "
            f"worse than with fewer. Use fewer devices, a line {1 / share:.1f} times as fast, "
            "larger batches, or fewer trained values, as with LoRA"
        )
