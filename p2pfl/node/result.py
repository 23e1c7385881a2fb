"""What `Node.result` returns: the model that users get, with all that may be said beside it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.core.parameters import Vector
from p2pfl.core.results.listing import Listing, Unsealed
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.results.score import Score
from p2pfl.gossip.rules.exchange import GossipState


@dataclass(frozen=True, slots=True)
class Result:
    """A node's result at one moment; making one copies and reads no weights.

    Attributes:
        name: as `p2pfl export --model` takes it.
        reason: why it is this model.
        read: returns `weights`.
    """

    name: str
    reason: str
    provenance: Provenance
    read: Callable[[], Vector]

    @property
    def weights(self) -> Vector:
        """(d,) float32; may be read from a file, or be the node's array, so copy it to keep it."""
        return self.read()

    @property
    def age(self) -> int:
        """The local steps in it."""
        return self.provenance.age

    @property
    def score(self) -> Score | None:
        """Its score on this node's test data; for a model that still changes, see `Score.age`."""
        return self.provenance.score


def without_kept_models(state: GossipState) -> Result:
    """Return the result of a node that has only its mean and its own model."""
    latest = Provenance(0.0, state.age, has_mean=state.has_mean)
    return Result(*Listing([]).choose(Unsealed(latest)), state.swarm_model)
