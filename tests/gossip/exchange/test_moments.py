"""Shared second moments and drift correction between whole nodes."""

import asyncio

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.update.moments import SMALL_PAGE_MAX
from p2pfl.core.wire.capabilities import Capability
from p2pfl.gossip.exchange.moments import MOMENTS_EXTENSION
from tests.core.update.test_moments import Optimizer
from tests.node.swarm import FAST, NAMES, Quadratic, TransportProxy, targets, virtual

CORRECTING = FAST | {"drift_correction": True}


class WithMoments(Quadratic):
    """Its moments change only by sharing."""

    def __init__(self, target, second):
        super().__init__(target)
        optimizer = Optimizer(np.full(target.size, second))
        self.second, self.moments = optimizer.second, optimizer.shared

    def step(self, *args):
        self.moments.merge()
        return super().step(*args)


class Listening(TransportProxy):
    def __init__(self, inner):
        super().__init__(inner)
        self.sent = []

    async def request(self, address, packet, *args):
        self.sent.append(packet)
        return await self.inner.request(address, packet, *args)


def pages_sent_by(node):
    return [page for one in node.transport.sent if (page := one.extensions.get(MOMENTS_EXTENSION))]


def unlike_learners(size=10):
    return [WithMoments(t, v) for t, v in zip(targets(2, size), (1, 64), strict=True)]


@pytest.mark.parametrize("size", [100, 5000])
@virtual
async def test_moments_meet_in_between(swarm, size):
    learners = unlike_learners(size)
    for name, learner in zip(NAMES, learners, strict=False):
        swarm.start(name, learner)
    await asyncio.sleep(5)
    ours, theirs = (learner.second.mean() for learner in learners)
    assert 8 < ours < 56
    assert ours == pytest.approx(theirs, rel=0.5)


@virtual
async def test_a_peer_with_small_headers_gets_short_pages(swarm):
    ours, theirs = unlike_learners(200_000)
    node = swarm.start("a1", ours, around=Listening)
    swarm.start("b2", theirs, limits={"header_bytes": 16_384})
    await asyncio.sleep(1.5)
    assert 0 < max(map(len, pages_sent_by(node))) <= 4 + SMALL_PAGE_MAX


@pytest.mark.parametrize(
    "options", [{"train": {"share_moments": False}}, {"fault_model": "byzantine"}]
)
@virtual
async def test_a_node_that_does_not_share_keeps_its_moments_to_itself(swarm, options):
    ours, theirs = unlike_learners()
    node = swarm.start("a1", ours, around=Listening, **options)
    peer = swarm.start("b2", theirs, around=Listening)
    await asyncio.sleep(5)
    assert node.peers.supports(peer.id, Capability.MOMENT_MEANS)
    assert not peer.peers.supports(node.id, Capability.MOMENT_MEANS)
    assert not (pages_sent_by(node) or pages_sent_by(peer))
    assert (ours.second == 1).all()
    assert (theirs.second == 64).all()


@virtual
async def test_a_page_of_another_shape_is_a_fault_but_the_weights_mix(swarm):
    ours, theirs = unlike_learners()
    theirs.moments = Optimizer(np.ones((2, 5))).shared
    node, peer = swarm.start("a1", ours), swarm.start("b2", theirs)
    await asyncio.sleep(3)
    assert node.recorder.counters.by_peer[peer.id]["malformed"]
    assert (ours.second == 1).all()
    assert np.abs(node.state.x - ours.target).max() > 0.1


def test_privacy_and_robust_mode_switch_both_off():
    for options in ({"privacy": {"epsilon": 3}}, {"fault_model": "byzantine"}):
        config = NodeConfig.model_validate(options)
        assert not (config.shares_moments or config.corrects_drift or config.momentum_among(5))
        assert not config.shares_schedule


def test_default_momentum_multiplies_the_rate_by_the_members_at_most():
    assert [NodeConfig().momentum_among(n) for n in (1, 2, 5, 50)] == [0.5, 0.5, 0.8, 0.9]
    assert NodeConfig(train={"momentum": 0.9}).momentum_among(2) == 0.9


@pytest.mark.extended
@virtual
async def test_correction_brings_nodes_together_and_survives_a_restart(swarm):
    async def spread(names, **train):
        for name, point in zip(names, targets(3), strict=True):
            learner = Quadratic(point, learning_rate=0.005)
            swarm.start(name, learner, swarm=names[0], train=FAST | train)
        await asyncio.sleep(10)
        return np.std([swarm.nodes[name].state.x for name in names], axis=0).mean()

    plain = await spread(NAMES[3:], drift_correction=False)
    await swarm.stop_all()
    assert await spread(NAMES[:3], drift_correction=True) < plain / 3
    await swarm.stop("a1")
    saved = swarm.memories["a1"].saved[-1]
    again = swarm.start(
        "a1", Quadratic(targets(3)[0]), swarm="a1", incarnation=2, saved=saved, train=CORRECTING
    )
    assert again.state.rule.correction.term.any()
