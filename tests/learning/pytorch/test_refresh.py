"""A loop takes in what was mixed, between two hand-overs."""

from itertools import count

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.cycle.cues import LoopPlan
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.loop.background.learner import LoopLearner, Timing
from tests.core.world import gossip_state


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_peers_update_reaches_the_loop_and_is_not_handed_back(dtype):
    model = nn.Sequential(nn.Linear(1100, 1000), nn.BatchNorm1d(2)).to(dtype)
    weight = nn.init.zeros_(model[0].weight).detach()
    now = 0.0
    learner = LoopLearner(ModuleWeights(model), None, 0, Timing(clock=lambda: now))
    learner.has_peers = True
    state = gossip_state(learner.initial())
    learner.load(state)

    def step():
        nonlocal now
        now += 100
        weight.add_(1)
        learner.advance(state, 1, None)

    learner._requests.put(None)
    step()
    update = learner.step(state.x, 1, None)
    for _ in state.apply(update.delta, update.steps, 1.0, state.lineage):
        pass
    state.x[:] += 8
    state.mixes += 1
    learner.cues.on_flow(b"")
    learner.cues.plan = LoopPlan(least_s=1000)
    learner._requests.put(None)
    step()
    step()
    assert (weight == 3 + 8).all()

    learner.flush(state, 0)
    delta = learner.step(state.x, 1, None).delta
    assert (delta[: weight.numel()] == 2).all()
    assert not np.any(delta[weight.numel() :]), "biases and statistics have learnt nothing"
    assert (weight == 11).all()


def test_each_update_states_only_the_push_of_its_own_cycle():
    timing = Timing(clock=count(step=100).__next__)
    learner = LoopLearner(ModuleWeights(nn.Linear(2, 1)), None, 0, timing)
    learner.has_peers = True
    state = gossip_state(learner.initial())
    learner.load(state)
    push, pushed = np.ones_like(state.x), []
    learner._requests.put(push)
    for _ in range(4):
        learner.advance(state, 1, None)
        update = learner.step(state.x, 1, push)
        list(state.apply(update.delta, update.steps, 1.0, state.lineage))
        learner.schedule.peak = 1.0
        pushed.append(update.pushed)
    assert pushed[1:] == [1, 1, 1]
