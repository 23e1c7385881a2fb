"""A torch optimizer's second moments, as a task's learner and a joined loop share them."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.update import moments
from p2pfl.learning.pytorch.second_moments import AdamMoments
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.learning.task import Task, build_learner
from p2pfl.loop.background.learner import LoopLearner
from tests.core.world import gossip_state


def stepped(dtype=torch.float32):
    """Layers of 6, 2, 2 and 1 values after one step with the gradients 1, 2, none and 4."""
    model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1)).to(dtype)
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter, gradient in zip(model.parameters(), (1, 2, None, 4), strict=True):
        parameter.grad = gradient and torch.full_like(parameter, gradient)
    optimizer.step()
    return model, optimizer


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_moments_are_read_and_averaged_across_parameters_with_their_bias_corrected(dtype):
    model, optimizer = stepped(dtype)
    adam = AdamMoments(lambda: [optimizer], list(model.parameters()))
    nan = np.nan
    np.testing.assert_allclose(adam.read(slice(5, 11)), [1, 4, 4, nan, nan, 16], rtol=0.01)
    adam.average(slice(5, 11), np.array([3, nan, 0, 9, 9, 32], np.float32))
    np.testing.assert_allclose(adam.read(slice(4, 11)), [1, 2, 4, 2, nan, nan, 24], rtol=0.01)


def test_peers_without_gradients_cannot_make_a_step_longer_than_the_rate():
    model, optimizer = stepped()
    adam = AdamMoments(lambda: [optimizer], list(model.parameters()))
    for _ in range(30):
        adam.average(slice(0, 6), np.zeros(6, np.float32))
    first = optimizer.state[model[0].weight]["exp_avg"].numpy().ravel()
    np.testing.assert_allclose(first / np.sqrt(adam.read(slice(0, 6))), 1, rtol=0.01)


def test_a_loop_merges_at_its_hand_over_and_shares_nothing_of_private_layers():
    model, optimizer = stepped()
    learner = LoopLearner(ModuleWeights(model, lambda name: name.startswith("1.")), optimizer, 0)
    assert moments.decode(learner.moments.codes(slice(0, 3)))[2] == 16
    learner.moments.receive(2, moments.encode(np.array([48], np.float32)))
    state = gossip_state(learner.initial())
    learner.load(state)
    learner.advance(state, 1, None)
    learner._requests.put(None)
    learner.flush(state, 0)
    assert moments.decode(learner.moments.codes(slice(2, 3))) == [32]


def test_a_task_shares_the_moments_of_adamw_and_none_of_sgd():
    def learner_with(optimizer):
        data = np.eye(4, dtype=np.float32), np.arange(4) % 2
        parts = {"model": lambda: nn.Linear(4, 2), "train_data": lambda: data}
        task = Task(name="t", **parts, test_data=lambda: data, optimizer=optimizer)
        return build_learner(task, swarm="s", seed=0)

    assert learner_with("sgd").moments is None
    learner = learner_with("adamw")
    whole = slice(0, learner.layout.size)
    assert not learner.moments.codes(whole).any()
    learner.step(learner.initial(), 2, None)
    own = learner.moments.codes(whole)
    learner.moments.receive(0, own + 12)
    learner.step(learner.initial(), 1, None)
    assert (learner.moments.codes(whole) >= own + 8).all()
