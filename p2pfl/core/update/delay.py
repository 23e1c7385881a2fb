"""Staleness by delay: what changes when a node's round trips take several cycles.

A node's *delay* is the median round trip of its exchanges, in its own cycles.

- Flows then arrive less often than cycles end. Momentum, which is otherwise on only in a cycle
  that follows a flow, stays on for one delay after it.
- Momentum then acts on old information, and a long memory would make the models oscillate. So
  beta is lowered, although that slows down the start (`benchmarks/beta.py`).
"""

from __future__ import annotations

import math

from p2pfl.config import GossipConfig

DELAY_MAX = 25.0
"""In cycles. It limits how long momentum outlasts a flow, and keeps the cap of beta above 1/2."""
DAMPING = 0.1
"""1 - beta is at least this, times the root of the delay."""


class Delay:
    """The delay of one node; `gossip.staleness_exponent = 0` ignores it."""

    def __init__(self, config: GossipConfig) -> None:
        self._long_cycles = max(config.fresh_cycles, 1)
        self._is_on = config.staleness_exponent > 0
        self._cycles = 0.0
        self._cycles_without_flow = math.inf

    def measure(self, round_trip_s: float, cycle_s: float) -> None:
        """Record the median round trip and the mean cycle time; each is 0 while unknown."""
        if self._is_on and cycle_s > 0:
            self._cycles = round_trip_s / cycle_s

    def on_cycle(self, *, has_mixed: bool) -> None:
        """Record whether a flow arrived during a cycle."""
        self._cycles_without_flow = 0 if has_mixed else self._cycles_without_flow + 1

    def on_replaced(self) -> None:
        """The weights were replaced, so earlier flows no longer count."""
        self._cycles_without_flow = math.inf

    @property
    def is_between_flows(self) -> bool:
        """Whether the delay is long, and explains why no flow has arrived since the last one."""
        return self._is_long and self._cycles_without_flow < min(self._cycles, DELAY_MAX)

    def damped(self, beta: float) -> float:
        """Return the momentum's beta, lowered as far as the delay requires."""
        if not self._is_long:
            return beta
        return min(beta, 1 - DAMPING * math.sqrt(min(self._cycles, DELAY_MAX)))

    @property
    def _is_long(self) -> bool:
        return self._cycles > self._long_cycles
