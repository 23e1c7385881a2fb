"""Connects the `Meter` of a run by epochs to a program's model and optimizers."""

from __future__ import annotations

from collections.abc import Sequence

from p2pfl.core.parameters import SQRT, Vector
from p2pfl.core.update.optimizer_watch import sample_of_arrays
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.updates.meter import Meter


def meter_for(learner: LoopLearner) -> Meter:
    """Return one that watches the optimizers until the swarm is closed."""
    weights, contract = learner.weights, learner.contract
    if isinstance(weights, ArrayWeights):
        return Meter(
            weights.layout, lambda names: sample_of_arrays(weights[n] for n in names), None
        )
    from p2pfl.learning.pytorch.optimizer_watch import TorchOptimizerWatch, sample_of

    def sample(names: Sequence[str]) -> Vector:
        return sample_of(
            [
                weights[n.removesuffix(SQRT)].sqrt() if n.endswith(SQRT) else weights[n]
                for n in names
            ]
        )

    assert contract is not None
    watch = TorchOptimizerWatch(contract.optimizers, contract.parameters)
    contract.steps.listeners.append(watch)
    return Meter(weights.layout, sample, watch)
