"""Task files and loops tell the node how far their optimizer's rate lies below its ceiling."""

import math
from dataclasses import replace
from functools import partial

import pytest

import p2pfl
from p2pfl import testing
from p2pfl.gossip.rules.update.ceiling import ADAM_CEILING, SGD_CEILING
from p2pfl.learning.task import build_learner, find_task

torch = pytest.importorskip("torch")
optim = torch.optim


def two_groups(parameters):
    groups = [{"params": parameters[:-1]}, {"params": parameters[-1:], "lr": ADAM_CEILING / 2}]
    return optim.Adam(groups, ADAM_CEILING / 100)


@pytest.mark.parametrize(
    ("optimizer", "headroom"),
    [
        (None, math.inf),
        (partial(optim.SGD, lr=0.4), math.inf),
        (partial(optim.SGD, lr=SGD_CEILING / 20, momentum=0.9), 2),
        (partial(optim.SGD, lr=SGD_CEILING / 2, momentum=0.9, dampening=0.9), 2),
        (partial(optim.AdamW, lr=ADAM_CEILING / 3), 3),
        (partial(optim.RMSprop, lr=ADAM_CEILING / 4, momentum=0.5), 2),
        (partial(optim.Adadelta, lr=1.0), math.inf),
        (two_groups, 2),
    ],
)
def test_a_task_has_the_headroom_of_its_highest_rate(optimizer, headroom):
    learner = build_learner(replace(find_task("digits"), optimizer=optimizer), swarm="s", seed=0)
    learner.step(learner.initial(), 1, None)
    assert learner.headroom == pytest.approx(headroom)


def test_a_local_layer_at_a_high_rate_costs_the_shared_ones_no_momentum():
    task = replace(find_task("digits"), optimizer=two_groups)
    *_, (last, _) = task.model().named_parameters()
    learner = build_learner(replace(task, shared=lambda name: name != last), swarm="s", seed=0)
    learner.step(learner.initial(), 1, None)
    assert learner.headroom == pytest.approx(100)


@pytest.mark.extended
@pytest.mark.parametrize(("is_given", "later"), [(True, 2), (False, 1.5)])
def test_a_loop_has_a_ceiling_which_a_new_optimizer_lifts_if_its_rates_are_known(is_given, later):
    def program(rank, world_size):
        model, factors = torch.nn.Linear(2, 1), []
        first = optim.SGD(model.parameters(), SGD_CEILING / 15, 0.9)
        with p2pfl.join("ceiling", model, first if is_given else None, quiet=True) as swarm:
            for optimizer in (first, optim.Adam(model.parameters(), ADAM_CEILING / 100)):
                for _ in range(60):
                    optimizer.zero_grad()
                    (model(torch.randn(4, 2)) - rank).square().mean().backward()
                    optimizer.step()
                    swarm.step()
                factors.append(swarm.status()["momentum_factor"])
        return factors

    nodes = testing.Swarm(program, nodes=2, compute={"step_s": 0.03})
    nodes.run()
    assert nodes.results["n1"] == pytest.approx([1.5, later])
