"""An exchange waits for the called learner's steps, and no longer than it has allowed."""

import asyncio
import math
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.cycle.cues import Cues
from p2pfl.gossip.exchange.calls import WAIT_MAX_S, pack_wait, unpack_wait
from p2pfl.ports import Checkpoint
from tests.node.quiet import quiet_nodes
from tests.node.swarm import Quadratic, virtual


async def pair(swarm, *, wait_s=1.0, step_s=0.3):
    """Both have the weights 0. The second trains towards 8, and ends `step_s` after a call."""
    [caller] = await quiet_nodes(swarm, 1)
    caller.state.cycle_s = wait_s
    learner = Quadratic(np.full(4, 8, np.float32), 1.0)
    learner.cues, learner.evaluation_steps = Cues(4, lambda: 0.0), None
    saved = Checkpoint(learner.initial(), None, None, 1000, 1000, 10)
    called = swarm.start("b2", learner, saved=saved, train={"momentum": 0})

    async def until_called(function, *args):
        while not learner.cues.is_called:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        await asyncio.sleep(step_s)
        return function(*args)

    called.trainer.executor = until_called
    await asyncio.sleep(2)
    return caller, called


async def exchange_s(caller, called):
    began = caller.clock()
    assert await caller.initiator.exchange(called.id)
    return pytest.approx(caller.clock() - began, abs=0.02)


@virtual(latency_s=0.001)
async def test_an_exchange_carries_the_called_learners_steps(swarm):
    caller, called = await pair(swarm)
    assert await exchange_s(caller, called) == 0.3
    assert caller.state.x[0] == called.state.x[0] == 4
    assert not called.learner.cues.is_called
    assert caller.state.times.of(called.id).whole.mean_s < 0.02, "the wait is not the link's"
    assert await exchange_s(caller, called) == 0, "the next cycle has hardly begun"


@pytest.mark.parametrize("wait_s", [0.7, 60.0])
@virtual(latency_s=0.001)
async def test_a_learner_that_hangs_holds_up_one_exchange_for_a_bounded_time(swarm, wait_s):
    caller, called = await pair(swarm, wait_s=wait_s, step_s=1000)
    assert await exchange_s(caller, called) == min(wait_s, WAIT_MAX_S)
    assert await exchange_s(caller, called) == 0


@pytest.mark.parametrize(("wait_s", "known_step_s"), [(0, 0), (1, 5)])
@virtual(latency_s=0.001)
async def test_a_peer_that_cannot_wait_for_a_step_is_answered_at_once(swarm, wait_s, known_step_s):
    caller, called = await pair(swarm, wait_s=wait_s)
    called.pace.step_s = known_step_s
    assert await exchange_s(caller, called) == 0
    assert not called.learner.cues.is_called


@virtual(latency_s=0.001)
async def test_a_node_that_stops_answers_a_held_exchange_before_its_last_checkpoint(swarm):
    caller, called = await pair(swarm, step_s=1000)
    caller.state.x[:] += 2
    async with asyncio.TaskGroup() as group:
        exchange = group.create_task(caller.initiator.exchange(called.id))
        await asyncio.sleep(0.1)
        await swarm.stop("b2")
    assert exchange.result()
    assert caller.state.x[0] == swarm.memories["b2"].saved[-1].weights[0] == 1


@pytest.mark.parametrize(
    ("extensions", "seconds"),
    [
        (pack_wait(0.5), 0.5),
        (pack_wait(math.inf), WAIT_MAX_S),
        (pack_wait(math.nan), 0),
        (pack_wait(-1), 0),
        ({"wait": b"x"}, 0),
        ({}, 0),
    ],
)
def test_a_wait_counts_as_far_as_it_is_plausible(extensions, seconds):
    assert unpack_wait(SimpleNamespace(extensions=extensions)) == seconds
