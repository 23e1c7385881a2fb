"""The cycle of loops in virtual time, which is the same for small and large models."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.parameters import LARGE_VALUES
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.sim.threads import sleep
from tests.loop.programs import STEP_S, Loops, join, meet, polling

pytestmark = pytest.mark.slow
RATE = 0.03
PLAIN = {"momentum": 0}
SIZES = {"small": 100, "large": LARGE_VALUES + 1, "lean": PART_VALUES + 1}
every_size = pytest.mark.parametrize("size", SIZES.values(), ids=SIZES)


class Model(nn.Module):
    """Only two of its values learn, so that a step is cheap."""

    def __init__(self, size):
        super().__init__()
        self.w = nn.Parameter(torch.zeros(2))
        self.ballast = nn.Parameter(torch.zeros(size - 2))


def joined(size, kind=torch.optim.Adam, **options):
    model = Model(size)
    optimizer = kind(model.parameters(), RATE)
    swarm = join(model, optimizer, **options)
    meet(swarm)
    return model, optimizer, swarm


def train(model, optimizer, swarm, target, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        ((model.w - torch.tensor(target)) ** 2).sum().backward()
        optimizer.step()
        swarm.step()


def counting(size, steps):
    """Let two loops count their steps, each in a value of its own, and average plainly.

    Returns:
        For each loop and step: what its model and its node have of the other's count, and how
        many steps the other has taken.
    """
    taken = [0, 0]

    def program(own):
        model, _, swarm = joined(size, train=PLAIN | {"cycle_target_s": 20 * STEP_S})
        other, seen = 1 - own, []
        for _ in range(steps):
            model.w.data[own] += 1
            taken[own] += 1
            swarm.step()
            seen.append((model.w[other].item(), swarm._session.state.x[other], taken[other]))
            sleep(own * STEP_S / 3)  # or their cycles would end together by themselves
        return np.array(seen).T

    return Loops().together(a=partial(program, 0), b=partial(program, 1))


@pytest.mark.extended
@every_size
def test_an_exchange_carries_the_latest_steps_of_both_sides(size):
    for _, in_node, taken in counting(size, 140):
        mixed = np.flatnonzero(np.diff(in_node) > 1) + 1
        missing = (taken - 2 * in_node)[mixed[mixed > 40]]
        assert len(missing) >= 3
        assert missing.max() <= 4  # those taken while the exchange travels, of a cycle's 20


@every_size
def test_a_flow_reaches_the_model_at_its_next_step(size):
    for in_model, in_node, _ in counting(size, 80):
        assert len(set(in_node)) > 3
        assert all(in_model[1:] >= in_node[:-1] - 1e-3)


@pytest.mark.extended
@pytest.mark.each_choice(shift=1)
@pytest.mark.parametrize("size", [SIZES["small"], SIZES["lean"]])
@pytest.mark.parametrize("evaluates", [False, True])
def test_no_step_and_no_end_waits_for_a_peer_in_a_long_step_or_an_evaluation(size, evaluates):
    loops = Loops(overhead=0)  # so that all time beyond a step is a wait for the peer

    def seconds(call):
        began = loops.world.loop.time()
        call()
        return loops.world.loop.time() - began

    def busy():
        model, optimizer, swarm = joined(size)
        train(model, optimizer, swarm, [0.0, 0.0], 30)
        if evaluates:
            with swarm.mixed():
                sleep(10)
        else:
            sleep(10)
        swarm.step()
        return model.w[0].item()

    def quick():
        model, optimizer, swarm = joined(size)
        train(model, optimizer, swarm, [0.0, 0.0], 30)
        step = partial(train, model, optimizer, swarm, [1.0, 1.0], 1)
        return max(seconds(step) for _ in range(100)), seconds(swarm.close)

    learnt, (step_s, close_s) = loops.together(a=busy, b=quick)
    assert step_s < 2 * STEP_S
    assert close_s < 0.5
    assert learnt > 0.5  # its node has mixed meanwhile


@pytest.mark.extended
def test_the_rule_is_the_same_below_and_above_a_million_weights():
    def program(size):
        # with the codec left open, only the smaller model would begin with a trial of the line
        model, optimizer, swarm = joined(size, gossip={"codec": "float32"})
        train(model, optimizer, swarm, [100.0, -100.0], 40)
        rule = swarm._session.state.rule
        return model.w.tolist(), rule.names, rule.factors

    below, above = (
        Loops().together(a=partial(program, size), b=partial(program, size))[0]
        for size in (LARGE_VALUES - 1, LARGE_VALUES + 1)
    )
    assert above[0] == pytest.approx(below[0])
    assert above[1:] == below[1:]


@pytest.mark.extended
def test_loops_with_other_optima_meet_between_them_and_end_with_one_shared_model():
    def program(target):
        model, optimizer, swarm = joined(SIZES["large"])
        train(model, optimizer, swarm, target, 120)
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


@pytest.mark.extended
def test_loops_learn_how_far_each_others_schedulers_have_decayed():
    def program(factor):
        model, optimizer, swarm = joined(SIZES["large"], torch.optim.SGD)
        train(model, optimizer, swarm, [1.0, 1.0], 20)
        torch.optim.lr_scheduler.ConstantLR(optimizer, factor)
        train(model, optimizer, swarm, [1.0, 1.0], 100)
        return swarm._session.state.rule.factors.rate

    rates = Loops().together(a=lambda: program(0.2), b=lambda: program(1.0))
    assert np.allclose(rates, [5.0, 1.0], rtol=0.1)


def test_a_loop_that_was_called_at_its_last_step_does_not_send_its_model_again():
    size = SIZES["large"]
    options = {"gossip": {"codec": "float32"}, "train": PLAIN | {"cycle_target_s": 20 * STEP_S}}
    loops, closed = Loops(), []

    def caller():
        model, optimizer, swarm = joined(size, **options)
        train(model, optimizer, swarm, [1.0, 0.0], 30)
        sleep(2)
        swarm.sync()
        list(polling(lambda: closed))

    def called():
        model, optimizer, swarm = joined(size, **options)
        train(model, optimizer, swarm, [0.0, 1.0], 30)
        swarm.sync()
        model.w.data += 1
        swarm.step()
        list(polling(lambda: swarm._session.learner.cues.is_called))
        swarm.step()
        sleep(1)
        traffic = loops.host("b").node.transport.traffic
        before = traffic.bytes_out
        closed.append(swarm.close())
        return (traffic.bytes_out - before) / (4 * size)

    assert loops.together(a=caller, b=called)[1] < 0.05
