"""Runs whose matrices travel as factors, since their line is thin; the members have keys."""

from functools import partial

import numpy as np
import pytest

from tests.loop.programs import Loops, join

torch = pytest.importorskip("torch")

SIDE, STEPS = 400, 30
_SIGNS = np.random.default_rng(0).choice(np.float32([-1, 1]), (2, 2, SIDE))
WAYS = [torch.tensor(np.outer(*signs)) for signs in _SIGNS]
"""Two unrelated movements of rank 1, in which all values take part."""


def member(way, *, kind=torch.optim.SGD, rate=0.01, start=None, **options):
    start = torch.zeros(SIDE, SIDE) if start is None else start
    model = torch.nn.ParameterList([start.clone()])
    optimizer = kind(model.parameters(), rate)
    with join(model, optimizer, **options) as swarm:
        for _ in swarm.steps(STEPS, wait_for=2):
            model[0].grad = -way.to(start.dtype)
            optimizer.step()
            swarm.step()
    return (model[0].detach() - start).float() / (rate * STEPS)


def result_of(a, b):
    """Return the mean movement of a step, in units of the rate."""
    loops = Loops(signs=True)
    for name in "ab":
        loops.host(name, 0.1).down_bytes_per_s = 50_000
    first, second = loops.together(a=a, b=b)
    assert torch.equal(first, second)
    return first


def error(found, expected):
    return float(found.dist(expected) / expected.norm())


def test_a_thin_line_gives_the_mean_of_the_members():
    found = result_of(*(partial(member, way) for way in WAYS))
    assert error(found, sum(WAYS) / 2) < 0.1


@pytest.mark.extended
def test_adam_gets_no_gain_where_the_members_move_alike():
    alike = partial(member, WAYS[0], kind=torch.optim.Adam)
    assert error(result_of(alike, alike), WAYS[0]) < 0.25


@pytest.mark.extended
def test_a_module_in_half_precision_does_not_undo_updates_that_it_rounds_away():
    half = partial(member, rate=1 / 128, start=torch.full((SIDE, SIDE), 1.5, dtype=torch.bfloat16))
    found = result_of(partial(half, WAYS[0], samples=100), partial(half, 0 * WAYS[0], samples=1600))
    assert error(found, WAYS[0] / 5) < 0.2
