"""A loop resumes only when it is told to, and runs with different names never mix."""

import asyncio
from functools import partial

import numpy as np
import pytest

from p2pfl.core.results.provenance import REPLACED
from p2pfl.errors import ConfigError, RunError, StateError
from tests.loop.epochs import add_host
from tests.loop.programs import join
from tests.loop.test_experiments import SIZE, fold, folds, in_turn, trained

pytestmark = pytest.mark.usefixtures("untold")


@pytest.mark.parametrize("wait_for", [None, 1])
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_new_process_must_say_whether_it_resumes(loops, wait_for, has_ended):
    def refused():
        with pytest.raises(StateError, match=r"resume=True.*resume=False.*P2PFL_RESUME") as error:
            run(1)
        assert ("a finished run" in str(error.value)) == has_ended

    run = partial(fold, "a", wait_for=wait_for)
    first = partial(run, 0, fails=not has_ended)
    told = partial(run, 1, resume=True), partial(run, 2, resume=False)
    _, _, continued, anew = in_turn(loops, first, refused, *told)
    assert trained(continued) == {(0, "a"), (1, "a")}
    assert trained(anew) == {(2, "a")}


def test_a_start_that_has_taken_no_step_leaves_no_question(loops):
    _, result = in_turn(loops, lambda: join(np.ones(SIZE)).close(), partial(fold, "a", 0))
    assert trained(result) == {(0, "a")}


@pytest.mark.parametrize(
    ("value", "resume", "has_resumed"),
    [("1", None, True), ("False", None, False), ("1", False, False), ("0", True, True)],
)
def test_the_environment_says_it_unless_the_call_does(
    loops, monkeypatch, value, resume, has_resumed
):
    monkeypatch.setenv("P2PFL_RESUME", value)
    programs = partial(fold, "a", 0, fails=True), partial(fold, "a", 1, resume=resume)
    assert ((0, "a") in trained(in_turn(loops, *programs)[1])) == has_resumed


def test_the_environment_makes_no_fold_resume_another(loops, monkeypatch):
    def again():
        with pytest.raises(StateError, match="experiment 3 of its program"):
            folds("a")

    monkeypatch.setenv("P2PFL_RESUME", "1")
    results, _ = in_turn(loops, partial(folds, "a"), again)
    assert list(map(trained, results)) == [{(0, "a")}, {(1, "a")}, {(2, "a")}]


def test_a_bad_variable_or_name_is_refused(loops, monkeypatch):
    def program():
        for name in 1, "", "a\nb":
            with pytest.raises(ConfigError, match=r"run is .*expected a text"):
                fold("a", 0, run=name)
        with pytest.raises(ConfigError, match="P2PFL_RESUME is 'maybe', expected 1"):
            fold("a", 0)

    monkeypatch.setenv("P2PFL_RESUME", "maybe")
    loops.together(a=program)


def test_a_run_resumes_only_under_its_name(loops):
    def other(name):
        with pytest.raises(StateError, match="another run="):
            fold("a", 1, run=name, resume=True)

    first, again = partial(fold, "a", 0, fails=True), partial(fold, "a", 2, resume=True)
    others = partial(other, "y"), partial(other, None)
    *_, result = in_turn(loops, partial(first, run="x"), *others, partial(again, run="x"))
    assert trained(result) == {(0, "a"), (2, "a")}


@pytest.mark.parametrize("other", ["y", None])
@pytest.mark.parametrize("options", [{}, {"fault_model": "byzantine"}])
def test_runs_with_different_names_do_not_gossip(loops, caplog, other, options):
    a, b = (partial(fold, name, 0, 300, **options) for name in "ab")
    results = loops.together(a=partial(a, run="x"), b=partial(b, run=other))
    assert list(map(trained, results)) == [{(0, "a")}, {(0, "b")}]
    assert "does not mix with us: it has another run=" in caplog.text


@pytest.mark.parametrize("has_host", [False, True])
def test_members_wait_only_for_those_of_their_run(loops, has_host):
    def member(name, run):
        with pytest.raises(RunError) as error:
            fold(name, 0, 60, 2, run=run, wait_minutes=0.2)
        return str(error.value)

    if has_host:
        loops.host("a"), loops.host("b")
        loops.world.loop.call_at(0.1, add_host(loops, SIZE))
    ends = loops.together(a=partial(member, "a", "x"), b=partial(member, "b", "y"))
    assert any("other run=" in end for end in ends)


def test_a_model_that_a_new_one_has_displaced_outlasts_the_history(loops):
    small = {"kept_models_bytes": 1}
    in_turn(loops, partial(fold, "a", 0, **small), partial(fold, "a", 1, resume=False, **small))
    (kept,) = (one for one in loops.host("a").disk.listing().models if one.reason == REPLACED)
    assert trained(loops.host("a").disk.models[kept.id].saved.weights) == {(0, "a")}


@pytest.mark.extended
def test_a_device_without_its_state_takes_a_peers_model_only_in_the_same_run(loops):
    async def anew(run, number):
        loops.world.wipe(loops.host("a"))
        return trained(await loops.run("a", partial(fold, "a", number, 150, run=run)))

    async def starts():
        await anew("x", 0)
        assert await anew("x", 1) >= {(0, "a"), (0, "b")}
        assert await anew("y", 2) == {(2, "a")}

    async def both():
        await asyncio.gather(starts(), loops.run("b", partial(fold, "b", 0, 1000, run="x")))

    loops.play(both)


@pytest.mark.extended
@pytest.mark.parametrize("wait_for", [None, 2])
def test_a_relay_gives_no_earlier_fold_to_devices_without_their_state(loops, caplog, wait_for):
    def member(name, number):
        return trained(fold(name, number, 400, wait_for, run=f"fold-{number}"))

    async def script():
        add_host(loops, SIZE)()
        for number in range(2):
            for name in "ab":
                loops.world.wipe(loops.host(name))
            runs = (loops.run(name, partial(member, name, number)) for name in "ab")
            assert await asyncio.gather(*runs) == [{(number, "a"), (number, "b")}] * 2
            await asyncio.sleep(120)

    loops.host("a"), loops.host("b")
    loops.play(script)
    assert wait_for or "another experiment's model of age 0 has replaced this node's" in caplog.text


def test_folds_with_their_own_state_directories_are_told_apart(loops):
    def in_two_directories():
        fold("a", 0, 50, state_dir="first")
        loops.world.wipe(loops.host("a"))
        return fold("a", 1, 100, state_dir="second")

    result, _ = loops.together(a=in_two_directories, b=partial(fold, "b", 0, 250))
    assert trained(result) == {(1, "a")}
