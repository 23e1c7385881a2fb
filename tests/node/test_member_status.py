"""When the status says that an absent member was last heard, and which of them it lists."""

import asyncio
from types import SimpleNamespace

import pytest

from p2pfl.config import NodeConfig
from p2pfl.dashboard.view import node_rows
from p2pfl.node.status import describe
from p2pfl.sim.world import World
from tests.absence.test_absences import MODEL, X, Y, learner_of
from tests.node.sites import false_alarms, start_host, start_sites
from tests.node.swarm import virtual
from tests.sim import link_faults

TODAY = 1.8e9


def absent_at(today, gone_s, *, is_given_up=False):
    """The absent members of a lone node, which has seen them train so long before `TODAY`."""
    world = World(
        seed=1,
        names="a",
        config=NodeConfig(),
        learner=lambda *_: learner_of(lambda: MODEL, (X, Y)),
        step_s=[0.01],
        recorder=SimpleNamespace(record=lambda *_: None, on_down=lambda _: None),
    )

    async def script():
        (host,) = world.hosts
        world.start(host)
        node = host.node
        node.today = lambda: today
        record = node.member_record
        for seconds in gone_s:
            member = f"{seconds:08}"
            record.on_told(member, member, node.clock() - seconds, TODAY - seconds, b"")
            record.known[member].is_given_up = is_given_up
        return describe(node)["absent"]

    return world.play(script)


def test_of_the_members_that_are_given_up_the_latest_twenty_are_listed():
    listed = absent_at(TODAY, range(125, 100, -1), is_given_up=True)
    assert [one["trained_ago_s"] for one in listed] == list(range(101, 121))


@pytest.mark.parametrize(
    ("today", "shown_s"),
    [(TODAY - 86_400, 600), (TODAY - 300, 600), (50.0, 600), (TODAY + 3600, 4200)],
    ids=["set back a day", "set back less than the absence", "reset to 1970", "after a sleep"],
)
def test_a_clock_that_is_set_back_does_not_shorten_an_absence(today, shown_s):
    assert [one["trained_ago_s"] for one in absent_at(today, [600])] == [shown_s]


@pytest.mark.extended
@pytest.mark.parametrize("has_left", [True, False])
@virtual(latency_s=0.04)
async def test_a_site_behind_a_relay_was_heard_until_it_stopped(swarm, has_left):
    start_host(swarm)
    anna, boris, _ = start_sites(swarm)
    await asyncio.sleep(90)
    if not has_left:
        link_faults.cut(swarm.network.links, {boris.transport.address}, swarm.addresses())
    await swarm.stop("b2")
    await asyncio.sleep(60)
    status = describe(anna)
    (row,) = (one for one in node_rows(status, status["members"]) if one["name"] == "b2")
    assert row["state"] == ("left" if has_left else "dead")
    # the relay vouches for a crashed site until it misses it
    missed_at = false_alarms(swarm, "a1", since=90)[0].at
    assert anna.clock() - missed_at <= row["heard_ago_s"] <= 62
