"""The momentum moves no array by more than a share of its norm, and by less after spikes."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.parameters import Entry, Layout, chunks
from p2pfl.core.update.base import Base
from p2pfl.gossip.rules.update.guard import RECOVERY_CYCLES, SHARE_MIN, SPIKE, SpikeGuard
from p2pfl.gossip.rules.update.momentum import LONG_CYCLE
from p2pfl.gossip.rules.update.trust import NORM_MIN, TRUST_RATIO, TrustRatio
from p2pfl.node.status import describe
from tests.node.swarm import Quadratic, virtual

LAYOUT = Layout(tuple(Entry(name, (4,)) for name in ("large", "calm", "zero")))
WEIGHTS = np.float32([50, 5, 0]).repeat(4)


@pytest.mark.parametrize("loss_scale", [1e-6, 1, 1e6])
def test_each_array_has_its_own_bound_and_one_of_zeros_has_a_floor(loss_scale):
    rate, momentum = 0.1 / loss_scale, loss_scale * np.float32([-9, 0.001, 9]).repeat(4)
    TrustRatio(LAYOUT).bound(rate, slice(0, 12), momentum, WEIGHTS)
    steps = np.repeat([-50 * TRUST_RATIO, 0.0001, TRUST_RATIO * NORM_MIN / 2], 4)
    assert rate * momentum == pytest.approx(steps)


@pytest.mark.parametrize("piece", [1, 3, 4, 5])
def test_chunks_may_cut_arrays_anywhere(piece):
    weights, momentum = np.float32([50, 5, 20]).repeat(4), np.full(12, 9, np.float32)
    for at in chunks(12, piece):
        TrustRatio(LAYOUT).bound(1, at, momentum[at], weights[at])
    assert momentum == pytest.approx(TRUST_RATIO * weights)


def share_after(lengths, steps=10, guard=None):
    guard = guard or SpikeGuard()
    for length in lengths:
        guard.on_update(length, steps)
    return guard.share


@pytest.mark.parametrize("scale", [1e-9, 1, 1e9])
def test_each_spike_halves_the_share_however_large_the_one_before(scale):
    calm = [scale, 1.5 * scale] * 10
    assert share_after(calm) == 1
    assert share_after([*calm, 1e6 * scale]) == 0.5
    assert share_after([*calm, 1e6 * scale, 5 * scale]) == pytest.approx(0.25, rel=0.01)


def test_the_share_recovers_after_new_data_have_lengthened_the_updates_for_good():
    guard = SpikeGuard()
    assert share_after([1] * 10 + [100] * 10, guard=guard) == SHARE_MIN
    assert share_after([100] * 6 * RECOVERY_CYCLES, guard=guard) == 1


def test_a_longer_cycle_and_the_first_peer_make_no_spike():
    guard = SpikeGuard()
    share_after([1] * 10, guard=guard)
    assert share_after([5], steps=50, guard=guard) == 1
    guard.forget_updates()
    assert share_after([100] * 10, guard=guard) == 1


def admitted(trust, move, statistics=0.0, flow=(0, 0)):
    """Of an update that moves each of 4 weights of 50 so far, in 10 steps."""
    x, delta = np.float32([50, 0]).repeat(4), np.float32([move, statistics]).repeat(4)
    with pytest.raises(StopIteration) as end:
        next(trust.admitted(x, delta, Base(x - np.float32(flow).repeat(4)), 0.1, 10))
    return end.value.value


TRUSTED = 10 * TRUST_RATIO * 50


@pytest.mark.parametrize(
    ("usual", "spike", "applied"),
    [(TRUSTED, 100, SPIKE * TRUSTED), (1e-6, 100, TRUSTED), (1e-6, TRUSTED / 2, TRUSTED / 2)],
)
def test_a_spike_is_shortened_only_as_far_as_it_exceeds_the_ratio(usual, spike, applied):
    trust = TrustRatio(Layout((Entry("weight", (4,)), Entry("norm.running_mean", (4,)))))
    assert [admitted(trust, usual) for _ in range(10)] == [1] * 10
    assert admitted(trust, usual, statistics=1e6) == trust.guard.share == 1
    assert spike * admitted(trust, spike) == pytest.approx(applied)


@pytest.mark.parametrize(
    ("flow", "cycles_later", "applied"),
    [((11, 0), 0, 10), ((11, 0), 1, 10), ((11, 0), 2, SPIKE), ((5, 0), 0, 5), ((0, 11), 0, SPIKE)],
)
def test_an_update_is_no_spike_if_mixing_has_just_moved_the_weights_farther(
    flow, cycles_later, applied
):
    trust = TrustRatio(Layout((Entry("weight", (4,)), Entry("norm.running_mean", (4,)))))
    moves, flows = [1] * 12 + [10], {12 - cycles_later: flow}
    shares = [admitted(trust, move, flow=flows.get(n, (0, 0))) for n, move in enumerate(moves)]
    assert 10 * shares[-1] == pytest.approx(applied)
    assert trust.guard.share == (1 if applied == 10 else 0.5)


class Observed(Quadratic):
    """Heads for a far target, and notes how far the momentum moves it in a step."""

    def __init__(self, loss=None):
        super().__init__(np.full(4, 1000, np.float32), 0.01)
        self.loss, self.ratios, self.spike = loss, [], 1

    def step(self, weights, steps, momentum):
        update = super().step(weights, steps, momentum)
        if momentum is not None:
            moved = update.learning_rate * np.linalg.norm(momentum)
            self.ratios.append(moved / max(np.linalg.norm(weights), NORM_MIN))
        update, self.spike = replace(update, delta=self.spike * update.delta), 1
        return update if self.loss is None else replace(update, loss=self.loss(len(self.ratios)))


@pytest.mark.parametrize(
    ("train", "factor", "is_bounded"), [({}, 3, True), ({"momentum": 0.75}, 4, False)]
)
@virtual
async def test_nodes_heed_the_ratio_unless_the_user_sets_the_momentum(
    swarm, train, factor, is_bounded
):
    learners = [Observed() for _ in range(3)]
    nodes = [swarm.start(f"n{n}", one, train=train) for n, one in enumerate(learners)]
    await asyncio.sleep(10)
    assert describe(nodes[0])["momentum_factor"] == pytest.approx(factor)
    assert (max(learners[0].ratios) < 2 * TRUST_RATIO) == is_bounded


@pytest.mark.parametrize(("steps", "leeway"), [(2 * LONG_CYCLE, 1), (LONG_CYCLE // 4, 2)])
@virtual
async def test_a_swarm_with_short_cycles_has_a_higher_ratio(swarm, steps, leeway):
    learners = [Observed() for _ in range(3)]
    for n, one in enumerate(learners):
        one.learning_rate = 0.01 / steps
        swarm.start(f"n{n}", one, train={"steps_max": steps})
    await asyncio.sleep(10)
    assert max(learners[0].ratios[4:]) == pytest.approx(leeway * TRUST_RATIO, rel=0.15)


@virtual
async def test_a_node_is_guarded_by_its_updates_and_never_by_its_loss(swarm):
    learners = [Observed(lambda cycle: 2.0**cycle), Observed(lambda _: np.nan)]
    nodes = [swarm.start(f"n{n}", one) for n, one in enumerate(learners)]
    await asyncio.sleep(10)
    guards = [node.state.rule.trust.guard for node in nodes]
    assert [guard.share for guard in guards] == [1, 1]
    learners[1].spike = 1e4
    await asyncio.sleep(2)
    assert guards[1].share < 0.6
    assert max(np.abs(node.state.x).max() for node in nodes) < 2000


@pytest.mark.parametrize("keys", [{"fault_model": "byzantine"}, {"train": {"momentum": 0}}])
@virtual
async def test_plain_steps_are_never_shortened(swarm, keys):
    assert swarm.start("n0", Observed(), **keys).state.rule.trust is None
