"""A member with `at_most` spreads its batches over the run, and takes no more after a restart."""

import asyncio
import re
from contextlib import suppress
from functools import partial

import numpy as np
import pytest

from p2pfl.core.results.seal import STEPS
from p2pfl.errors import ConfigError, PartialResultError, RunError, StateError
from p2pfl.loop.run.steps import Marks
from tests.loop.programs import Loops, join

slow = pytest.mark.slow


def by_epochs(name, seen, wait_for=2, meets=False, **terms):
    weights = np.ones(2, np.float32)
    with suppress(PartialResultError), join(weights, name=name, wait_minutes=0.5) as swarm:
        for epoch in swarm.epochs(4, range(10), wait_for=wait_for, **terms):
            for _ in epoch:
                seen.append((int(epoch), swarm.status()["progress"]["share"]))
                weights = swarm.mix(weights + np.float32([name == "a", name == "b"]) / 10)
            if meets:
                with swarm.together():
                    assert swarm.mean(name == "a") == 0.5
    return swarm.result().tolist(), swarm.status()


def unequal():
    loops = Loops()
    loops.host("a", 0.01), loops.host("b", 0.1)
    return loops


@pytest.mark.ci_cases
@slow
@pytest.mark.parametrize(
    ("at_most", "theirs", "meets"),
    [(1, 1, False), (0.5, None, True), (1.5, None, False)],
)
def test_a_fast_member_spreads_its_share_over_the_whole_run(at_most, theirs, meets):
    seen, most = [], int(40 * at_most)
    (a, _), (b, status) = unequal().together(
        a=partial(by_epochs, "a", seen, meets=meets, at_most=at_most),
        b=partial(by_epochs, "b", [], meets=meets, at_most=theirs),
    )
    assert [epoch for epoch, _ in seen] == sorted([0, 1, 2, 3] * (most // 4))
    assert [share for _, share in seen] == pytest.approx(np.arange(most) / most, abs=0.1)
    assert a == b
    assert theirs is None or a == pytest.approx([3, 3], abs=0.15)
    assert not status["progress"]["is_partial"]
    assert status["progress"]["steps"][0]["at_most"] == most


@pytest.mark.ci_cases("0.3")
@slow
@pytest.mark.parametrize("at_most", [1, 0.3])
def test_by_steps_it_gets_every_mark(at_most):
    def program(name, at_most):
        weights, seen = np.ones(2, np.float32), []
        with join(weights, name=name) as swarm:
            for step in swarm.steps(
                40, every=10, wait_for=2, at_most=at_most, at_least=int(name == "b")
            ):
                if step % 10 == 0 or step == 39:
                    with swarm.together():
                        assert swarm.mean(name == "a") == 0.5
                weights = swarm.mix(weights + 0.1)
                seen.append(step)
        assert not swarm.status()["progress"]["is_partial"]
        return seen

    seen, _ = unequal().together(a=partial(program, "a", at_most), b=partial(program, "b", None))
    assert len(seen) == len(set(seen)) == 40 * at_most
    assert {0, 9, 10, 19, 20, 29, 30, 39} <= set(seen)


@pytest.mark.parametrize("marks", [Marks(steps, n) for steps in (20, 21) for n in (1, 2, 7, 21)])
def test_the_marks_after_a_step_are_counted(marks):
    is_mark = [marks.first_from(step) == step for step in range(marks.steps)]
    assert all(marks.count_after(at) == sum(is_mark[at + 1 :]) for at in range(marks.steps))


async def killed_after(loops, batches, seen, program):
    running = asyncio.gather(loops.run("a", program))
    while len(seen) < batches:  # noqa: ASYNC110
        await asyncio.sleep(0.002)
    loops.world.kill(loops.host("a"))
    await running


@pytest.mark.ci_cases("1-15")
@slow
@pytest.mark.parametrize(("members", "batches"), [(1, 15), (2, 15), (2, 40)])
def test_it_holds_across_a_crash_even_if_the_restart_forgets_it(members, batches):
    loops, seen = unequal(), []
    program = partial(by_epochs, "a", seen, members)

    async def twice():
        await killed_after(loops, batches, seen, partial(program, at_most=1))
        return await loops.run("a", program)

    async def both():
        b = partial(by_epochs, "b", [], at_most=1)
        return await asyncio.gather(twice(), *(loops.run("b", b) for _ in range(members - 1)))

    status, *others = (status for _, status in loops.play(both))
    for one in (status, *others) if others else ():
        kept, lost = re.search(
            r"a (\d+) \(planned 40\), and (\d+) lost", one["progress"]["work"]
        ).groups()
        assert int(kept) + int(lost) == 40
    assert len(seen) == 40
    assert not status["progress"]["is_partial"]
    assert "steps were lost" in " ".join(status["warnings"])


@pytest.mark.extended
@slow
def test_a_member_that_may_not_take_over_waits_and_then_ends_partial(caplog):
    loops, seen, theirs = unequal(), [], []

    async def both():
        a = killed_after(loops, 10, seen, partial(by_epochs, "a", seen))
        return await asyncio.gather(a, loops.run("b", partial(by_epochs, "b", theirs, at_most=1)))

    assert loops.play(both)[1][1]["progress"]["is_partial"]
    assert len(theirs) < 20
    assert "paused until a is back" in caplog.text


@pytest.mark.parametrize(
    ("terms", "disk", "error", "message"),
    [
        ({"at_most": 0}, {}, ConfigError, "above 0"),
        ({"at_most": 0.05}, {}, ConfigError, "leaves 2 batches"),
        ({"at_most": 0.5, "at_least": 0.6}, {}, ConfigError, "below at_least"),
        ({"at_most": 1}, {"quota": b"{"}, StateError, "cannot be read"),
    ],
)
def test_no_batch_is_taken_if_the_limit_is_unusable(terms, disk, error, message):
    loops, seen = Loops(), []
    loops.host("a").disk.quota = disk.get("quota")

    def program():
        with pytest.raises(error, match=message):
            by_epochs("a", seen, 1, **terms)

    loops.together(a=program)
    assert not seen


def with_faults(name, nans=(), fails_at=None, wait_for=2, **options):
    weights = np.ones(2, np.float32)
    swarm = join(weights, name=name, wait_minutes=0.1, **options)
    with suppress(PartialResultError), swarm:
        for step, _ in enumerate(swarm.steps(40, wait_for=wait_for, at_most=1)):
            if step == fails_at:
                raise KeyError
            weights = swarm.mix(weights + (np.nan if step in nans else 0.1))
    return swarm.provenance.sealed.seal


def test_a_restart_that_has_lost_most_steps_ends_partial_until_a_next_run():
    loops = Loops()
    disk = loops.host("a").disk

    def program():
        alone = partial(with_faults, "a", wait_for=1)
        for fails_at in 30, 3:
            with pytest.raises(KeyError):
                alone(fails_at=fails_at)
            disk.newest = disk.previous = None
            disk.models.clear()
        return alone(), alone(resume=True), alone(resume=True, next_run=True)

    ((first, again, following),) = loops.together(a=program)
    assert first.shortfall == again.shortfall == "a lost 35 of its 40 steps"
    assert first.receipts[0].fact(STEPS).startswith("5 40 ")
    assert following.is_complete


@pytest.mark.ci_cases
@slow
@pytest.mark.parametrize("faulty", "ab")
def test_scattered_failures_end_no_member_but_many_make_the_end_partial_for_all(faulty):
    nans = [step for step in range(36) if step % 9 > 2]
    programs = {name: partial(with_faults, name, nans * (name == faulty)) for name in "ab"}
    for seal in unequal().together(**programs):
        assert seal.shortfall.startswith(f"{faulty} lost")


def test_failures_in_a_row_end_a_member_although_its_dropped_steps_count():
    def broken():
        with pytest.raises(RunError, match="10 times in a row"):
            with_faults("a", range(3, 40))

    assert unequal().together(a=broken, b=partial(with_faults, "b"))[1].is_partial
