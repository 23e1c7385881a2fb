"""A member that stalls holds up nobody's updates, and blames nobody for its own delay."""

import asyncio
import re

import numpy as np
import pytest

from p2pfl.errors import PartialResultError
from p2pfl.sim.faults import Conditions
from tests.loop.epochs import Script, play
from tests.loop.programs import Loops, join
from tests.node.stalls import stall, stalling

pytestmark = pytest.mark.slow

SIZE = 20_000


def run(stall_s, run_s, bytes_per_s=None):
    """Let c stall; return by name the size of each step's next update, the end and the model."""
    loops = Loops(conditions=Conditions(latency_s=0.001))
    *_, weak = (loops.host(name, 0.1) for name in "abc")
    weak.up_bytes_per_s = weak.down_bytes_per_s = bytes_per_s
    found = {}

    def script(name):
        rng, sizes = np.random.default_rng(ord(name)), []
        weights = np.zeros(SIZE, np.float32)
        try:
            with join(weights, name=name) as swarm:
                for _ in swarm.steps(80, wait_for=3):
                    weights = swarm.mix(weights + rng.normal(0, 0.01, SIZE).astype(np.float32))
                    sizes.append(loops.host(name).node.current_run.member.pace.count)
        except PartialResultError as error:  # c may stand still for too much of the run
            if not re.match("the result is partial, as c took [^,;]*;", str(error)):
                raise
        found[name] = sizes, swarm.status()["progress"], swarm.result()

    async def story():
        async with asyncio.timeout(600), asyncio.TaskGroup() as group:
            runs = [group.create_task(loops.run(n, lambda n=n: script(n))) for n in "abc"]
            await asyncio.sleep(2)
            async with stalling(weak.context, stall_s, run_s):
                await asyncio.wait(runs)

    loops.play(story)
    return found


@pytest.mark.extended
@pytest.mark.parametrize(("stall_s", "run_s"), [(2, 0.15), (0.097, 0.003), (1, 3)])
def test_a_stalled_member_shrinks_no_updates_and_catches_up(stall_s, run_s, capsys, caplog):
    found = run(stall_s, run_s)
    for name in "ab":
        sizes, end, model = found[name]
        assert min(sizes[20:]) > 0.9 * max(sizes)
        assert end["limited_by"] == "processor"
        assert np.array_equal(model, found["c"][2])
    assert found["c"][1]["limited_by"] != "line"
    said = capsys.readouterr().err + caplog.text
    assert "a has taken" not in said
    assert "b has taken" not in said


@pytest.mark.extended
def test_a_slow_line_is_found_although_its_member_is_late_now_and_then():
    found = run(0.5, 4, bytes_per_s=20e3)
    assert {end["limited_by"] for _, end, _ in found.values()} == {"line"}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("stall_s", "options", "blamed"), [(7, {}, set()), (9, {"wait_minutes": 0.03}, {"c"})]
)
def test_news_that_are_late_after_a_stall_are_nobodys_missing_steps(
    stall_s, options, blamed, capsys, caplog
):
    """Even the one that stalls is named only once the run would no longer pause for it."""
    loops = Loops()
    for name in "abc":
        loops.host(name, 0.1)
    loops.host("b").latency_s = 0.3
    scripts = [Script(name, wait_for=3, options=options) for name in "abc"]

    async def stall_c():
        await asyncio.sleep(4)
        await stall(loops.host("c").context, stall_s)

    play(loops, *scripts, meanwhile=stall_c)
    said = capsys.readouterr().err + caplog.text
    assert set(re.findall(r"(\w) has taken no step", said)) == blamed
