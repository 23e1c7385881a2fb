"""The events that a node writes to its journal.

`at` is the node's own clock in seconds; journals add the wall time. Each event is a row and each
field a column.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import field
from enum import StrEnum
from typing import Literal, NewType

from p2pfl.core.wire.messages import Reason
from p2pfl.support.frozen import frozen


class Outcome(StrEnum):
    """How an exchange can end. Journals, the status and the metrics hold the values."""

    FLOW = "flow"
    """Both ends moved their models towards each other."""
    SWAP = "swap"
    """The peer's model was stored for robust aggregation."""
    CATCH_UP = "catch-up"
    """The initiator was far behind, and was sent the responder's model."""
    CAUGHT_UP = "caught-up"
    """The responder was far behind, and copied the initiator's model."""
    BUSY = "busy"
    """The responder could not take another exchange."""
    CANCELLED = "cancelled"
    """The responder did not apply the exchange, and never will."""
    REPLACED = "replaced"
    """The initiator's model was replaced while the reply was in flight."""
    MISMATCHED = "mismatched"
    """The reply was for another request."""
    IGNORED = "ignored"
    """The peer uses another fault model."""
    REPEATED = "repeated"
    """The request or the reply was a duplicate."""
    UNREACHABLE = "unreachable"
    """The request did not get to the peer."""
    TIMEOUT = "timeout"
    """No reply came in time; the request may have taken effect."""
    WIRE = "wire"
    """The reply could not be decoded."""
    MALFORMED = "malformed"
    """The reply's type does not answer the request."""
    MISFIT = "misfit"
    """The reply's payload has the wrong size."""
    ERROR = "error"
    """The transport raised another `PeerError`."""
    REFUSED = "refused"
    """The responder refused the request; see `refused`."""
    REJECTED = "rejected"
    """This node rejected the peer's model or reply; see `rejected`."""


ACCEPTED = (Outcome.FLOW, Outcome.SWAP, Outcome.CATCH_UP, Outcome.CAUGHT_UP)
"""Outcomes after which a model had, or will have, an effect at one end."""

Refusal = NewType("Refusal", str)
"""`Outcome.REFUSED` or `Outcome.REJECTED` with its reason, as in "refused: shape"."""

REFUSED = f"{Outcome.REFUSED}: "
"""Outcome prefix, followed by the reason: a request was refused."""

REJECTED = f"{Outcome.REJECTED}: "
"""Outcome prefix, followed by the reason: this node rejected a peer's model or reply."""


def refused(reason: Reason) -> Refusal:
    """The outcome of a request that was refused for `reason`."""
    return Refusal(f"{REFUSED}{reason}")


def rejected(reason: Reason) -> Refusal:
    """The outcome of a model or reply that this node rejected for `reason`."""
    return Refusal(f"{REJECTED}{reason}")


FaultKind = Literal[
    "training",
    "evaluation",
    "data",
    "checkpoint",
    "unresolved",
    "too-few",
    "bug",
    "rule",
    "journal",
    "evidence",
    "copied",
    "name",
]
"""The kinds of a node's own non-fatal errors."""

FALL, CHANCE = "score-fell", "at-chance"
"""The kinds of notice that warn of a model's score."""
OVERLOADED = "overloaded"
"""The kind of notice of a node that stands still for most of the time; a start has one at most."""

STALENESS_EDGES = (0.0, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, math.inf)
"""Cycles: an exchange is counted where edge <= staleness < next edge."""


@frozen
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


@frozen
class Stopped:
    """The node shut down cleanly."""

    at: float
    reason: str


@frozen
class Cycle:
    """One training cycle: `steps` local steps that took `seconds` of training."""

    at: float
    cycle: int
    steps: int
    age: int
    own_steps: int
    loss: float
    seconds: float


@frozen
class Exchanged:
    """One exchange at one end.

    Attributes:
        role: "initiator" or "responder".
        outcome: the value of an `Outcome`, or a `Refusal`.
        weight: the mixing weight that was applied, 0 where nothing was mixed.
        staleness: tau in cycles, as the responder measured it. If the own model has caught up in
            part, the cycles that it had missed; it has then kept the share 1 - `weight`.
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


@frozen
class MemberChanged:
    """A member's state changed in this node's view."""

    at: float
    peer: str
    status: str
    incarnation: int
    reason: str


@frozen
class Fault:
    """A non-fatal error of this node, such as a checkpoint that could not be written."""

    at: float
    kind: str
    detail: str


@frozen
class Notice:
    """A noteworthy change that is not an error, such as throttling or an incompatible `peer`."""

    at: float
    kind: str
    detail: str
    peer: str | None = None


@frozen
class Evaluated:
    """An evaluation of the model; `accuracy` is None if the task has none."""

    at: float
    cycle: int
    age: int
    loss: float
    accuracy: float | None
    samples: int
    metrics: Mapping[str, float] = field(default_factory=dict)


Event = Started | Stopped | Cycle | Exchanged | MemberChanged | Fault | Notice | Evaluated
