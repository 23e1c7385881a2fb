"""Why a node's model is replaced, and what outlasts that.

`Replica.replace_model` is the one function that replaces a model. Whatever the reason, it discards
all that was computed from the old weights: the flows and the update under way, what the stages of
the update rule have learnt, and the teacher of absent members' classes. The node's own counts, its
optimizer and what it knows of the members always stay. The rest depends on the reason, as `KEPT`
says.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Cause(Enum):
    """The reason for a replacement."""

    NEWCOMER = auto()
    """The own model has hardly trained, is of another training than a peer's, or is unsound."""
    CATCH_UP = auto()
    """A peer's model has gone on with the same training, while this node slept or was off."""
    ROLLBACK = auto()
    """The weights have overflowed or made steps fail, and the last sound ones return."""
    RESTORE = auto()
    """An operator has chosen a model at this node."""
    PEERS_RESTORE = auto()
    """A peer's model has a higher generation, so it goes back to a restore elsewhere."""
    COMMON_MODEL = auto()
    """A run by epochs or a lockstep puts in the model that all its members hold."""

    @property
    def is_peers_model(self) -> bool:
        """Whether gossip has brought the model, and with it an origin."""
        return self in (Cause.NEWCOMER, Cause.CATCH_UP, Cause.PEERS_RESTORE)


class Kept(NamedTuple):
    """What a replacement leaves in place.

    Attributes:
        mean: the estimate of the swarm's mean, if it has most of the new model's training. Without
            it the node serves one peer's weights, which lean to that peer's data.
        scores: the latest scores, and the finding that the swarm learns nothing more.
        offsets: by which BatchNorm is corrected. They are the data's, so they fit any model of the
            same training. The distance to the new model is never added to them.
    """

    mean: bool
    scores: bool
    offsets: bool


KEPT = {
    Cause.NEWCOMER: Kept(mean=False, scores=True, offsets=False),
    Cause.CATCH_UP: Kept(mean=True, scores=True, offsets=True),
    Cause.ROLLBACK: Kept(mean=False, scores=True, offsets=False),
    Cause.RESTORE: Kept(mean=False, scores=False, offsets=False),
    Cause.PEERS_RESTORE: Kept(mean=False, scores=False, offsets=False),
    Cause.COMMON_MODEL: Kept(mean=False, scores=True, offsets=False),
}
