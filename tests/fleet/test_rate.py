"""One decision sets the learning rate of all members, until an operator resets it."""

import asyncio

import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.core.results.node_state import RateDecision
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.errors import ConfigError
from p2pfl.fleet.rate_command import set_rate
from p2pfl.node.status import describe
from tests.absence.test_absences import play

pytestmark = pytest.mark.slow


async def rate_at(host, rate, *, is_study=False):
    return await set_rate(host.node, rate, is_study=is_study)


def rates(*hosts):
    return [round(describe(host.node)["learning_rate"], 6) for host in hosts]


def test_it_reaches_a_sleeper_and_a_newcomer_survives_crashes_and_is_undone_elsewhere():
    async def story(world, a, b, c, d):
        await world.stop(c)
        answer = await rate_at(a, 0.001)
        assert (answer["told"], answer["own_rate"], answer["before"]) == (["b"], 0.1, None)
        await asyncio.sleep(1)
        world.kill(a)
        world.kill(b)
        for host in b, c, d:
            world.start(host)
        for _ in range(5):
            await asyncio.sleep(1)
            # a newcomer has never had the higher rate, beside which the others must not look idle
            assert not any(host.node.roll_call.idle() for host in (b, c, d))
        assert rates(b, c, d) == [0.001] * 3
        assert "rate       0.001 for the swarm, as set at a," in format_status(describe(d.node))
        assert not [one for one in describe(c.node)["warnings"] if "learning rate" in one]
        assert (await rate_at(d, 0))["before"] == 0.001
        world.start(a)
        await asyncio.sleep(3)
        assert rates(a, b, c, d) == [0.1] * 4
        assert describe(a.node)["swarm_rate"] is None

    play(story)


def test_members_that_cannot_follow_are_named_and_a_slip_is_refused():
    async def story(world, a, b, c, d):
        b.node.learner.base_rate = 0.0
        c.node.rpc.announced &= ~Capability.SWARM_RATE.value
        await asyncio.sleep(1)
        with pytest.raises(ConfigError, match=r"2 is over 10 times this node's own rate of 0\.1"):
            await rate_at(a, 2)
        with pytest.raises(ConfigError, match="expected a number above 0"):
            await rate_at(b, float("nan"))
        with pytest.raises(ConfigError, match="all sites of a study"):
            await rate_at(a, 0.01, is_study=True)
        answer = await rate_at(a, 0.05)
        assert (answer["keeping_own"], answer["unable"]) == (["b"], ["c"])
        await asyncio.sleep(1)
        assert rates(a, b, c) == [0.05, 0.1, 0.1]
        assert "0.05 has no effect at b, c" in " ".join(describe(a.node)["warnings"])
        assert answer["told"] == []
        b.node.learner.why_fixed_rate = "its Rprop is deaf"
        b.node.learner.scale_rate = lambda _: None
        with pytest.raises(ConfigError, match=r"no effect at a, b, and no other .* its Rprop is"):
            await rate_at(b, 2)
        await asyncio.sleep(1)
        assert rates(a) == [0.1]
        assert "at most 10 times its own" in describe(a.node)["swarm_rate"]["text"]

    play(story)


def test_a_rate_with_the_highest_version_can_still_be_reset():
    async def story(world, a, b, c, d):
        c.node.decisions.rate.decision = RateDecision(1e-9, AGE_MAX, "c")
        await asyncio.sleep(1)
        with pytest.raises(ConfigError, match="was changed at c"):
            await rate_at(a, 0.01)
        await rate_at(a, 0)
        await asyncio.sleep(1)
        assert rates(a, b, c) == [0.1] * 3

    play(story)


def test_a_robust_node_neither_sets_a_rate_nor_takes_one():
    async def story(world, a, b, c, d):
        with pytest.raises(ConfigError, match="in robust mode no node takes a setting"):
            await rate_at(a, 0.01)
        b.node.decisions.rate.decide(0.01)
        await asyncio.sleep(1)
        assert a.node.decisions.rate.decision is None
        assert [host.node.state.rule.schedule.rates[0] for host in (a, b)] == [0.1, 0.1]

    play(story, fault_model="byzantine")
