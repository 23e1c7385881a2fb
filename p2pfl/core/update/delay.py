"""Keeps momentum on while a flow is under way, where round trips take several cycles.

A node's *delay* is the median round trip of its exchanges, in its own cycles. If it is long, flows
arrive less often than cycles end. Momentum, which is otherwise on only in a cycle that follows a
flow, then stays on for one delay after it.
"""

from __future__ import annotations

import math

from p2pfl.config import GossipConfig

DELAY_MAX = 25.0
"""In cycles. It limits how long momentum outlasts a flow."""


class Delay:
    """The delay of one node; it is long beyond `gossip.fresh_cycles`."""

    def __init__(self, config: GossipConfig) -> None:
        self._long_cycles = max(config.fresh_cycles, 1)
        self._cycles = 0.0
        self._cycles_without_flow = math.inf

    def measure(self, round_trip_s: float, cycle_s: float) -> None:
        """Record the median round trip and the mean cycle time; each is 0 while unknown."""
        if cycle_s > 0:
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
        is_long = self._cycles > self._long_cycles
        return is_long and self._cycles_without_flow < min(self._cycles, DELAY_MAX)
