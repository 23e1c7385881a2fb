"""A member that hardly trains costs the others no more than one that has gone."""

import asyncio

import pytest

from p2pfl.dashboard.view import node_rows
from p2pfl.node.status import describe
from tests.absence.test_absences import MODEL, X, Y, kept, play, recall
from tests.node.sites import start_host, start_site
from tests.node.stalls import stall, stalling
from tests.node.swarm import Quadratic, virtual
from tests.node.test_speeds import CORNERS

STEP_S = 0.019, 0.023, 0.027


async def until(condition):
    for _ in range(2000):
        if condition():
            return
        await asyncio.sleep(0.005)
    pytest.fail("it did not happen within ten seconds")


def states(node):
    status = describe(node)
    return {row["name"]: row["state"] for row in node_rows(status, status["members"])}


def served_accuracy(host):
    views = MODEL.layout.views(host.node.result().weights)
    return (MODEL.outputs(views, X).argmax(1) == Y).mean()


@pytest.mark.parametrize(("stall_s", "run_s"), [(3, 0.1), (0.2, 0.01)])
def test_a_starved_members_classes_are_kept_also_over_a_restart(stall_s, run_s, caplog):
    async def story(world, a, b, c, d):
        await asyncio.sleep(3)
        before = recall(a)
        async with stalling(c.context, stall_s, run_s):
            await asyncio.sleep(20)
            status = describe(a.node)
            assert "keeping classes of c, slow since" in status["kept_classes"][0]["text"]
            assert [text for text in status["warnings"] if text.startswith("slow, ")]
            assert states(a.node)["c"] == "slow"
            assert status["result"]["model"] != "latest"
            await world.stop(a)
            world.start(a)
            for _ in range(10):
                await asyncio.sleep(1)
                assert kept(a) == kept(b) == [2]
            assert min(recall(a), recall(b)) > before - 0.05 > 0.8
        await asyncio.sleep(10)
        assert kept(a) == kept(b) == []
        assert states(a.node)["c"] != "slow"
        assert not [text for text in describe(a.node)["warnings"] if "slow" in text]

    play(story)
    assert caplog.text.count("slow, at under a quarter of the usual pace: c") == 3


@pytest.mark.extended
def test_a_starved_member_is_still_waited_for_while_another_stalls_now_and_then():
    async def story(world, a, b, c, d):
        world.start(d)
        await asyncio.sleep(25)
        async with stalling(c.context, 8, 0.3):
            await asyncio.sleep(60)  # only its next completed cycle shows that it is still there
            async with stalling(b.context, 3.5, 6):
                for _ in range(20):
                    await asyncio.sleep(2)
                    assert c.node.id in a.node.keeper.shared.contributors.awaited
                    assert states(a.node)["c"] == "slow"

    play(story, train={"rest_s": 0})


def test_seals_that_a_starved_member_signs_are_of_the_model_from_before():
    async def story(world, a, b, c, d):
        await asyncio.sleep(5)
        async with stalling(c.context, 0.2, 0.01):
            await asyncio.sleep(10)
            keeper = a.node.keeper
            assert keeper.to_seal(True).age == keeper.shared.model.age < a.node.state.age - 200

    play(story)


def test_a_stall_of_seconds_leaves_the_served_model_as_good_as_it_was():
    async def story(world, a, b, c, d):
        world.start(d)
        await asyncio.sleep(10)
        before, lineage = served_accuracy(a), a.node.state.lineage
        await stall(a.context, 6)
        await until(lambda: a.node.state.lineage > lineage)
        assert a.node.keeper.latest().has_mean
        assert served_accuracy(a) > before - 0.02
        # a restore at this moment would keep the weights, which have the missed training
        assert a.node.restoring.present()[0] is a.node.state.weights.read()
        await asyncio.sleep(10)
        assert describe(a.node)["replaced"] is None

    play(story)


@pytest.mark.extended
@virtual
async def test_behind_a_relay_only_the_starved_member_is_slow(swarm):
    start_host(swarm, like=CORNERS[0])
    first, second, starved = (
        start_site(swarm, name, Quadratic(corner, 0.02), step_s=step_s, train={"rest_s": 0})
        for name, corner, step_s in zip(("a1", "b2", "c3"), CORNERS, STEP_S, strict=True)
    )
    for _ in range(60):
        await asyncio.sleep(1)
        assert not first.speeds.paces().slow
    async with stalling(starved.transport.context, 3, 0.02):
        await asyncio.sleep(40)
        assert first.speeds.paces().slow == second.speeds.paces().slow == {starved.id}
    await asyncio.sleep(15)
    assert not first.speeds.paces().slow


@pytest.mark.extended
def test_a_paused_node_does_not_take_a_resting_swarm_for_slow():
    async def story(world, a, b, c, d):
        a.node.throttle.is_held = True
        for _ in range(50):
            await asyncio.sleep(5)
            assert not a.node.speeds.paces().slow
        assert b.node.rest.pause_s(b.node.clock()) > 20

    play(story)


@pytest.mark.extended
@virtual
async def test_a_member_is_not_slow_for_keeping_to_its_data_plan(swarm):
    train = {"rest_s": 0, "cycle_min_s": 0.5}
    free = swarm.start("a1", Quadratic(CORNERS[0], 0.005), train=train)
    plan = {"data_plan": "15MB/day"}
    metered = swarm.start("b2", Quadratic(CORNERS[1], 0.005), train=train, throttle=plan)
    for _ in range(20):
        await asyncio.sleep(10)
        assert not free.speeds.paces().lagging
    assert 0 < metered.state.own_steps < free.state.own_steps / 4


@pytest.mark.extended
@pytest.mark.parametrize("keys", [{"stop": {"members": 3}}, {"fault_model": "byzantine"}])
def test_nobody_is_slow_in_a_run_with_an_end_or_in_robust_mode(keys):
    async def story(world, a, b, c, d):
        await asyncio.sleep(3)
        async with stalling(c.context, 0.2, 0.01):
            await asyncio.sleep(15)
            assert not a.node.speeds.paces().lagging
            assert not a.node.member_record.away

    play(story, **keys)
