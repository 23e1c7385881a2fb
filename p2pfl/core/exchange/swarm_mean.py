"""A running estimate of the mean of the swarm's models, which needs no traffic."""

from __future__ import annotations

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.parts import Part, Step, Values

YOUTH = 6.0
RATE_MIN = 0.05


class SwarmMean:
    """The estimate of one node.

    Attributes:
        weights: (d,) float32; None until the node has mixed.
    """

    def __init__(self) -> None:
        self.weights: Vector | None = None
        self._seen = 0.0

    def watch(
        self, step: Step, x: Vector, part: bytes, weight: float, share: float, ages: tuple[int, int]
    ) -> Step:
        """Return the step of a flow of this weight into a part of x, and learn from it."""
        if not weight > 0:
            return step
        if self.weights is None:
            self.weights = x.copy()
        own: Values = Part(x, part) if part else x
        mean: Values = Part(self.weights, part) if part else self.weights
        rate = max(YOUTH / (YOUTH + self._seen), RATE_MIN)
        self._seen += own.size / x.size

        def watching(at: slice) -> bool:
            before = own[at].copy()
            flows = step(at)
            mean[at] += rate * (before + share / weight * (own[at] - before) - mean[at])
            return flows

        return watching
