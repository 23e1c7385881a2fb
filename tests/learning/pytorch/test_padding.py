"""The row of an embedding's `padding_idx` stays zero in gossip, unless the task trains it."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl.config import NodeConfig
from p2pfl.sim.world import World
from tests.learning.pytorch.test_learner import delta, learner

IDS = np.arange(30) % 20


def embedding(*, is_tied=False, sparse=False, seed=0):
    def model():
        return nn.Sequential(nn.Linear(4, 20), nn.Embedding(20, 4, padding_idx=2, sparse=sparse))

    def step(net, batch):
        x = net[1](batch[0])
        return cross_entropy(x @ net[1].weight.T if is_tied else net[0](x), batch[1])

    return learner(model, lambda: (IDS, IDS), step=step, seed=seed)


@pytest.mark.parametrize(
    ("options", "zeros"),
    [({}, [slice(108, 112)]), ({"sparse": True}, [slice(108, 112)]), ({"is_tied": True}, [])],
)
def test_a_row_of_padding_is_held_only_while_it_gets_no_gradient(options, zeros):
    made = embedding(**options)
    delta(made)
    assert made.cues.zeros == zeros


def test_the_rounding_of_a_codec_does_not_stay_in_it():
    train = {"cycle_min_s": 1.0, "steps_max": 2}
    world = World(
        seed=1,
        names="ab",
        config=NodeConfig(gossip={"codec": "near"}, train=train, seal=False),
        learner=lambda place, _: embedding(seed=place),
        step_s=[0.01] * 2,
        recorder=SimpleNamespace(record=lambda *_: None, on_down=lambda _: None),
        is_stepwise=True,
    )

    async def story():
        for host in world.hosts:
            world.start(host)
        await asyncio.sleep(8)
        for state in (host.node.state for host in world.hosts):
            assert state.mixes
            np.testing.assert_array_equal(state.weights.read()[108:112], 0)
            np.testing.assert_array_equal(state.swarm_model()[108:112], 0)

    world.play(story)
