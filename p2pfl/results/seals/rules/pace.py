"""How often a swarm seals when nobody asks for it: often at first, and always at little cost.

It goes by local steps, since a cycle has fewer of them on a busy machine.
"""

from __future__ import annotations

import math

from p2pfl.core.durations import CostPause
from p2pfl.core.results.provenance import SETTLING_STEPS

_EVERY_STEPS_MIN, _EVERY_STEPS_MAX = 500, 60_000
_EVERY_SHARE = 0.1
"""Between those bounds, this share of the steps since the sites came together."""
COST_SHARE = 0.08
"""Of a node's bytes and of its time, that sealing may take."""
ROUND_BYTES = 100_000
"""What the requests that spread one round's statements cost a node, besides their content."""


class SealPace:
    """The pace of one node's proposals.

    Attributes:
        together_since: its count of steps when the present sites came together.
    """

    def __init__(self, steps: int) -> None:
        self.together_since = steps
        self._proposed_at = -math.inf
        self._bytes_due = 0.0
        self._time_due = -math.inf
        self._pause = CostPause(1 / COST_SHARE)

    def on_new_company(self, steps: int) -> None:
        """Other sites are here now. Their first seal does not wait for earlier ones to be paid."""
        self.together_since = steps
        self._bytes_due = 0.0

    def is_settled(self, steps: int) -> bool:
        """Whether the present sites have trained together for long enough."""
        return steps - self.together_since >= SETTLING_STEPS

    def is_due(self, steps: int, traffic_bytes: float, now: float) -> bool:
        """Whether to propose, given this node's steps and bytes so far."""
        every = _EVERY_SHARE * (steps - self.together_since)
        every = min(max(every, _EVERY_STEPS_MIN), _EVERY_STEPS_MAX)
        is_paid = traffic_bytes >= self._bytes_due and now >= self._time_due
        return is_paid and self.is_settled(steps) and steps - self._proposed_at >= every

    def on_proposal(self, steps: int, traffic_bytes: int, cost_bytes: int) -> None:
        """A seal is begun that will cost a node about so many bytes."""
        self._proposed_at = steps
        self._bytes_due = traffic_bytes + cost_bytes / COST_SHARE

    def on_further_draft(self, cost_bytes: int) -> None:
        """The seal that is begun takes one more round, which costs about so many bytes."""
        self._bytes_due += cost_bytes / COST_SHARE

    def on_work(self, began: float, now: float) -> None:
        """The learner was busy with a candidate."""
        self._time_due = max(self._time_due, began) + self._pause.record(now - began)
