"""Documents reach a node with a data plan, and leave it, without using the plan up."""

import asyncio
from functools import partial

import pytest

from tests.core.world import normal
from tests.node.peers.test_documents import notes, publish
from tests.node.swarm import NAMES, virtual
from tests.sim import last_release

pytestmark = pytest.mark.slow

QUIET = {"train": {"cycle_min_s": 1e6}}
PLAN = {"data_plan": "5MB/day"}


def start(swarm, name, **options):
    node = swarm.start_averaging(name, normal(20), **QUIET, **options)
    node.documents.activate()
    return node


@pytest.mark.ci_cases("p2pfl")
@pytest.mark.parametrize("release", [last_release.TODAY, last_release.LAST])
@virtual
async def test_idle_peers_leave_a_plan_its_pace(swarm, release, monkeypatch):
    if release == last_release.LAST and not last_release.is_available():
        pytest.skip("needs git and the commit of the last release")
    box = start(swarm, "a1", throttle=PLAN)
    monkeypatch.setattr("tests.node.swarm.Node", partial(last_release.node_of, release))
    peers = [start(swarm, name) for name in NAMES[1:3]]
    publish(peers[0], b"news")
    await asyncio.sleep(120)
    used = box.throttle.plan.used
    await asyncio.sleep(600)
    assert box.throttle.plan.used - used < 0.5 * 600 * box.throttle.plan.rate_bytes_per_s
    assert notes(box) == {b"news"}
    publish(box, b"its own")
    await asyncio.sleep(5)
    assert [notes(peer) for peer in peers] == [{b"news", b"its own"}] * 2


@virtual
async def test_a_peers_change_reaches_an_idle_box_at_once(swarm):
    box, peer = start(swarm, "a1", throttle=PLAN), start(swarm, "b2")
    publish(peer, b"first")
    await asyncio.sleep(100)
    publish(peer, b"second")
    await asyncio.sleep(2)
    assert notes(box) == {b"second"}


@virtual
async def test_changes_without_end_do_not_use_a_plan_up(swarm):
    box, peer = start(swarm, "a1", throttle=PLAN), start(swarm, "b2")
    for number in range(600):
        publish(peer, str(number).encode())
        await asyncio.sleep(1)
    assert box.throttle.plan.used < 0.08 * 5e6, "twice the head start, and ten minutes of the day"
