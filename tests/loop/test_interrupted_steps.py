"""Scripts by steps that are interrupted: by meetings, by another member, or by a restart."""

from functools import partial

import numpy as np
import pytest
import torch

from p2pfl.sim.threads import sleep
from tests.loop.epochs import have_one_result, play
from tests.loop.meetings import Meeter, mean_of
from tests.loop.programs import forget_earlier_joins, join


def with_arrays(rank):
    weights, met = np.zeros(2, np.float32), []
    with join(weights) as swarm:
        for _ in swarm.steps(12, every=1, wait_for=2):
            sleep(0.1 * rank)
            with swarm.together() as common:
                met.append(common.tolist())
            weights = swarm.mix(weights + np.eye(2, dtype=np.float32)[rank])
    return met


def with_torch(rank):
    model, met = torch.nn.ParameterList([torch.zeros(2)]), []
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with join(model, optimizer) as swarm:
        for _ in swarm.steps(12, every=1, wait_for=2):
            with swarm.together():
                met.append(model[0].tolist())
            model[0].grad = -torch.eye(2)[rank]
            optimizer.step()
            swarm.step()
    return met


@pytest.mark.parametrize("program", [with_arrays, with_torch])
def test_the_model_of_a_meeting_has_every_step_before_it_once(loops, program):
    loops.host("a", 0.001), loops.host("b", 0.001)  # quicker than updates are due
    a, b = loops.together(a=partial(program, 0), b=partial(program, 1))
    assert a == b
    np.testing.assert_allclose(np.diff(a, axis=0), 0.5, atol=0.1)


def steppers(loops, names, **terms):
    terms = {"by_steps": True, "meets": lambda at: False} | terms
    return [Meeter(loops.host(name, 0.1).name, len(names), **terms) for name in names]


def test_a_break_at_one_member_ends_the_steps_of_all(loops):
    a, b = steppers(loops, "ab", count=20)
    a.meets, a.inside = (lambda at: at == 1), lambda swarm, at: True
    play(loops, a, b)
    assert max(b.numbers) < 30
    assert len(b.numbers) < 30
    assert a.result == b.result


@pytest.mark.extended
def test_a_member_takes_no_steps_while_most_of_the_others_are_away(loops):
    a, b, c = steppers(loops, "abc", count=20, options={"wait_minutes": 0.5})
    for name in "bc":
        loops.world.loop.call_at(2, loops.world.kill, loops.host(name))
    play(loops, a, b, c)
    assert have_one_result(a, is_partial=True)
    assert len(a.numbers) < 150  # the wait alone has room for 300


@pytest.mark.slow
def test_a_member_that_was_left_behind_skips_to_the_next_meeting_of_the_others(loops):
    a, b = steppers(loops, "ab", count=8, batches=3, options={"wait_minutes": 0.02})
    a.meets = b.meets = lambda at: True
    b.inside = lambda swarm, at: at == 1 and sleep(6)
    play(loops, a, b)
    assert a.means[2] == mean_of("a")
    assert 2 not in b.means
    assert a.means[7] == b.means[7] == mean_of("ab")


def test_a_layer_that_was_unfrozen_at_one_step_trains_after_a_restart(loops):
    def run(fails_at):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with join(model, optimizer) as swarm:
            model.bias.requires_grad_(False)
            for step in swarm.steps(20, every=5):
                if step == 5:
                    model.bias.requires_grad_(True)
                if step == fails_at:
                    raise OSError
                optimizer.zero_grad()
                model(torch.ones(1)).backward()
                optimizer.step()
                swarm.step()
        return model.bias.requires_grad

    def twice():
        with pytest.raises(OSError):
            run(fails_at=12)
        forget_earlier_joins()
        return run(fails_at=0)

    assert loops.together(a=twice) == [True]
