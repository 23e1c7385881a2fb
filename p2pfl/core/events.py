"""A node's measurements: events for the journal and counters for its status.

`at` is the node's own clock in seconds; journals add the wall time. Each event is a row and each
field a column. Counters are bounded, because untrusted peers choose their keys.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from p2pfl.core.limits import smoothed

REFUSED = "refused: "
"""Outcome prefix, followed by the reason: a request was refused."""

REJECTED = "rejected: "
"""Outcome prefix, followed by the reason: this node rejected a peer's model or reply."""

ACCEPTED = ("flow", "swap", "catch-up", "caught-up")
"""Outcomes after which a model had, or will have, an effect at one end."""

STALENESS_EDGES = (0.0, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, math.inf)
"""Cycles: an exchange is counted where edge <= staleness < next edge."""

_REASONS = 32
"""Distinct reasons counted per peer; the text of a `WireError` contains peer input."""

_MIN_TIMEOUTS = 3
"""Timeouts without any success that indicate a persistent problem."""


@dataclass(frozen=True, slots=True)
class Started:
    """The node began to run; `resumed` when it continues from a checkpoint."""

    at: float
    node: str
    name: str
    swarm: str
    layout: str
    address: str
    incarnation: int
    age: int
    resumed: bool


@dataclass(frozen=True, slots=True)
class Stopped:
    """The node shut down cleanly."""

    at: float
    reason: str


@dataclass(frozen=True, slots=True)
class Cycle:
    """One training cycle: `steps` local steps that took `seconds` of training."""

    at: float
    cycle: int
    steps: int
    age: int
    own_steps: int
    loss: float
    seconds: float


@dataclass(frozen=True, slots=True)
class Exchanged:
    """One exchange at one end.

    Attributes:
        role: "initiator" or "responder".
        outcome: one of `ACCEPTED`, or cancelled, busy, refused, unreachable, timeout, wire, ...
        weight: the mixing weight that was applied, 0 where nothing was mixed.
        staleness: tau in cycles, as the responder measured it.
        distance: l2 distance of the two models: the flow's norm divided by its weight, or the
            measured distance of a rejected model.
        bytes_in, bytes_out: of payloads.
        seconds: from request to reply at the initiator; time to receive the payload at the
            responder.
        reach: the limit that `distance` exceeded if the model was rejected for it, otherwise 0.
    """

    at: float
    peer: str
    role: str
    outcome: str
    weight: float = 0.0
    staleness: float = 0.0
    distance: float = 0.0
    bytes_in: int = 0
    bytes_out: int = 0
    seconds: float = 0.0
    reach: float = 0.0


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """A member's state changed in this node's view."""

    at: float
    peer: str
    status: str
    incarnation: int
    reason: str


@dataclass(frozen=True, slots=True)
class Fault:
    """A non-fatal error of this node, such as a checkpoint that could not be written."""

    at: float
    kind: str
    detail: str


@dataclass(frozen=True, slots=True)
class Notice:
    """A noteworthy change that is not an error, such as throttling or an incompatible `peer`."""

    at: float
    kind: str
    detail: str
    peer: str | None = None


@dataclass(frozen=True, slots=True)
class Evaluated:
    """An evaluation of the model; `accuracy` is None if the task has none."""

    at: float
    cycle: int
    age: int
    loss: float
    accuracy: float | None
    samples: int
    metrics: Mapping[str, float] = field(default_factory=dict)


Event: TypeAlias = (
    Started | Stopped | Cycle | Exchanged | MemberChanged | Fault | Notice | Evaluated
)


@dataclass(slots=True)
class Counters:
    """The counters of one node; `limit` bounds the number of peers tracked.

    Attributes:
        initiator, responder: exchanges by outcome, at either end.
        faults: our own, by kind.
        by_peer: faults of others, by reason.
        staleness, distance: moving averages over exchanges that moved something.
        staleness_counts: these exchanges, by bins of their staleness (`STALENESS_EDGES`).
        staleness_sum: of all of them, in cycles.
    """

    limit: int
    initiator: Counter[str] = field(default_factory=Counter)
    responder: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    by_peer: dict[str, Counter[str]] = field(default_factory=dict)
    staleness: float = 0.0
    distance: float = 0.0
    staleness_counts: list[int] = field(default_factory=lambda: [0] * (len(STALENESS_EDGES) - 1))
    staleness_sum: float = 0.0

    @property
    def has_only_timeouts(self) -> bool:
        """Whether several exchanges timed out and none has ever succeeded."""
        if self.initiator["timeout"] < _MIN_TIMEOUTS:
            return False
        return not any(
            ended[done] for ended in (self.initiator, self.responder) for done in ACCEPTED
        )

    def exchange(self, role: str, outcome: str, staleness: float, distance: float | None) -> None:
        """Count one end of an exchange; `distance` is None where nothing flowed.

        A non-finite distance (overflow) is skipped, because it would corrupt the mean permanently.
        """
        (self.initiator if role == "initiator" else self.responder)[outcome] += 1
        if distance is not None and math.isfinite(distance):
            self.staleness = smoothed(self.staleness, staleness)
            self.staleness_sum += staleness
            self.distance = smoothed(self.distance, distance)
            place = bisect_right(STALENESS_EDGES, staleness) - 1
            self.staleness_counts[min(max(place, 0), len(self.staleness_counts) - 1)] += 1

    def count_peer_fault(self, peer: str, reason: str) -> None:
        """Count a peer's fault; peers and reasons beyond the limits share an overflow entry."""
        if peer not in self.by_peer and len(self.by_peer) >= self.limit:
            peer = "others"
        reasons = self.by_peer.setdefault(peer, Counter())
        reasons[reason if reason in reasons or len(reasons) < _REASONS else "other"] += 1
