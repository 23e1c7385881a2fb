"""Loops that start from the node's base, and let it read their movement in place."""

import asyncio
import copy
import math
import threading
from functools import partial

import pytest
import torch
from torch import nn

from p2pfl.core.parameters.halves import Halves
from p2pfl.sim.threads import VirtualQueue
from tests.loop.programs import Loops, join, meet
from tests.tiers import extended_case

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_models_are_lean(monkeypatch):
    monkeypatch.setattr("p2pfl.loop.background.learner.PART_VALUES", 0)
    monkeypatch.setattr("p2pfl.learning.pytorch.weights.CHUNK", 16)


def network():
    model = nn.Sequential(nn.Conv2d(3, 4, 2), nn.BatchNorm2d(4))
    nn.init.zeros_(model[0].weight)
    return model.to(memory_format=torch.channels_last)


PATTERN = torch.linspace(0.5, 1, 48).reshape(4, 3, 2, 2)


def train(model, optimizer, swarm, target, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        ((model[0].weight - target * PATTERN) ** 2).sum().backward()
        optimizer.step()
        model[1].running_var.lerp_(torch.full_like(model[1].running_var, 9), 0.1)
        if swarm:
            swarm.step()


def test_a_loop_alone_takes_the_steps_of_a_plain_one_and_its_node_has_them():
    def program():
        plain = copy.deepcopy(model := network())
        train(plain, torch.optim.SGD(plain.parameters(), 0.01), None, 1, 60)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with join(model, optimizer) as swarm:
            train(model, optimizer, swarm, 1, 60)
        torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)
        assert swarm._session.state.x == pytest.approx(
            swarm._session.learner.weights.read(), abs=1e-5
        )

    Loops().together(a=program)


@pytest.mark.parametrize("mishap", [extended_case(None), "nan", "cast", "replaced"])
def test_two_loops_meet_between_their_optima(mishap):
    def program(target, mishap):
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with join(model, optimizer, train={"drift_correction": True}) as swarm:
            meet(swarm)
            state = swarm._session.state
            train(model, optimizer, swarm, target, 40)
            if mishap == "nan":
                model[0].weight.data[0] = math.nan
            elif mishap == "cast":
                model.double()
            elif mishap == "replaced":
                state.take_over(state.x + 1, state.age)
            train(model, optimizer, swarm, target, 200)
            assert isinstance(state.rule.correction.term, Halves)
            assert (swarm._session.learner._copy._delta is None) == (mishap != "cast")
        return model.float()

    # Corrections take back nine tenths of the steps, so a slight difference between the two nodes
    # moves their meeting point far. With overhead there is one, since one of them makes all calls.
    loops = Loops(overhead=0)
    for model in loops.together(a=lambda: program(1, mishap), b=lambda: program(3, None)):
        torch.testing.assert_close(model[0].weight, 2 * PATTERN, atol=0.15, rtol=0)
        assert model[1].running_var.tolist() == pytest.approx([9] * 4, abs=0.1)


def test_a_loop_whose_node_fails_during_a_hand_over_keeps_what_it_learns_alone():
    def fail(*_):
        raise MemoryError

    def program(fails):
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        with join(model, optimizer) as swarm:
            meet(swarm)
            train(model, optimizer, swarm, 1, 40)
            if fails:
                swarm._session.state.apply = fail
                train(model, optimizer, swarm, 5, 200)
                assert not swarm.is_running
        return model

    async def script():
        return await asyncio.gather(*(loops.run(n, partial(program, n == "a")) for n in "ab"))

    loops = Loops()
    model, _ = loops.world.play(script)
    torch.testing.assert_close(model[0].weight, 5 * PATTERN)


@pytest.mark.parametrize("has_answer", [False, True])
def test_a_loop_that_goes_on_after_ctrl_c_in_a_hand_over_loses_no_step(monkeypatch, has_answer):
    get, interrupted = VirtualQueue.get, []

    def get_or_interrupt(queue, *, timeout=None):
        if timeout is None and threading.current_thread() in interrupted:
            interrupted.clear()
            if has_answer:
                get(queue)
            raise KeyboardInterrupt
        return get(queue, timeout=timeout)

    def program():
        with join(model := network()) as swarm:
            swarm.sync()
            interrupted.append(threading.current_thread())
            model[0].weight.data += 1
            with pytest.raises(KeyboardInterrupt):
                swarm.step()
            for _ in range(5):
                model[0].weight.data += 1
                swarm.step()
        assert (model[0].weight == 6).all()
        assert (swarm._session.state.x[: PATTERN.numel()] == 6).all()

    monkeypatch.setattr(VirtualQueue, "get", get_or_interrupt)
    Loops().together(a=program)
