"""Shared second moments and drift correction between whole nodes."""

import asyncio
from itertools import pairwise

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import MOMENTS, Encoded
from p2pfl.core.parameters import CHUNK
from p2pfl.core.update import moments
from p2pfl.core.update.moments import SharedMoments, SliceSchedule
from p2pfl.core.wire import wire
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Busy, Reason, SwapMoments
from p2pfl.errors import WireError
from tests.node.swarm import FAST, NAMES, Quadratic, TransportProxy, targets, virtual

CORRECTING = FAST | {"drift_correction": True}


class WithMoments(Quadratic):
    """Its moments change only by sharing."""

    def __init__(self, target, second):
        super().__init__(target)
        self.second = np.full(target.size, second, np.float32)
        self.moments = SharedMoments(self, target.size)

    def read(self, at):
        return self.second[at].copy()

    def average(self, at, theirs):
        self.second[at] = (self.second[at] + theirs) / 2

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


def swap_of(count, start=0):
    return SwapMoments(start, Encoded(MOMENTS, count, np.full(count, 200, np.uint8)))


def test_a_code_is_within_a_fifth_of_its_moment_and_zero_means_unknown():
    values = np.logspace(-29, 8, 1000, dtype=np.float32)
    np.testing.assert_allclose(moments.decode(moments.encode(values)), values, rtol=0.2001)
    odd = np.array([np.nan, np.inf, 0, -1, 1e30], np.float32)
    assert moments.encode(odd).tolist() == [0, 0, 1, 1, 255]
    assert np.isnan(moments.decode(np.zeros(1, np.uint8))).all()


@pytest.mark.parametrize("size", [10, 5000, 100_000_000])
def test_slices_cover_a_model_for_a_sixteenth_of_its_bytes(size):
    schedule = SliceSchedule(size)
    part = Encoded("float32", min(size, 1 << 22), np.empty(0, np.uint8))
    slices = []
    exchanges = 0
    while sum(at.stop - at.start for at in slices) < size:
        schedule.on_exchange(part)
        exchanges += 1
        slices += filter(None, [schedule.take(np.random.default_rng(0))])
    assert all(b.start == a.stop % size for a, b in pairwise(slices))
    assert max(at.stop - at.start for at in slices) <= moments.SLICE_MAX
    assert exchanges * part.nbytes == pytest.approx(16 * size, rel=0.05)


def test_a_diverged_peer_cannot_freeze_a_node():
    learner = WithMoments(np.zeros(8, np.float32), 1e-4)
    learner.moments.codes(slice(0, 8))
    learner.moments.receive(0, moments.encode(np.full(8, 1e8, np.float32)))
    learner.moments.merge()
    assert learner.second.max() < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, CHUNK + 300])
@virtual
async def test_moments_meet_in_the_middle(swarm, size):
    learners = [WithMoments(t, v) for t, v in zip(targets(2, size), (1, 64), strict=True)]
    for name, learner in zip(NAMES, learners, strict=False):
        swarm.start(name, learner)
    await asyncio.sleep(10)
    for learner in learners:
        assert 20 < learner.second.min() <= learner.second.max() < 45


@pytest.mark.parametrize(
    "options", [{"train": {"share_moments": False}}, {"fault_model": "byzantine"}]
)
@virtual
async def test_a_node_that_does_not_share_keeps_its_moments_to_itself(swarm, options):
    ours, theirs = (WithMoments(t, v) for t, v in zip(targets(2), (1, 64), strict=True))
    node = swarm.start("a1", ours, around=Listening, **options)
    peer = swarm.start("b2", theirs)
    await asyncio.sleep(5)
    assert not peer.peers.supports(node.id, Capability.MOMENTS)
    assert isinstance((await peer.rpc.call(node.id, swap_of(10))).body, Busy)
    assert not any(isinstance(packet.body, SwapMoments) for packet in node.transport.sent)
    assert (ours.second == 1).all()
    assert (theirs.second == 64).all()


def test_privacy_and_robust_mode_switch_both_off():
    for options in ({"privacy": {"epsilon": 3}}, {"fault_model": "byzantine"}):
        config = NodeConfig.model_validate(options)
        assert not (config.shares_moments or config.corrects_drift or config.momentum_among(5))
        assert not config.shares_schedule


def test_default_momentum_multiplies_the_rate_by_the_members_at_most():
    assert [NodeConfig().momentum_among(n) for n in (1, 2, 5, 50)] == [0.5, 0.5, 0.8, 0.9]
    assert NodeConfig(train={"momentum": 0.9}).momentum_among(2) == 0.9


@pytest.mark.slow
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
    assert again.state.correction.term.any()


@virtual
async def test_moments_beyond_the_model_are_refused(swarm):
    node, peer = (
        swarm.start(n, WithMoments(t, 1)) for n, t in zip(NAMES, targets(2), strict=False)
    )
    await asyncio.sleep(2)
    assert (await node.rpc.call(peer.id, swap_of(10, start=1))).body.reason is Reason.SHAPE
    with pytest.raises(WireError, match="expected 1 to 1048576 moments"):
        wire.decode(wire.encode(node.rpc.packet(swap_of(moments.SLICE_MAX + 1), peer.id)))
