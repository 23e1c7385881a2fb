"""A member whose whole process stands still for a minute costs no kind of run its result."""

import asyncio

import pytest

from p2pfl.results.seals.rules.silence import SILENCE_S
from tests.loop.epochs import Script, have_one_result, play
from tests.loop.meetings import Meeter
from tests.loop.programs import Loops
from tests.node.stalls import stall
from tests.results.seals.runs import Run, until_ended, until_sealed

pytestmark = pytest.mark.slow

MINUTE = 60


@pytest.fixture
def loops():
    return Loops()


def stalls(host, condition):
    """Return what stalls a host as soon as a condition on its node holds."""

    async def meanwhile():
        async with asyncio.timeout(MINUTE):
            while not (host.node and condition(host.node)):  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        await stall(host.context, MINUTE)

    return meanwhile


def is_past(steps):
    return lambda node: node.state.own_steps >= steps


def has_stopped(node):
    member = getattr(node.current_run, "member", None)
    return member and member.has_stopped


@pytest.mark.ci_cases("before it signs")
@pytest.mark.parametrize(
    ("names", "when"),
    [("ab", is_past(10)), ("ab", is_past(85)), ("ab", has_stopped)],
    ids=["early", "late", "before it signs"],
)
def test_a_run_by_epochs(loops, names, when):
    scripts = [Script(name, wait_for=len(names)) for name in names]
    assert play(loops, *scripts, meanwhile=stalls(loops.host("b"), when)) > MINUTE
    assert have_one_result(*scripts)


@pytest.mark.extended
def test_a_device_that_stays_silent_is_awaited_for_a_while_only(loops, caplog):
    a, b = (Script(name, wait_for=2) for name in "ab")
    loops.world.loop.call_at(0.5, lambda: loops.world.kill(loops.host("b"), silently=True))
    assert SILENCE_S < play(loops, a, b) < 2 * MINUTE + 10
    assert have_one_result(a, is_partial=True)
    assert "pausing for b" in caplog.text


@pytest.mark.extended
def test_a_run_that_is_stopped_early_at_a_barrier(loops):
    scripts = [Meeter(name, 2, count=20, inside=lambda _, at: at == 4) for name in "ab"]
    play(loops, *scripts, meanwhile=stalls(loops.host("b"), is_past(8)))
    assert have_one_result(*scripts)
    assert scripts[0].means == scripts[1].means


@pytest.mark.extended
def test_a_gossiping_run_whose_end_falls_into_the_stall(tmp_path):
    run = Run(tmp_path, 0.05, members=2)
    east, north = run.add_sites(2)

    async def finish():
        await asyncio.sleep(2)
        await east.node.sealer.finish()

    async def script():
        run.start()
        await until_sealed(east, north)
        await asyncio.gather(stall(north.context, MINUTE), finish())
        assert east.node is not None
        return await until_ended(east, north)

    seal = run.play(script)
    assert seal.is_complete
    assert not seal.candidate.unsigned
