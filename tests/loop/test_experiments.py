"""A program gets the model that it means: no fold goes on from another, and loaded weights win."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from p2pfl.core.results.experiment import (
    Experiment,
    pack_experiment,
    pack_sources,
    unpack_experiment,
)
from p2pfl.errors import PartialResultError, RunError, StateError, WireError
from p2pfl.sim.threads import sleep
from tests.loop.epochs import add_host
from tests.loop.programs import join

FOLDS = 3
SIZE = 2 * FOLDS


def fold(name, number, steps=60, wait_for=None, *, fails=False, first=None, **options):
    """Train only a value of this member and fold, and return the result."""
    weights = np.zeros(SIZE, np.float32) if first is None else first
    step = 0.01 * np.eye(SIZE, dtype=np.float32)[2 * number + "ab".index(name)]
    with suppress(KeyError), join(weights, name=name, **options) as swarm:
        for at in swarm.steps(steps, wait_for=wait_for) if wait_for else range(steps):
            weights = swarm.mix(weights + step)
            if fails and at >= steps // 2:
                raise KeyError
    return swarm.result()


def folds(name, steps=60, wait_for=None, **options):
    return [fold(name, number, steps, wait_for, **options) for number in range(FOLDS)]


def trained(result):
    """The folds and members whose steps are in a model."""
    return {(at // 2, "ab"[at % 2]) for at in np.flatnonzero(np.abs(result) > 1e-4)}


def in_turn(loops, *programs):
    """Run each program in a new process of one device."""

    async def script():
        return [await loops.run("a", one) for one in programs]

    return loops.play(script)


@pytest.mark.parametrize("wait_for", [None, 1])
def test_a_new_model_after_a_finished_run_begins_anew(loops, wait_for):
    (results,) = loops.together(a=partial(folds, "a", wait_for=wait_for))
    assert list(map(trained, results)) == [{(number, "a")} for number in range(FOLDS)]


def test_a_program_that_keeps_its_weights_trains_on(loops):
    def program():
        return fold("a", 1, first=fold("a", 0))

    assert trained(*loops.together(a=program)) == {(0, "a"), (1, "a")}


def test_a_first_call_of_mix_does_not_continue_a_finished_run(loops):
    def without_model(number):
        weights, step = np.zeros(SIZE, np.float32), np.eye(SIZE, dtype=np.float32)[2 * number]
        with join() as swarm:
            for _ in range(20):
                weights = swarm.mix(weights + step)
        return weights

    (results,) = loops.together(a=lambda: [without_model(0), without_model(1)])
    assert trained(results[1]) == {(1, "a")}


@pytest.mark.parametrize("wait_for", [None, 1])
def test_a_restart_in_a_simulation_resumes(loops, wait_for):
    run = partial(fold, "a", wait_for=wait_for)
    _, result = in_turn(loops, partial(run, 0, fails=True), partial(run, 1))
    assert trained(result) == {(0, "a"), (1, "a")}


def test_a_script_that_failed_in_a_later_fold_does_not_resume_that_as_its_first(loops):
    def again():
        with pytest.raises(StateError, match="experiment 2 of its program"):
            fold("a", 0)

    in_turn(loops, lambda: (fold("a", 0), fold("a", 1, fails=True)), again)


def test_nor_does_one_that_was_killed_as_a_later_fold_began(loops):
    async def script():
        loops.world.loop.call_at(10, loops.world.kill, loops.host("a"))
        await loops.run("a", lambda: (fold("a", 0), fold("a", 1, wait_for=2)))
        with pytest.raises(StateError, match="experiment 2 of its program"):
            await loops.run("a", partial(fold, "a", 0))

    loops.play(script)


def test_the_next_fold_does_not_go_on_from_a_partial_one(loops):
    def remaining():
        with pytest.raises(PartialResultError):
            fold("a", 0, wait_for=2)
        with pytest.raises(StateError, match="a run that has not ended"):
            fold("a", 1, wait_for=1)

    loops.together(a=remaining, b=partial(fold, "b", 0, 60, 2, fails=True))


def test_a_script_that_begins_anew_does_not_join_the_later_fold_that_it_has_left(loops):
    async def restarted():
        await loops.run("a", lambda: (fold("a", 0, 60, 2), fold("a", 1, 2000, 2, fails=True)))
        with pytest.raises(RunError, match="still in an earlier experiment"):
            await loops.run("a", partial(fold, "a", 0, 60, 2, resume=False, wait_minutes=0.2))

    def other():
        fold("b", 0, 60, 2)
        with pytest.raises(PartialResultError):
            fold("b", 1, 2000, 2)

    async def both():
        await asyncio.gather(restarted(), loops.run("b", other))

    loops.play(both)


def test_a_trial_does_not_resume_a_pruned_one(loops):
    torch = pytest.importorskip("torch")

    def trial(rate, stop, **options):
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), rate)
        with suppress(stop), join(model, optimizer, **options) as swarm:
            for _ in range(20):
                model(torch.ones(2)).backward()
                optimizer.step()
                swarm.step()
            raise stop

    def search():
        trial(0.1, KeyboardInterrupt)
        for resume in (True, False):
            with pytest.raises(StateError, match="a run that has not ended"):
                trial(0.2, KeyError)
            trial(0.1, KeyError, resume=resume)

    loops.together(a=search)


@pytest.mark.parametrize("has_host", [False, True])
@pytest.mark.parametrize("wait_for", [None, 2])
def test_the_members_of_a_cross_validation_mix_within_each_fold_only(loops, wait_for, has_host):
    def member(name, steps):
        # in gossip, `a` is early for each next fold, and meets `b` in the last one
        return [fold(name, number, steps[number], wait_for) for number in range(FOLDS)]

    if has_host:
        loops.host("a"), loops.host("b")
        loops.world.loop.call_at(0.1, add_host(loops, SIZE))
    a, b = ([500, 800, 700], [700, 800, 500]) if wait_for is None else ([60] * FOLDS,) * 2
    for results in loops.together(a=partial(member, "a", a), b=partial(member, "b", b)):
        assert list(map(trained, results)) == [{(n, "a"), (n, "b")} for n in range(FOLDS)]


def test_a_peer_that_still_has_the_finished_run_is_kept_apart(loops, caplog):
    async def first_then_next():
        await loops.run("a", partial(fold, "a", 0, 200))
        return await loops.run("a", partial(fold, "a", 1, 400, resume=False))

    async def script():
        slow = loops.run("b", partial(fold, "b", 0, 900))
        return await asyncio.gather(first_then_next(), slow)

    a, b = loops.play(script)
    assert trained(a) == {(1, "a")}
    assert trained(b) == {(0, "a"), (0, "b")}
    assert "b does not mix with us: it is still in an earlier experiment" in caplog.text


def test_folds_whose_members_have_never_met_are_kept_apart(loops, caplog):
    def late():
        sleep(3)
        return fold("b", 0, 400)

    a, b = loops.together(a=lambda: (fold("a", 0), fold("a", 1, 600))[1], b=late)
    assert (trained(a), trained(b)) == ({(1, "a")}, {(0, "b")})
    assert "it is in experiment 2 of its program" in caplog.text


LOADED = np.arange(10, 10 + SIZE, dtype=np.float32)


def loading(after_s, steps=200, wait_for=None, **options):
    sleep(after_s)
    return fold("a", 0, steps, wait_for, first=LOADED.copy(), **options)


@pytest.mark.parametrize(("after_s", "wait_for"), [(0, None), (2, None), (0, 2), (2, 1)])
def test_loaded_weights_replace_a_peers_first_steps(loops, after_s, wait_for):
    a, b = partial(loading, after_s, 400, wait_for), partial(fold, "b", 0, 400, wait_for)
    for result in loops.together(a=a, b=b):
        assert result[2:] == pytest.approx(LOADED[2:], abs=0.01)
        assert trained(result - LOADED) >= {(0, "a"), (0, "b")}


@pytest.mark.parametrize("keeps_own", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_loaded_weights_beside_a_long_training_need_a_choice(loops, keeps_own):
    def choosing():
        with pytest.raises(RunError, match=r"b has taken .* steps from new ones.*age=1 ") as error:
            loading(20)
        age = int(str(error.value).split("age=")[1].split()[0])
        return loading(0, resume=False, age=age if keeps_own else 1)

    for result in loops.together(a=choosing, b=partial(fold, "b", 0, 1500)):
        assert result[2:] == pytest.approx(keeps_own * LOADED[2:], abs=0.01)


EXPORT = np.random.default_rng(0).normal(0, 1, (20, 20)).astype(np.float32)


def gossiping(name, weights, update, steps, after_s=0, **options):
    """Each call of `mix` stands for 100 steps."""
    sleep(after_s)
    with join(weights, name=name, **options) as swarm:
        for _ in range(steps // 100):
            weights = swarm.mix(weights + update / np.float32(steps // 100), steps=100)
    return weights


def test_a_newcomer_that_loads_the_swarms_export_takes_its_present_model(loops):
    loops.host("a", 0.01), loops.host("b", 0.01)
    a = partial(gossiping, "a", np.zeros_like(EXPORT), 4 * EXPORT, 3000)
    _, late = loops.together(a=a, b=partial(gossiping, "b", EXPORT, 0, 600, 20))
    assert np.vdot(late, EXPORT) / np.vdot(EXPORT, EXPORT) > 2.5


def test_no_count_of_steps_lets_loaded_weights_replace_an_unrelated_training(loops):
    def late():
        with pytest.raises(RunError, match=r"a has taken .* steps from new ones"):
            gossiping("b", EXPORT, 0, 10**6, 12)

    loops.host("a", 0.01), loops.host("b", 1e-5)
    a = partial(gossiping, "a", np.zeros_like(EXPORT), EXPORT.T, 2000)
    early, _ = loops.together(a=a, b=late)
    assert early == pytest.approx(EXPORT.T, abs=0.1)


def test_an_experiment_survives_the_wire_and_damage_is_refused():
    experiment = Experiment((1, 2), (3,), 2, 0)
    data = pack_experiment(experiment, 40)
    assert unpack_experiment(data) == (experiment, 40)
    for damaged in (b"", data[:-1], data[:-8], data + bytes(400)):
        with pytest.raises(WireError):
            unpack_experiment(damaged)
    experiment = Experiment((1, 2), (3,), 2, 0, loaded_mark=2**63, sources=((4, 5), (6, 7)))
    sources = pack_sources(experiment)
    assert unpack_experiment(data, sources) == (experiment, 40)
    provisional = pack_sources(replace(experiment, sources=((4, 5), (6, 0), (6, 7))))
    assert unpack_experiment(data, provisional)[0].sources == ((4, 5),)
    for damaged in (sources[:3], sources[:-1], sources + bytes(400)):
        with pytest.raises(WireError):
            unpack_experiment(data, damaged)
