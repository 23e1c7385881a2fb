"""A member that finishes before it finds the others, or that returns after they have gone."""

import asyncio

import pytest

from p2pfl.sim.threads import sleep
from tests.loop.epochs import Script, have_one_result, play
from tests.loop.programs import Loops
from tests.sim import link_faults

pytestmark = pytest.mark.slow

ADVICE = "If they have ended the run already"


@pytest.mark.extended
@pytest.mark.parametrize("restarts", [False, True])
def test_a_member_that_has_finished_alone_leaves_the_others_their_run(restarts, capsys):
    loops = Loops()
    *pair, fast = loops.host("a", 1.0), loops.host("b", 1.0), loops.host("c", 0.05)
    a, b = (Script(name, 10, 5, wait_for=2) for name in "ab")
    c = Script("c", 10, 5, options={"checkpoint_every_s": 1.0})
    links = loops.world.network.links
    link_faults.partition(links, [one.address for one in pair], [fast.address])

    def validates_slowly(swarm, epoch):
        if swarm.progress == 1:
            links.repair(*links)
            sleep(20)

    async def restart():
        await asyncio.sleep(15)
        loops.world.kill(fast)
        await asyncio.sleep(1)
        await loops.run("c", c)

    c.after_epoch = validates_slowly
    play(loops, a, b, c, meanwhile=restart if restarts else None)
    assert min(len(a.seen), len(b.seen)) >= 45
    assert have_one_result(a, b)
    assert a.result[2] == 0
    assert c.result == [0, 0, 50, 0, 0]
    assert (capsys.readouterr().err + c.partial).count("finished before it found a, b") == 1


@pytest.mark.extended
@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_member_that_finds_nobody_is_told_its_options_and_keeps_waiting(has_checkpoint, caplog):
    loops = Loops()
    hosts = [loops.host(name, 0.4) for name in "abc"]
    scripts = [Script(name, 10, 3, 3, {"checkpoint_every_s": 1.0}) for name in "abc"]

    async def outage():
        if has_checkpoint:
            for host in hosts:
                loops.world.loop.call_later(6, loops.world.kill, host)
            await asyncio.gather(*(loops.run(one.name, one) for one in scripts))
        await asyncio.gather(loops.run("c", scripts[2]), the_others_return())

    async def the_others_return():
        await asyncio.sleep(12)
        assert ADVICE in caplog.text
        assert "waits for 30 min" in caplog.text
        await asyncio.sleep(60)
        await asyncio.gather(*(loops.run(one.name, one) for one in scripts[:2]))

    play(loops, meanwhile=outage)
    assert have_one_result(*scripts)
    assert caplog.text.count(ADVICE) == 1
