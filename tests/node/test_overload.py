"""An overloaded node says so once, and one that has only slept does not."""

import asyncio

import pytest

from p2pfl.cli.member_table import member_lines
from p2pfl.core.events import OVERLOADED
from p2pfl.dashboard.view import node_rows
from p2pfl.node.member_status import OVERLOAD_WARNING as WARNING
from p2pfl.node.status import describe, gossiped_fields
from tests.absence.test_absences import play
from tests.node.sites import GOAL, Private
from tests.node.stalls import stall, stalling
from tests.node.swarm import Quadratic, virtual


def remarks(node):
    status = describe(node)
    return {row["name"]: row["remarks"] for row in node_rows(status, status["members"])}


@pytest.mark.parametrize(("stall_s", "run_s"), [(3, 0.1), (0.4, 0.003), (0.097, 0.003)])
@virtual(latency_s=0.001)
async def test_a_starved_node_says_so_once_and_while_it_lasts(swarm, stall_s, run_s, caplog):
    healthy, starved = swarm.start_all(2, Quadratic(GOAL))
    await asyncio.sleep(2)
    for _ in range(2):
        async with stalling(starved.transport.context, stall_s, run_s):
            await asyncio.sleep(25)
        await asyncio.sleep(2)
        assert describe(starved)["overloaded"] is True
        assert WARNING in describe(starved)["warnings"]
        assert describe(healthy)["overloaded"] is False
        for node in (healthy, starved):
            assert remarks(node)["b2"].startswith("overloaded")
            assert "overloaded" not in remarks(node)["a1"]
            [row] = [line for line in member_lines(describe(node)) if "overloaded" in line]
            assert "b2" in row
        await asyncio.sleep(8)
        assert describe(starved)["overloaded"] is False
        assert WARNING not in describe(starved)["warnings"]
        assert "overloaded" not in remarks(healthy)["b2"]
    assert caplog.text.count("is overloaded") == len(swarm.details("b2", OVERLOADED)) == 1


@pytest.mark.parametrize(("stall_s", "run_s"), [(600, 3), (0.5, 1)])
@virtual
async def test_sleeping_or_being_late_now_and_then_is_no_overload(swarm, stall_s, run_s):
    node = swarm.start("a1", Quadratic(GOAL))
    for _ in range(12):
        await asyncio.sleep(run_s)
        await stall(node.transport.context, stall_s)
    assert not swarm.details("a1", OVERLOADED)


@virtual
async def test_a_private_node_says_it_only_in_its_log(swarm, caplog):
    privacy = {"epsilon": 8, "steps": 1000}
    node = swarm.start("a1", Private(privacy), privacy=privacy)
    async with stalling(node.transport.context, 3, 0.1):
        await asyncio.sleep(25)
    assert caplog.text.count("is overloaded") == 1
    assert gossiped_fields(node)["overloaded"] is None
    assert describe(node)["overloaded"] is False
    assert WARNING not in describe(node)["warnings"]
    assert not swarm.details("a1", OVERLOADED)


@virtual(latency_s=0.001)
async def test_the_row_of_a_member_that_has_gone_is_not_overloaded(swarm):
    healthy, starved = swarm.start_all(2, Quadratic(GOAL))
    async with stalling(starved.transport.context, 0.4, 0.1):
        await asyncio.sleep(20)
    assert "overloaded" in remarks(healthy)["b2"]
    await swarm.stop("b2")
    await asyncio.sleep(1)
    assert "overloaded" not in remarks(healthy)["b2"]


@pytest.mark.extended
def test_a_fallen_score_names_the_member_that_is_overloaded(caplog):
    async def story(world, a, b, c, d):
        async with stalling(c.context, 0.4, 0.01):
            await asyncio.sleep(15)
            evaluate = a.node.learner.evaluate
            a.node.learner.evaluate = lambda weights: evaluate(-weights)
            await asyncio.sleep(30)

    play(story, status={"enabled": True})
    warnings = [text for text in caplog.messages if text.startswith("the accuracy")]
    assert warnings
    assert all(text.endswith("; 'c' is overloaded") for text in warnings)
