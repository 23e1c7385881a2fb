"""No meeting hangs, and the best model is right, despite crashes, sleep, splits and late starts."""

import asyncio
from contextlib import suppress

import numpy as np
import pytest

from p2pfl.epochs.members.meetings import Meetings
from p2pfl.errors import RunError
from tests.loop.epochs import play
from tests.loop.meetings import Meeter, mean_of
from tests.loop.programs import Loops
from tests.sim.mishaps import Mishaps, conditions_of, pick
from tests.tiers import seeds


@pytest.mark.ci_cases("1")
@pytest.mark.parametrize("seed", seeds(slow=2, extended=58))
def test_all_meetings_end_and_connected_members_agree(seed):
    rng = np.random.default_rng([seed, 0x3EE7])
    loops = Loops(seed, conditions := conditions_of(rng))
    terms = {"by_steps": seed % 2 == 1, "count": 8, "batches": 5}
    scripts = {
        loops.host(name, pick(rng, [0.1, 0.2, 0.4])): Meeter(
            name, 2 if name in "ab" else None, options={"checkpoint_every_s": 2.0}, **terms
        )
        for name in "abcd"[: rng.integers(3, 5)]
    }
    (first, a), (second, b), *others = scripts.items()
    running, losses = {}, np.random.default_rng([seed, 1]).random(8).tolist()
    failures = np.random.default_rng([seed, 2])

    def fail_at_times(*_):
        if failures.random() < 0.1:
            raise InterruptedError

    a.loss = b.loss = losses.__getitem__
    for _, other in others:  # before a meeting's first mean, or between two
        other.inside, other.loss = fail_at_times, lambda at: fail_at_times() or losses[at]

    async def run(host):
        while host.process is not None:  # noqa: ASYNC110 (its last node is shutting down)
            await asyncio.sleep(0.05)
        try:
            with suppress(RunError):
                await loops.run(host.name, scripts[host])
        except InterruptedError:  # a service manager restarts it at once
            await asyncio.sleep(failures.uniform(0, 0.5))
            await run(host)

    async def script():
        def start(host):
            if host not in running or running[host].done():
                running[host] = programs.create_task(run(host))

        mishaps = Mishaps(loops.world, rng, start)
        kinds = [mishaps.kill, mishaps.pause, mishaps.cut_off, mishaps.stop]
        # less than `wait_minutes`, so no meeting may need that limit
        async with asyncio.timeout(900), asyncio.TaskGroup() as programs:
            mishaps._stops = programs
            start(first), start(second)
            while 0 not in a.means:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            while max(a.means) < 6 and loops.world.loop.time() < 40:
                mishaps.repair(host := pick(rng, others)[0])
                await asyncio.sleep(rng.uniform(0.1, 2))
                if rng.random() < 0.5:
                    pick(rng, kinds)(host)
                    await asyncio.sleep(rng.uniform(0, 8) * pick(failures, [0.05, 1]))
            for host, _ in others if max(a.means) < 6 else ():
                mishaps.repair(host)
            # under heavy loss, an earlier meeting may turn out to be a member's last
            while not all(7 in one.lacking or one.end for one in (a, b)):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            for task in running.values():
                task.cancel()

    loops.play(script)
    if (
        conditions.loss_probability < 0.2
    ):  # with so much loss, they count each other as gone at times
        assert list(a.means) == list(range(8))
        assert (a.means, a.models) == (b.means, b.models)
        assert a.saved == b.saved
        check_best(a, scripts.values(), losses)


def check_best(script, scripts, losses):
    """Everybody who has ever joined a complete score has scored the kept model, and no better."""
    best = script.saved[-1]
    complete = [at for at, lacking in script.lacking.items() if not lacking]
    everybody = {
        one.name for one in scripts for at in complete if has_scored(one.name, script.means[at])
    }
    assert all(has_scored(name, script.means[best]) for name in everybody)
    assert everybody.isdisjoint(script.lacking[best])
    assert all(losses[best] <= losses[at] for at in complete if at > best)


def has_scored(name, mean):
    sets = ("ab", "abc", "abd", "abcd")
    return name in next(names for names in sets if mean == pytest.approx(mean_of(names)))


@pytest.mark.extended
def test_members_hold_again_if_a_model_has_moved_on_during_their_meeting(monkeypatch, caplog):
    hold, holds = Meetings.hold, []

    async def lose_the_first_hold(meetings):
        holds.append(part := await hold(meetings))
        if len(holds) == 1:
            meetings.release()  # as a snapshot does
            await asyncio.sleep(0.5)
        return part

    monkeypatch.setattr(Meetings, "hold", lose_the_first_hold)
    loops = Loops()
    for name in "abc":
        loops.host(name, 0.1)
    a, b, c = Meeter("a", 3), Meeter("b", 3), Meeter("c", 3, meets=lambda at: False)
    play(loops, a, b, c)
    assert a.models == b.models
    assert "missed a meeting" not in caplog.text


@pytest.mark.slow
def test_nobody_waits_for_updates_that_their_holder_has_lost_since(monkeypatch):
    hold, holds = Meetings.hold, []

    async def lose_updates_of_the_first_hold(meetings):
        holds.append(part := await hold(meetings))
        if len(holds) > 1:
            return part
        meetings.release()  # as a snapshot does, which may have fewer updates
        return part._replace(held=tuple(h._replace(updates=h.updates + 99) for h in part.held))

    monkeypatch.setattr(Meetings, "hold", lose_updates_of_the_first_hold)
    loops = Loops()
    for name in "abc":
        loops.host(name, 0.1)
    a, b, c = (Meeter(name, 3) for name in "abc")
    play(loops, a, b, c)
    assert a.models == b.models == c.models
    assert loops.world.loop.time() < 60
