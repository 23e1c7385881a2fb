"""Joined loops on an accelerator, in virtual time."""

import threading

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl.core.parameters.halves import Halves
from p2pfl.learning.pytorch.checksums import PIECE_BYTES, checksums
from p2pfl.learning.pytorch.weights import ModuleWeights
from p2pfl.loop.background.learner import LoopLearner
from tests.accelerator.gpu import IS_REAL, NAME
from tests.core.world import gossip_state
from tests.learning.pytorch.test_learner import X, Y
from tests.loop.programs import Loops, join, meet
from tests.loop.rounds import Point, assert_one_model, loop


def linear(device="cpu", base=()):
    torch.manual_seed(0)
    model = nn.Sequential(*base, nn.Linear(6, 3)).to(device)
    return model, torch.optim.AdamW(model[-1].parameters(), 0.01)


def train(model, optimizer, steps, swarm=None):
    weight = model[-1].weight
    for _ in range(steps):
        optimizer.zero_grad()
        loss = cross_entropy(model(X.to(weight)), Y.to(weight.device))
        loss.backward()
        optimizer.step()
        if swarm:
            swarm.step(loss)


def test_a_loop_gossips_with_a_cpu_and_only_its_own_thread_uses_the_device(loops, device):
    def accelerated():
        model, optimizer = linear(NAME)
        with join(model, optimizer) as swarm, device.counting() as usage:
            meet(swarm)
            train(model, optimizer, 25, swarm)
            swarm.close()
        assert IS_REAL or usage.threads == {threading.current_thread().name}

    def with_small_gradients():
        model, optimizer = linear()
        model[0].weight.register_hook(lambda gradient: gradient * 1e-3)
        with join(model, optimizer) as swarm:
            meet(swarm)
            train(model, optimizer, 25, swarm)
        return optimizer.state[model[0].weight]["exp_avg_sq"], swarm.provenance

    _, (moments, provenance) = loops.together(a=accelerated, b=with_small_gradients)
    assert len(provenance.contributors) == 2
    assert moments.mean() > 1e-6, "its own gradients are too small to give these"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.usefixtures("standin")
def test_a_step_costs_nothing_and_a_hand_over_moves_each_value_once_each_way(device, dtype):
    model = nn.Linear(6, 3).to(NAME, dtype)
    learner = LoopLearner(ModuleWeights(model), None, 0)
    learner.load(state := gossip_state(learner.initial()))
    learner.has_peers = True
    with device.counting() as usage:
        learner.advance(state, 1, model.bias.sum())
    assert usage.waits == usage.bytes_up == 0
    learner._requests.put(None)
    with device.counting() as usage:
        learner.flush(state, 0)
    assert usage.bytes_up == 21 * dtype.itemsize
    assert usage.bytes_down == 22 * dtype.itemsize  # one more value, to wait for the queue


@pytest.mark.usefixtures("standin")
def test_a_momentum_of_16_bits_is_widened_on_the_device(device):
    weights = ModuleWeights(nn.Linear(6, 3).to(NAME))
    before, momentum = weights.read(), np.arange(21, dtype=np.float32)
    with device.counting() as usage:
        weights.descent(Halves.of(momentum))(0.5)
    assert usage.bytes_up == 2 * 21
    np.testing.assert_array_equal(weights.read(), before - momentum / 2)


def test_rounds_with_a_cpu_give_one_model_and_share_moments():
    def outcomes(device):
        options = {"optimizer": lambda values: torch.optim.Adam(values, 0.05), "round_steps": 1}
        return Loops().together(
            a=loop((9.0, 1.0), model=lambda: Point(ballast=1).to(device), **options),
            b=loop((-1.0, 3.0), model=lambda: Point(ballast=1), **options),
        )

    assert_one_model(mixed := outcomes(NAME))
    # Without shared moments, the steps of the two would cancel in the first weight, at 1.06.
    np.testing.assert_allclose(mixed[0].weights, outcomes("cpu")[0].weights, atol=0.02)


@pytest.mark.parametrize(
    ("first", "then"),
    [("cpu", NAME), (NAME, "cpu"), (NAME, NAME), ("cpu", torch.float64), (NAME, torch.bfloat16)],
)
def test_a_program_that_moves_or_casts_its_model_after_joining_resumes(loops, first, then):
    def start():
        model, optimizer = linear(first)
        with join(model, optimizer, resume=True) as swarm:
            group = optimizer.param_groups[0]
            train(model.to(then), optimizer, 3, swarm)
        assert optimizer.param_groups[0] is group
        return model

    ((_, resumed),) = loops.together(a=lambda: (start(), start()))
    model, optimizer = linear(first)
    train(model.to(then), optimizer, 6)
    torch.testing.assert_close(resumed[0].weight.float().cpu(), model[0].weight.float().cpu())


def test_a_frozen_base_stays_on_the_device_and_a_change_of_it_is_found(loops, device, caplog):
    base = nn.Sequential(nn.Linear(6, 1 << 15), nn.Linear(1 << 15, 6)).requires_grad_(False)

    def program():
        model, optimizer = linear(base=[base])
        with join(model, optimizer) as swarm, device.counting() as usage:
            train(model.to(NAME), optimizer, 2, swarm)
            with swarm.mixed():
                assert usage.bytes_down < sum(one.nbytes for one in base.parameters()) / 100
            assert not caplog.messages
            base[1].weight.data[5, -1] *= -1

    loops.together(a=program)
    assert "was frozen at the start and has changed" in caplog.text


@pytest.mark.parametrize("size", [0, 3, PIECE_BYTES, 65 * PIECE_BYTES + 6])
def test_checksums_are_those_of_a_cpu(size):
    data = torch.from_numpy(np.random.default_rng(0).integers(256, size=size + 1, dtype=np.uint8))
    assert checksums(data.to(NAME)[1:]) == checksums(data[1:])


def test_a_private_loop_follows_its_model_to_the_device(loops, tmp_path, caplog):
    plan = {"epsilon": 8, "members": 1, "hours": 0, "steps": 1, "data": "ward"}
    records = torch.ones(320, 6), torch.zeros(320, dtype=torch.int64)

    def program():
        model, optimizer = linear()
        privacy = plan | {"directory": str(tmp_path), "records": 320}
        with join(model, optimizer, privacy=privacy, data=records) as swarm:
            model.to(NAME)
            assert swarm.private_backward()
            optimizer.step()
            swarm.step()
        return model[0].weight.grad.cpu()

    (gradient,) = loops.together(a=program)
    assert (gradient[0] < -0.1).all(), "the noise is far smaller"
    assert "left out" not in caplog.text
