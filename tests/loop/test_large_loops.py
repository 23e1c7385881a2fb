"""Loops with a large model and every default, in virtual time."""

import numpy as np
import pytest
import torch
from p2pfl.core.update.gain import GAIN
from torch import nn

from p2pfl.core.parameters import LARGE_VALUES
from tests.loop.programs import Loops, join, meet
from tests.sim.threads import sleep

RATE = 0.03


class Large(nn.Module):
    """A large model of which only two values learn, so that a step is cheap."""

    def __init__(self):
        super().__init__()
        self.w = nn.Parameter(torch.zeros(2))
        self.ballast = nn.Parameter(torch.zeros(LARGE_VALUES))


def train(model, optimizer, swarm, target, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        ((model.w - torch.tensor(target)) ** 2).sum().backward()
        optimizer.step()
        swarm.step()


def joined():
    model = Large()
    optimizer = torch.optim.Adam(model.parameters(), RATE)
    swarm = join(model, optimizer)
    meet(swarm)
    return model, optimizer, swarm


@pytest.mark.slow
def test_loops_with_other_optima_meet_between_them_and_end_with_one_shared_model():
    def program(target):
        model, optimizer, swarm = joined()
        train(model, optimizer, swarm, target, 120)
        rule = swarm._state.rule
        assert rule.factors.gain == GAIN
        swarm.close()
        return model.w.tolist(), swarm.provenance

    loops = Loops()
    (first, one), (second, other) = loops.together(
        a=lambda: program([1.0, 0.5]), b=lambda: program([0.5, 1.0])
    )
    assert first == pytest.approx([0.75, 0.75], abs=0.1)
    assert first == pytest.approx(second, abs=0.02)
    for provenance in (one, other):
        assert provenance.is_shared
        assert sorted(provenance.contributors.values()) == ["a", "b"]


@pytest.mark.slow
def test_the_loop_that_ends_first_gets_the_last_update_of_the_other():
    def program(is_late):
        model, optimizer, swarm = joined()
        train(model, optimizer, swarm, [0.0, 0.0], 60)
        swarm.sync()
        sleep(0.2 * is_late)
        with torch.no_grad():
            model.ballast += is_late
        swarm.step()
        assert swarm.result().ballast.min() > 0.2  # the mean also averages over earlier exchanges
        return swarm.result("latest").ballast.mean().item()

    early, late = Loops().together(a=lambda: program(False), b=lambda: program(True))
    assert early == pytest.approx(late, abs=0.01)
    assert early == pytest.approx(GAIN / 2, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_only_a_loop_that_is_interrupted_waits_for_nobody(is_interrupted):
    loops = Loops()

    def ending():
        model, optimizer, swarm = joined()
        train(model, optimizer, swarm, [0.0, 0.0], 60)
        began, limit_s = loops.world.loop.time(), swarm._loop.last_updates_s
        try:
            if is_interrupted:
                raise KeyboardInterrupt
            swarm.close()
        except KeyboardInterrupt:
            swarm.close()
        return loops.world.loop.time() - began, limit_s

    def silent():
        model, optimizer, swarm = joined()
        train(model, optimizer, swarm, [0.0, 0.0], 40)
        sleep(5)
        swarm.close(sync=False)

    (took_s, limit_s), _ = loops.together(a=ending, b=silent)
    assert (took_s < limit_s) == is_interrupted


@pytest.mark.slow
def test_loops_learn_how_far_each_others_schedulers_have_decayed():
    def program(factor):
        model = Large()
        optimizer = torch.optim.SGD(model.parameters(), RATE)
        swarm = join(model, optimizer)
        meet(swarm)
        train(model, optimizer, swarm, [1.0, 1.0], 20)
        torch.optim.lr_scheduler.ConstantLR(optimizer, factor)
        train(model, optimizer, swarm, [1.0, 1.0], 100)
        return swarm._state.rule.factors.rate

    rates = Loops().together(a=lambda: program(0.2), b=lambda: program(1.0))
    assert np.allclose(rates, [5.0, 1.0], rtol=0.1)
