"""How much each member counts in Adam's second moments, in a run by epochs."""

from functools import partial

import pytest

from tests.loop.programs import Loops, join

torch = pytest.importorskip("torch", reason="torch is not installed")


def first_merged_moment(name, gradient, samples):
    """Adam alone keeps the square of a constant gradient, so the first change is a merge."""
    model = torch.nn.Linear(4, 4, bias=False)
    optimizer, seen = torch.optim.Adam(model.parameters(), betas=(0.9, 0.0)), []
    with join(model, optimizer, name=name, samples=samples, train={"weighting": "rows"}) as swarm:
        for _ in swarm.steps(10, wait_for=2):
            model.weight.grad = torch.full((4, 4), gradient)
            optimizer.step()
            swarm.step()
            seen.append(optimizer.state[model.weight]["exp_avg_sq"].mean().item())
    return next(one for one in seen if one != pytest.approx(gradient**2, rel=1e-3))


def test_second_moments_are_averaged_by_the_members_shares_of_the_data():
    found = Loops().together(
        a=partial(first_merged_moment, "a", gradient=1.0, samples=900),
        b=partial(first_merged_moment, "b", gradient=4.0, samples=100),
    )
    # a moment travels as one byte, which rounds it
    assert found == pytest.approx([0.9 * 1 + 0.1 * 16] * 2, rel=0.1)
