"""Honest nodes in robust mode that refuse each other's models find together again."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.wire.messages import Pull
from tests.node.swarm import NAMES, virtual
from tests.node.test_small_robust_swarms import GOAL, ROBUST, forge_pull_replies

pytestmark = pytest.mark.slow


@virtual
async def test_a_resync_does_not_wait_for_the_upload_of_a_member_that_answers_calls(swarm):
    stray, restarted, *_ = swarm.start_all_averaging([GOAL] * 4, **ROBUST)
    await asyncio.sleep(3)
    # a member whose port was closed calls again, as after a restart, and is about to be dialled
    reachability = stray.puller.peers.reachability
    for _ in range(2):
        reachability.on_failure(restarted.puller.rpc.me)
    call = restarted.puller.rpc.packet(Pull("float32"), stray.puller.rpc.me)
    reachability.on_call(call, has_replied=True, is_eager=False)
    assert reachability.cannot_be_called()
    stray.state.x[:] = -GOAL
    for name in NAMES[1:4]:
        stray.state.distances.record_refusal(name.rjust(8, "0"))
    async with asyncio.timeout(1):
        await stray.puller.resync()
    assert swarm.details("a1", "resynced") == ["refused by all: 3 models"]
    assert np.allclose(stray.state.x, GOAL, atol=0.01)


@pytest.mark.ci_cases("full-++-", "star-+++--")
@pytest.mark.parametrize(
    ("topology", "signs"),
    [("full", "++-"), ("full", "++--"), ("ring", "+++---"), ("star", "+++--")],
)
@virtual
async def test_two_sides_that_are_too_far_apart_end_with_one_model(swarm, topology, signs):
    models = [GOAL if sign == "+" else -GOAL for sign in signs]
    swarm.start_all_averaging(models, topology=topology, **ROBUST)
    for _ in range(30):
        await asyncio.sleep(10)
        if np.ptp(swarm.vectors(), axis=0).max() < 0.01:
            break
    assert np.allclose(swarm.vectors(), swarm.vectors()[0], atol=0.01)
    assert np.allclose(abs(swarm.vectors()), abs(GOAL), atol=0.01)


@pytest.mark.ci_cases("full-3")
@pytest.mark.parametrize(("topology", "count"), [("full", 2), ("full", 3), ("ring", 5)])
@virtual
async def test_one_member_that_refuses_all_cannot_replace_a_model(swarm, topology, count):
    models = [GOAL] * (count - 1) + [-GOAL]
    *honest, attacker = swarm.start_all_averaging(models, topology=topology, **ROBUST)
    forge_pull_replies(attacker, -50 * GOAL)
    attacker.puller._pull_candidates = list  # it stays apart
    await asyncio.sleep(60)
    assert any(node.state.distances.keeps_refusing(attacker.puller.rpc.me) for node in honest)
    for node in honest:
        assert np.allclose(node.state.x, GOAL, atol=0.01)
        assert swarm.details(node.config.name, "resynced") == []
