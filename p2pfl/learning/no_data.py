"""The learner of a member without data, which knows of the model only its digest and size."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from p2pfl.core.parameters import Entry, Layout, Vector
from p2pfl.errors import LearnerError
from p2pfl.ports import Evaluation, Learner, Update

WEIGHTS = "weights of a member without data"
"""The name of the one array that stands for all of the model's."""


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
    return OpaqueLayout((Entry(WEIGHTS, (values,)),), known_digest=digest)


class NoData(Learner):
    """Never trains or evaluates; the node takes its first model from a peer."""

    has_data = False
    evaluation_steps = None
    summary = "no data here: this member mixes and keeps the model, and never trains"

    def __init__(self, layout: Layout) -> None:
        self.layout = layout

    def initial(self) -> Vector:
        """Zeros, which are never mixed."""
        return np.zeros(self.layout.size, np.float32)

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Never called."""
        raise LearnerError("a member without data cannot train")

    def evaluate(self, weights: Vector) -> Evaluation:
        """Never called."""
        raise LearnerError("a member without data cannot evaluate")
