"""How far the updates of two nodes move their model, where a gain stands in for momentum."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.parameters import LARGE_VALUES, SQRT, Entry, Layout
from p2pfl.core.update.gain import GAIN, beside_gain
from p2pfl.core.wire.messages import Probe
from p2pfl.ports import Update
from tests.node.swarm import Quadratic, virtual


class Steady(Quadratic):
    """A loop with a large model and Adam, whose every step adds 1 to every value."""

    is_loop = True
    evaluation_steps = None
    moments = object()

    @property
    def layout(self):
        statistics = Entry("norm.running_mean", (1,)), Entry("norm.running_var" + SQRT, (1,))
        return Layout((Entry("weight", (LARGE_VALUES - 1,)), *statistics))

    def step(self, weights, steps, drift):
        return Update(np.full_like(weights, steps), steps, 0.0, 1.0)


def gain_and_beta_after_a_mix(node):
    rule, delta = node.state.rule, np.zeros_like(node.state.x)
    neighbours = node.initiator.neighbours()
    rule.scale(delta, node.layout, node.peers, neighbours, node.state.mixes + 1)
    return rule.factors.gain, rule.factors.beta


@pytest.mark.parametrize(
    ("names", "train", "expected"),
    [(["a1", "b2"], {}, GAIN), (["a1"], {}, 1), (["a1", "b2"], {"momentum": 0}, 1)],
)
@virtual
async def test_only_a_swarm_with_default_momentum_moves_farther_than_its_steps(
    swarm, names, train, expected
):
    train = {"cycle_min_s": 2, "share_moments": False, "drift_correction": False, **train}
    start = np.zeros(LARGE_VALUES + 1, np.float32)
    states = [swarm.start(name, Steady(start), train=train).state for name in names]

    async def position_and_steps():
        await asyncio.sleep(5)
        return np.sum([(*state.x[-3:], state.own_steps) for state in states], axis=0)

    before = await position_and_steps()
    moved, *statistics, steps = await position_and_steps() - before
    assert moved / steps == pytest.approx(expected, rel=0.01)
    assert statistics == pytest.approx([steps, steps], rel=0.01)
    assert all(state.momentum.drift is None for state in states)


@virtual
async def test_beside_a_node_of_release_0_2_there_is_momentum_and_no_gain(swarm):
    train = {"cycle_min_s": 2, "share_moments": False}
    start = np.zeros(LARGE_VALUES + 1, np.float32)
    new = swarm.start("a1", Steady(start), train=train)
    swarm.start("b2", Steady(start), train=train).rpc.announced = 0
    await asyncio.sleep(5)
    assert gain_and_beta_after_a_mix(new) == (1.0, 0.5)


@pytest.mark.parametrize("members", [2, 3, 10])
def test_gain_and_momentum_together_lengthen_steps_less_than_momentum_alone(members):
    assert GAIN / (1 - beside_gain(1 - 1 / members)) == pytest.approx(0.75 * members)


@virtual
async def test_an_unanswered_request_does_not_make_a_peer_one_of_release_0_2(swarm):
    train = {"cycle_min_s": 2, "share_moments": False}
    start = np.zeros(LARGE_VALUES + 1, np.float32)
    node, peer = (swarm.start(name, Steady(start), train=train) for name in ("a1", "b2"))
    await asyncio.sleep(5)
    swarm.network.links.partition([node.transport.address], [peer.transport.address])
    assert (await node.rpc.call(peer.id, Probe(), 0.1, extensions={"any": b""})).packet is None
    assert gain_and_beta_after_a_mix(node) == (GAIN, 0.0)
