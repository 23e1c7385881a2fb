"""The swarm's momentum lifts a rate only up to its optimizer's ceiling."""

import asyncio
import math

import numpy as np
import pytest

from p2pfl.core.update.schedule import Schedule
from p2pfl.gossip.rules.update.ceiling import (
    ADAM_CEILING,
    SGD_CEILING,
    Ceiling,
    adam_headroom,
    sgd_headroom,
)
from p2pfl.node.status import describe
from tests.node.swarm import Quadratic, virtual


def betas(rates, saved=None):
    """The highest beta after each update of Adam at these shares of its ceiling."""
    schedule, ceiling, found = Schedule(saved=saved), Ceiling(), []
    for rate in rates:
        schedule.on_update(10, rate * ADAM_CEILING)
        ceiling.on_update(adam_headroom(rate * ADAM_CEILING), schedule.own)
        found.append(ceiling.beta_max)
    return found


def test_a_rate_is_lifted_up_to_the_ceiling_and_never_lowered():
    assert betas([0, 0.1, 0.5, 1, 3]) == pytest.approx([1, 0.9, 0.5, 0, 0])


def test_the_highest_rate_of_a_schedule_counts_also_after_a_restart():
    assert betas([0.5, 0.25, 0.1, 0]) == pytest.approx([0.5] * 4)
    assert betas([0.1], saved=(0.1 * ADAM_CEILING, 0.5 * ADAM_CEILING)) == pytest.approx([0.5])


def test_a_restart_at_a_much_lower_rate_gets_its_momentum_back():
    assert betas([0.1], saved=(ADAM_CEILING, ADAM_CEILING)) == pytest.approx([0.9])


def test_sgd_counts_with_its_own_momentum_and_has_no_ceiling_without_one():
    assert sgd_headroom(SGD_CEILING / 20, 0.9) == pytest.approx(2)
    assert sgd_headroom(10 * SGD_CEILING, 0) == math.inf


@pytest.mark.parametrize(
    ("headroom", "train", "factor"),
    [
        (math.inf, {}, 3),
        (1.5, {}, 1.5),
        (0.5, {}, 1),
        (0.5, {"momentum": 0.75}, 4),
        (math.inf, {"momentum": 0}, 1),
    ],
)
@virtual
async def test_the_status_shows_the_factor_in_force_and_the_users_key_wins(
    swarm, headroom, train, factor
):
    for name in ("a1", "b2", "c3"):
        learner = Quadratic(np.ones(4, np.float32), 0.01)
        learner.headroom = headroom
        node = swarm.start(name, learner, train=train)
    await asyncio.sleep(2)
    status = describe(node)
    assert status["momentum_factor"] == pytest.approx(factor)
    assert ("momentum" in status["update_rule"]) == (factor > 1)
    assert (node.state.drift() is not None) == (factor > 1)
