"""Connects the `Meter` of a run by epochs to a program's model and optimizers."""

from __future__ import annotations

from collections.abc import Sequence

from p2pfl.core.parameters import SQRT, Vector
from p2pfl.core.update.optimizer_watch import sample_of_arrays, sample_size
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
    from p2pfl.learning.pytorch.optimizer_watch import Sampler, TorchOptimizerWatch

    sampler = Sampler()

    def sample(names: Sequence[str]) -> Vector:
        tensors = [weights[name.removesuffix(SQRT)] for name in names]
        values = sampler(tensors)
        if names[-1].endswith(SQRT):  # the module holds the variances
            values[-sample_size(tensors[-1].numel()) :] **= 0.5
        return values

    assert contract is not None
    watch = TorchOptimizerWatch(contract.optimizers, contract.parameters)
    contract.steps.listeners.append(watch)
    return Meter(weights.layout, sample, watch)
