"""What `RunningNode.events()` yields, and the `Peer` that those events name."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Peer:
    """Another member of the swarm. Two are equal if they have the same id.

    Attributes:
        id: 32 hex digits, which stay the same across restarts.
        name: the label that the peer gives itself; it need not be unique.
        address: `host:port`; None if the peer is known only through a relay.
        has_data: False for a member that never trains, such as a relay.
    """

    id: str = field(repr=False)
    name: str = field(compare=False)
    address: str | None = field(compare=False)
    has_data: bool = field(compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class PeerJoined:
    """A member has joined or returned, or was already there when the reader subscribed."""

    peer: Peer


@dataclass(frozen=True, slots=True)
class PeerLeft:
    """A member is gone; `is_graceful` if it said so, and was not lost to a crash or partition."""

    peer: Peer
    is_graceful: bool


@dataclass(frozen=True, slots=True)
class Exchanged:
    """This node and a peer have exchanged their models by gossip.

    Attributes:
        staleness: the delay of the caller's model, in training cycles. If this node's own model
            was stale and has caught up in part, the cycles that it had missed.
        weight: the mixing weight, which is the share of the way to the other model. Both figures
            are 0 if no models were averaged here, as when a newcomer's is replaced.
        outcome: "flow" if both models were averaged, "swap" in robust mode, and "catch-up" or
            "caught-up" if the model of the caller or of the responder was far behind.
    """

    peer: Peer
    staleness: float
    weight: float
    outcome: str


@dataclass(frozen=True, slots=True)
class Scored:
    """The node has evaluated its model on its test data; `accuracy` is None without classes."""

    accuracy: float | None
    loss: float
    metrics: Mapping[str, float]
    cycle: int


@dataclass(frozen=True, slots=True)
class ModelChanged:
    """`RunningNode.model()` gives a model of another name from now on, for this reason."""

    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class MayHaveForgotten:
    """The served model may have lost what only the absent members of these names taught it.

    An event without names says that this is over.
    """

    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Missed:
    """The reader was too slow, so the oldest events were dropped; `counts` has them by class."""

    counts: Mapping[type[Event], int]


@dataclass(frozen=True, slots=True)
class Stopped:
    """The node has ended, with an `error` if it has failed. This is always the last event."""

    reason: str
    error: BaseException | None = None


Event = (
    PeerJoined | PeerLeft | Exchanged | Scored | ModelChanged | MayHaveForgotten | Missed | Stopped
)
