"""A run in rounds gives a script the model that it means, or an error."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
import torch

from p2pfl.errors import LockstepError, PartialResultError, StateError
from p2pfl.sim.threads import sleep
from tests.loop.programs import join
from tests.loop.rounds import Point, loop


@pytest.mark.parametrize("loader", "ab")
def test_loaded_weights_win_over_new_ones(loops, loader):
    def loaded():
        model = Point()
        model.ballast.data = torch.arange(300.0)
        return model

    programs = {one: loop([1, 1], 5, model=loaded if one == loader else Point) for one in "ab"}
    for outcome in loops.together(**programs):
        assert outcome.model.ballast.tolist() == list(range(300))


def fails_at_ten(step, *_):
    if step == 10:
        raise KeyError


def failing(**options):
    with suppress(KeyError):
        loop([1, 1], after_step=fails_at_ten, **options)()


def test_a_partial_end_raises(loops):
    def remaining():
        model = Point()
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        swarm = join(model, optimizer, members=2, steps=20, add_updates=True, wait_minutes=0.1)
        for _ in range(20):
            model([1, 1]).backward()
            optimizer.step()
            swarm.step()
        with pytest.raises(PartialResultError, match="b did not sign it"):
            swarm.close()

    loops.together(a=remaining, b=failing)


@pytest.mark.usefixtures("untold")
def test_a_script_that_failed_in_a_later_fold_does_not_rejoin_that_with_its_first(loops):
    alone = partial(loop, [1, 1], members=1)

    async def script():
        await loops.run("a", lambda: (alone()(), failing(members=1)))
        with pytest.raises(StateError, match="a run that has not ended"):
            await loops.run("a", alone())
        await loops.run("a", lambda: (alone(resume=False)(), alone()()))
        return await loops.run("a", alone())

    assert loops.play(script).seal.is_complete


def test_a_member_that_is_restarted_alone_joins_a_later_fold_only_if_it_asks_to(loops, caplog):
    async def restarted():
        await loops.run("a", lambda: (loop([1, 1], 5)(), failing()))
        with pytest.raises(LockstepError, match="has not begun"):
            await loops.run("a", loop([1, 1], 400, resume=False, wait_minutes=0.05))
        return await loops.run("a", loop([1, 1], 400, resume=True))

    def other():
        loop([1, 1], 5)()
        return loop([1, 1], 400, after_step=lambda *_: sleep(0.05))()

    async def both():
        return await asyncio.gather(restarted(), loops.run("b", other))

    a, b = loops.play(both)
    assert a.seal.model_id == b.seal.model_id
    assert "such as another fold" in caplog.text


@pytest.mark.parametrize("other", ["y", None])
def test_runs_with_different_names_do_not_begin_together(loops, other):
    def member(run):
        with pytest.raises(LockstepError, match="other run="):
            loop([1, 1], 5, run=run, wait_minutes=0.1)()

    loops.together(a=partial(member, "x"), b=partial(member, other))


@pytest.mark.usefixtures("untold")
def test_after_a_crash_a_new_process_must_say_whether_it_goes_on(loops):
    alone = partial(loop, [1, 1], members=1, checkpoint_every_s=0.1)

    async def script():
        loops.world.loop.call_at(1, loops.world.kill, loops.host("a"))
        await loops.run("a", alone(1000))
        with pytest.raises(StateError, match="a run that has not ended"):
            await loops.run("a", alone())
        return await loops.run("a", alone(resume=False)), await loops.run("a", alone())

    assert [one.swarm.provenance.age for one in loops.play(script)] == [20, 20]


def test_unrelated_weights_that_may_be_trained_do_not_begin(loops):
    def member(seed):
        def model():
            point = Point()
            point.ballast.data = torch.randn(300, generator=torch.Generator().manual_seed(seed))
            return point

        with pytest.raises(LockstepError, match="unrelated"):
            loop([1, 1], 5, model=model, wait_minutes=0.1)()

    loops.together(a=partial(member, 0), b=partial(member, 1))
