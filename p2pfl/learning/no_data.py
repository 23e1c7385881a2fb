"""The learner of a member without data, which knows of the model only its digest and size."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from p2pfl.core.parameters import OPAQUE, Entry, Layout, Vector
from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.errors import LearnerError
from p2pfl.ports import Evaluation, Learner, Update


@dataclass(frozen=True)
class OpaqueLayout(Layout):
    """The layout of a model whose arrays are unknown; make it with `opaque_layout`."""

    known_digest: str = ""

    @property
    def digest(self) -> str:
        """That of the real layout."""
        return self.known_digest


def opaque_layout(digest: str, values: int) -> Layout:
    """The layout with this digest and number of values."""
    return OpaqueLayout((Entry(OPAQUE, (values,)),), known_digest=digest)


class NoData(Learner):
    """Never trains or evaluates; the node takes its first model from a peer."""

    has_data = False
    evaluation_steps = None

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        model = f"{layout.size:,} weights, structure {layout.digest}"
        if layout.digest == NO_MODEL:
            model = "none yet; it takes that of the first node to call"
        self.summary = f"{model}; this member mixes and keeps it, and never trains"

    def initial(self) -> Vector:
        """Zeros, which are never mixed."""
        return np.zeros(self.layout.size, np.float32)

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Never called."""
        raise LearnerError("a member without data cannot train")

    def evaluate(self, weights: Vector) -> Evaluation:
        """Never called."""
        raise LearnerError("a member without data cannot evaluate")
