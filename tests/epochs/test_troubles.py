"""One member's trouble ends only that member, and every wait ends."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.errors import RunError
from p2pfl.sim.threads import sleep
from tests.loop.digits import SIZE, Digits, loss_of
from tests.loop.epochs import Script, add_host, have_one_result, play
from tests.loop.programs import Loops
from tests.sim import link_faults
from tests.sim.backups import backup_of, forget_identity, restore_backup
from tests.sim.troubles import lose_large_messages
from tests.tiers import extended_case

pytestmark = pytest.mark.slow

IMPATIENT = {"wait_minutes": 0.2}


def world_of(names, step_s=0.4, **given):
    loops = Loops(**given)
    return loops, *(loops.host(name, step_s) for name in names)


async def run_for(seconds, loops, script):
    loops.world.loop.call_later(seconds, loops.world.kill, loops.host(script.name))
    await loops.run(script.name, script)


@pytest.mark.extended
def test_a_stretch_that_a_power_cut_makes_members_repeat_is_not_added_twice():
    loops, *hosts = world_of("abc")
    scripts = [Script(name, wait_for=3, options={"checkpoint_every_s": 10.0}) for name in "abc"]
    held = []

    async def power_cut():
        await asyncio.sleep(19)
        await hosts[2].node.checkpointer.save(is_last=False)
        for host in hosts:
            loops.world.kill(host)
        await asyncio.sleep(1)
        await asyncio.gather(*(loops.run(one.name, one) for one in scripts[:2]), laptop())

    async def laptop():
        await asyncio.sleep(8)
        run = hosts[0].node.current_run
        loops.world.loop.call_later(2, lambda: held.append(run.progress.own.batches))
        await loops.run("c", scripts[2])

    play(loops, *scripts, meanwhile=power_cut)
    assert have_one_result(*scripts)
    assert held == [pytest.approx((19 + 2) / 0.4, abs=5)]


@pytest.mark.extended
@pytest.mark.parametrize(("away_s", "has_host"), [(1, False), (25, False), extended_case(25, True)])
def test_a_member_that_has_lost_its_state_takes_its_old_place(away_s, has_host):
    loops, *_, lost = world_of("abc", 0.7, signs=True)
    if has_host:
        loops.world.loop.call_at(0.1, add_host(loops))
    a, b, c = (Script(name, 15, wait_for=3) for name in "abc")

    async def lose():
        await run_for(8, loops, c)
        loops.world.wipe(lost)
        await asyncio.sleep(away_s)
        await loops.run("c", c)

    play(loops, a, b, meanwhile=lose)
    assert have_one_result(a, b, c)
    assert [one["name"] for one in a.end["steps"]] == ["a", "b", "c"]


@pytest.mark.ci_cases("True-1")
@pytest.mark.each_choice
@pytest.mark.parametrize("starts_since", [1, 2])
@pytest.mark.parametrize("follows_advice", [True, False])
def test_a_member_with_a_restored_backup_is_told_and_ends_nothing(
    starts_since, follows_advice, caplog
):
    loops, _, host = world_of("ab", 0.5)
    a, b = (Script(name, 20, 5, 2, IMPATIENT | {"checkpoint_every_s": 1.0}) for name in "ab")

    async def restore():
        await run_for(3, loops, b)
        backup = backup_of(host.disk)
        for _ in range(starts_since):
            await run_for(3, loops, b)
        restore_backup(loops.world, host, backup)
        with pytest.raises(RunError, match="from a backup, or was copied; delete"):
            await loops.run("b", b)
        if follows_advice:
            forget_identity(host)
            await loops.run("b", b)

    play(loops, a, meanwhile=restore)
    assert have_one_result(a, b) if follows_advice else have_one_result(a, is_partial=True)
    assert (a.end["share"], len(a.end["steps"])) == (1, 2)
    assert "run 1 begins" not in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("signs", [extended_case(False), True])
def test_a_member_that_finds_its_lost_state_again_counts_once(signs):
    loops, _, host = world_of("ab", signs=signs)
    a, b = (Script(name, wait_for=2, options={"checkpoint_every_s": 1.0}) for name in "ab")

    async def lose_and_find():
        await run_for(5, loops, b)
        backup = backup_of(host.disk)
        loops.world.wipe(host)
        await run_for(15, loops, b)
        await asyncio.sleep(0.5)
        restore_backup(loops.world, host, backup)
        await loops.run("b", b)

    play(loops, a, meanwhile=lose_and_find)
    assert have_one_result(a, b)
    assert [one["name"] for one in a.end["steps"]] == ["a", "b"]


@pytest.mark.extended
def test_a_member_that_has_trained_beside_its_namesake_is_missed():
    loops, *_ = world_of("abc")
    a, b, twin = Script("a", wait_for=2), Script("b", wait_for=2), Script("b")

    async def both():
        async def later():
            await asyncio.sleep(4)
            await loops.run("c", twin)

        await asyncio.gather(run_for(8, loops, b), later())

    play(loops, a, meanwhile=both)
    assert have_one_result(a, twin, is_partial=True)


@pytest.mark.extended
def test_a_quick_restart_behind_a_host_costs_no_whole_model(caplog):
    caplog.set_level("INFO", "p2pfl.epochs.replication.holder")
    loops, *_ = world_of("ab", 0.35)
    loops.world.loop.call_at(0.1, add_host(loops, SIZE))
    a, b = (Digits(name, 2, count=4, options={"checkpoint_every_s": 5.0}) for name in "ab")

    async def restart():
        await run_for(14, loops, b)
        await asyncio.sleep(1)
        caplog.clear()
        await loops.run("b", b)

    play(loops, a, meanwhile=restart)
    assert have_one_result(a, b)
    assert "took the common model" not in caplog.text


@pytest.mark.extended
def test_the_notes_of_a_meeting_in_a_short_split_cost_no_whole_model(caplog):
    def validate(swarm, epoch):
        with swarm.together():
            for _ in range(25):
                swarm.mean(1.0)

    caplog.set_level("INFO", "p2pfl.epochs.replication.holder")
    loops, *hosts = world_of("abc", 0.35)
    scripts = [Digits(name, 3, count=4, after_epoch=validate) for name in "abc"]
    links, addresses = loops.world.network.links, [one.address for one in hosts]
    loops.world.loop.call_at(8, link_faults.partition, links, addresses[:2], addresses[2:])
    loops.world.loop.call_at(16, lambda: links.repair(*links))
    play(loops, *scripts)
    assert have_one_result(*scripts)
    assert "took the common model" not in caplog.text


@pytest.mark.ci_cases("a-a")
@pytest.mark.parametrize(
    ("names", "full"), [("a", "a"), ("ab", "a"), ("ab", "b"), extended_case("ab", "ab")]
)
def test_a_script_gets_the_result_although_its_disk_is_full(names, full, capsys):
    loops, *_ = world_of(names)
    for name in full:
        loops.world.loop.call_at(1, setattr, loops.host(name).disk, "is_full", True)
    scripts = [Script(name, 4, 2, len(names)) for name in names]
    assert play(loops, *scripts) < 100
    for one in scripts:
        assert one.result == scripts[0].result
        assert one.end["is_partial"] == (one.name in full)
    assert "is not stored, since this site's disk is full" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("lives_s", "loses_state"), [(0, False), extended_case(3, False), (3, True)]
)
def test_a_large_member_that_crashes_at_every_start_is_given_up(lives_s, loses_state):
    loops, host, _ = world_of("ab")
    large = Digits("a", 2, options={"checkpoint_every_s": 1.0})
    small = Digits("b", 2, 2, options=IMPATIENT)

    async def service_manager():
        await run_for(5, loops, large)
        large.before_step = lambda: sleep(lives_s) or 1 / 0
        while small.end is None:
            await asyncio.sleep(2)
            if loses_state:
                loops.world.wipe(host)
            with suppress(ZeroDivisionError, RunError):
                await run_for(lives_s + 1, loops, large)

    assert play(loops, small, meanwhile=service_manager) < 70
    assert have_one_result(small, is_partial=True)


@pytest.mark.extended
def test_a_member_that_has_given_up_does_not_end_the_run_of_the_others():
    loops, *hosts = world_of("abc", 0.5)
    a, b, c = (Script(name, 20, 5, 3, IMPATIENT) for name in "abc")
    links = loops.world.network.links

    def saves_slowly(swarm, epoch):
        if hosts[2].node.current_run.is_over:
            links.repair(*links)
            sleep(20)

    c.after_epoch = saves_slowly
    sides = [one.address for one in hosts[:2]], [hosts[2].address]
    loops.world.loop.call_at(3, link_faults.partition, links, *sides)
    play(loops, a, b, c)
    assert not list(links)
    assert have_one_result(a, b, is_partial=True)
    assert have_one_result(c, is_partial=True)
    assert a.end["share"] == 1
    assert a.result[0] > 30 > c.result[0]


@pytest.mark.ci_cases("download")
@pytest.mark.parametrize("direction", [0, 1], ids=["upload", "download"])
def test_a_member_whose_line_loses_all_updates_ends_nothing(direction, caplog):
    loops, _, _, host = world_of("abc")
    a, b, c = (Digits(name, 3, options=IMPATIENT) for name in "abc")

    def is_lost(*ends):
        return ends[direction] == host.address and loops.world.loop.time() > 3

    async def troubled():
        with suppress(RunError):
            await loops.run("c", c)

    lose_large_messages(loops.world.network, is_lost)
    play(loops, a, b, meanwhile=troubled)
    assert "the updates of this member have not arrived at " + "ac"[direction] in caplog.text
    assert have_one_result(a, b, is_partial=True)
    assert c.end is None or c.end["is_partial"]
    assert loss_of(a.result) < 0.3


@pytest.mark.extended
@pytest.mark.parametrize("is_sender", [True, False])
def test_if_updates_are_offered_and_never_come_the_larger_side_goes_on(is_sender, monkeypatch):
    loops, _, _, host = world_of("abc")
    a, b, c = (Digits(name, 3, options=IMPATIENT) for name in "abc")
    loaded = UpdateSpreader._with_lacking

    def emptied(self, message, peer, *rest):
        is_of_c = (self._me if is_sender else peer) == host.disk.node
        is_lost = is_of_c and loops.world.loop.time() > 3
        return message if is_lost else loaded(self, message, peer, *rest)

    async def troubled():
        with nullcontext() if is_sender else pytest.raises(RunError, match="got no further for 12"):
            await loops.run("c", c)

    monkeypatch.setattr(UpdateSpreader, "_with_lacking", emptied)
    assert play(loops, a, b, meanwhile=troubled) < 100
    assert have_one_result(a, b, is_partial=True)
    assert a.epochs == list(range(8))
    assert loss_of(a.result) < 0.3


@pytest.mark.extended
def test_a_member_that_returns_after_the_end_hears_of_it_from_a_host_and_can_complete_it(caplog):
    loops, _, device = world_of("ab")
    loops.world.loop.call_at(0.1, add_host(loops))
    loops.world.loop.call_at(6, loops.world.kill, device)
    a, b = (Script(name, 5, wait_for=2) for name in "ab")

    async def come_back():
        await asyncio.gather(loops.run("a", a), loops.run("b", b))
        assert have_one_result(a, is_partial=True)
        await asyncio.gather(loops.run("b", b), follow_the_advice())

    async def follow_the_advice():
        await asyncio.sleep(12)
        assert "the others have ended this run with a partial result" in caplog.text
        await loops.run("a", a)

    play(loops, meanwhile=come_back)
    assert have_one_result(a, b)
