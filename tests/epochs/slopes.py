"""Two members on opposite slopes, whose exact sum shows any step that is lost or counted twice."""

from functools import partial

import pytest
import torch

from tests.loop.programs import Loops, join

RATE = 2**-7


def climb(name, sign, place, dtype, moves_to, common_steps):
    model = torch.nn.Linear(2, 1, bias=False).to(place, dtype)
    torch.nn.init.zeros_(model.weight)
    optimizer, leads = torch.optim.SGD(model.parameters(), RATE / 2, maximize=True), []
    with join(model, optimizer, name=name, train={"common_steps": common_steps}) as swarm:
        for epoch in swarm.epochs(3, range(32), wait_for=2):
            for number, _ in enumerate(epoch):
                model(torch.tensor([1, sign]).to(model.weight)).backward()
                if number % 2:
                    leads.append(sign * model.weight[0, 1].item() / RATE)
                    optimizer.step()
                    optimizer.zero_grad()
                    swarm.step()
                    with swarm.mixed():
                        pass
                    if moves_to and len(leads) == 30:
                        model.to(moves_to)
            optimizer.zero_grad()
            with swarm.together():
                pass
    return leads, model.weight[0, 0].item() / RATE


def check_common_steps(place, dtype, moves_to=None):
    """Such steps begin less far towards their member's own side, and the result has them all."""
    mean_leads, totals = [], []
    for common_steps in False, True:
        given = place, dtype, moves_to, common_steps
        loops = Loops()
        loops.host("a", 0.005), loops.host("b", 0.005)
        (a, total), (b, _) = loops.together(
            a=partial(climb, "a", 1, *given), b=partial(climb, "b", -1, *given)
        )
        totals.append(total)
        mean_leads.append(sum(a + b) / len(a + b))
    assert totals[1] == pytest.approx(totals[0], abs=0.3), totals  # a step counts for a half
    assert mean_leads[1] < 0.8 * mean_leads[0], mean_leads
