"""A complete end says so if members have missed much of the run, and only then."""

import asyncio
import re

import pytest

from p2pfl.core.results.seal import MISSED
from p2pfl.epochs.rules.model.update import LogEntry
from p2pfl.epochs.rules.plan.progress import DONE, Work
from p2pfl.epochs.rules.plan.seats import Seat
from p2pfl.epochs.rules.plan.shortfall import missed_after
from tests.loop.epochs import Script, have_one_result, play
from tests.loop.programs import Loops
from tests.sim import link_faults


def missed_by(script):
    return {name: int(share) for name, share in re.findall(r"(\w) (\d+)%", script.end["caveat"])}


def pair(step_s=0.1, slowness=1, wait_for=2):
    loops = Loops()
    loops.host("a", step_s), loops.host("b", slowness * step_s)
    options = {"checkpoint_every_s": 0.5}
    return loops, *(Script(name, wait_for=wait_for, options=options) for name in "ab")


def test_a_late_start_is_told_to_all_and_sealed(capsys):
    loops, a, b = pair(wait_for=None)
    play(loops, a, b, starts={"b": 4})
    assert have_one_result(a, b)
    assert missed_by(a) == missed_by(b) == {"b": pytest.approx(40, abs=4)}
    assert len(re.findall("warning: .* missed part of the run: b", capsys.readouterr().err)) == 2
    for receipt in loops.host("a").disk.choose().saved.provenance.sealed.seal.receipts:
        assert {one.name: one.value for one in receipt.facts}[MISSED] == f"b {missed_by(a)['b']}%"


@pytest.mark.extended
def test_a_start_after_half_of_the_run_makes_the_end_partial():
    loops, a, b = pair(wait_for=None)
    play(loops, a, b, starts={"b": 6})
    assert have_one_result(a, b, is_partial=True)
    assert "b took no step from 0% to 6" in a.end["text"]


@pytest.mark.extended
@pytest.mark.parametrize(("crashes", "missed"), [(1, {}), (4, {"b": pytest.approx(22, abs=5)})])
def test_short_absences_add_up(crashes, missed):
    loops, a, b = pair()

    async def crash():
        for _ in range(crashes):
            loops.world.loop.call_later(1.5, loops.world.kill, loops.host("b"))
            await loops.run("b", b)
            await asyncio.sleep(1)
        await loops.run("b", b)

    play(loops, a, meanwhile=crash)
    assert have_one_result(a, b)
    assert missed_by(a) == missed


@pytest.mark.extended
def test_both_sides_of_a_split_have_missed_the_other():
    loops, a, b = pair(0.3)
    links = loops.world.network.links
    loops.world.loop.call_at(
        2, link_faults.partition, links, *([one.address] for one in loops.world.hosts)
    )
    loops.world.loop.call_at(11, lambda: links.repair(*links))
    play(loops, a, b)
    assert have_one_result(a, b)
    assert missed_by(a).keys() == {"a", "b"}


@pytest.mark.ci_cases("0.02-10-0")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("step_s", "slowness", "last_epoch"),
    [(0.02, 1, 0), (0.02, 10, 0), (0.02, 10, 4), (0.002, 3, 4)],
)
def test_neither_a_slow_member_nor_an_early_stop_is_an_absence(step_s, slowness, last_epoch):
    loops, a, b = pair(step_s, slowness)
    a.after_epoch = lambda swarm, epoch: epoch == last_epoch
    play(loops, a, b)
    assert have_one_result(a, b)
    assert a.end["caveat"] == b.end["caveat"] == ""


@pytest.mark.extended
def test_the_absence_of_a_member_that_outruns_its_small_plan_counts():
    loops, a, b = pair(0.2)
    b.batches = 1

    async def crash():
        loops.world.loop.call_later(8, loops.world.kill, loops.host("b"))
        await loops.run("b", b)
        await asyncio.sleep(3)
        await loops.run("b", b)

    play(loops, a, meanwhile=crash)
    assert have_one_result(a, b)
    assert missed_by(a) == {"b": pytest.approx(16, abs=5)}


@pytest.mark.parametrize(("heard", "reached", "missed"), [(30, 54, 14), (10, 28, 0)])
def test_a_pause_beside_a_large_update_counts_but_late_news_do_not(heard, reached, missed):
    last = LogEntry("a", 0, 1, batches=30, reached=heard * DONE // 100)
    work = Work(Seat("a", 1, "", "a", 1, 100), batches=10, reached=reached * DONE // 100)
    assert round(100 * missed_after(last, work, 40) / DONE) == missed


@pytest.mark.parametrize(("excused_until", "missed"), [(0, 40), (60, 0), (30, 30)])
def test_late_news_after_a_wait_for_a_straggler_are_no_absence(excused_until, missed):
    last = LogEntry("a", 0, 1, batches=30, reached=20 * DONE // 100)
    work = Work(Seat("a", 1, "", "a", 1, 100), batches=10, reached=70 * DONE // 100)
    found = missed_after(last, work, 40, excused_until * DONE // 100)
    assert round(100 * found / DONE) == missed
