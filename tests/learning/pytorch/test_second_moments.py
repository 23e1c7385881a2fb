"""A torch optimizer's second moments, as a task's learner and a joined loop share them."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.durations import Stopwatch
from p2pfl.core.update import moments
from p2pfl.core.update.moments import Tile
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


def tile(array, height, width):
    return Tile(array, slice(0, height), slice(0, width))


def own_means(shared):
    shared.wants_means = True
    shared.merge()
    return moments.decode(np.frombuffer(shared.take_means(), np.uint8))


def page_of(means):
    return bytes(4) + moments.encode(means).tobytes()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_means_are_read_and_mixed_with_their_bias_corrected(dtype):
    model, optimizer = stepped(dtype)
    adam = AdamMoments(lambda: [optimizer], list(model.parameters()))
    tiles, nan = [tile(1, 2, 1), tile(2, 1, 2), tile(3, 1, 1)], np.nan
    np.testing.assert_allclose(adam.means(tiles), [4, 4, 4, nan, nan, nan, 16, 16], rtol=0.01)
    adam.mix(tiles, np.array([0.5, 1.5, 8, 1, 9, 9, 1, 32], np.float32), [0.5, 0.5, 0.25])
    np.testing.assert_allclose(adam.means(tiles), [4, 8, 6, nan, nan, nan, 20, 20], rtol=0.01)


def test_a_tile_changes_only_its_own_moments():
    model, optimizer = stepped()
    adam = AdamMoments(lambda: [optimizer], list(model.parameters()))
    adam.mix([Tile(0, slice(1, 2), slice(1, 3))], np.array([1, 3, 5], np.float32), [0.5])
    second = optimizer.state[model[0].weight]["exp_avg_sq"] / 0.001
    np.testing.assert_allclose(second, [[1, 1, 1], [1, 2, 3]], rtol=1e-4)


def test_a_loop_merges_at_its_hand_over_and_shares_nothing_of_private_layers():
    model, optimizer = stepped()
    learner = LoopLearner(ModuleWeights(model, lambda name: name.startswith("1.")), optimizer, 0)
    np.testing.assert_array_equal(own_means(learner.moments), [np.nan] * 3 + [16] * 2)
    learner.moments.receive_page(page_of(np.full(5, 48, np.float32)))
    state = gossip_state(learner.initial())
    learner.load(state)
    learner.advance(state, 1, None)
    learner._requests.put(None)
    learner.flush(state, 0)
    assert own_means(learner.moments)[-1] == 32


def learner_with(optimizer):
    data = np.eye(4, dtype=np.float32), np.arange(4) % 2
    parts = {"model": lambda: nn.Linear(4, 2), "train_data": lambda: data}
    task = Task(name="t", **parts, test_data=lambda: data, optimizer=optimizer)
    return build_learner(task, swarm="s", seed=0)


def test_a_task_shares_the_moments_of_adamw_and_none_of_sgd():
    assert learner_with("sgd").moments is None
    learner = learner_with("adamw")
    assert np.isnan(own_means(learner.moments)).all()
    learner.step(learner.initial(), 2, None)
    own = own_means(learner.moments)
    learner.moments.receive_page(page_of(64 * own))
    learner.step(learner.initial(), 1, None)
    assert (own_means(learner.moments) >= 16 * own).all()


def test_a_task_counts_the_merge_as_its_cycles_work():
    learner, passes = learner_with("adamw"), []
    learner.moments.merge = lambda: passes.append(1)
    learner.cues.work = Stopwatch(passes.__len__)
    learner.step(learner.initial(), 1, None)
    assert learner.cues.work.seconds == 1
