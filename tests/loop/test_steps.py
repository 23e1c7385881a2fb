"""`Swarm.steps`, in virtual time."""

import numpy as np
import pytest

from p2pfl.errors import ConfigError, RunError
from tests.loop.epochs import have_one_result, play
from tests.loop.meetings import Meeter
from tests.loop.programs import forget_earlier_joins, join


def ending(loops):
    return loops.host("a").disk.choose().saved.provenance.sealed.seal.candidate.ending


def stepper(name, wait_for, **terms):
    return Meeter(name, wait_for, by_steps=True, meets=lambda at: False, **terms)


@pytest.mark.parametrize("every", [1, 2, 7])
def test_alone_it_is_range(loops, every):
    play(loops, script := stepper("a", None, batches=every))
    assert script.numbers == list(range(5 * every))
    assert {type(one) for one in script.numbers} == {int}
    assert script.result[0] == 5 * every
    assert ending(loops) == "all steps are done"


@pytest.mark.ci_cases("1")
@pytest.mark.slow
@pytest.mark.parametrize("every", [1, 3, 20])
def test_each_member_gets_each_multiple_and_the_step_before_it_once(loops, every):
    loops.host("a", 0.02), loops.host("b", 0.15)
    fast, slow = stepper("a", 2, batches=every), stepper("b", 2, batches=every)
    play(loops, fast, slow)
    marks = [step for step in range(5 * every) if step % every in (0, every - 1)]
    for script in fast, slow:
        assert script.numbers == sorted(script.numbers)
        assert [step for step in script.numbers if step in marks] == marks
    assert fast.result == slow.result
    assert ending(loops) == "all steps are done"


@pytest.mark.extended
def test_a_fast_member_takes_over_the_steps_of_a_slow_one(loops):
    loops.host("a", 0.05), loops.host("b", 0.15)
    fast, slow = stepper("a", 2, batches=20), stepper("b", 2, batches=20)
    play(loops, fast, slow)
    assert len(fast.numbers) == pytest.approx(150, abs=5)
    assert len(slow.numbers) == pytest.approx(50, abs=5)
    assert have_one_result(fast, slow)


def test_a_restart_goes_on_at_its_step(loops):
    script = stepper("a", None)
    script.meets = lambda at: at == 3 and 1 / 0

    def twice():
        with pytest.raises(ZeroDivisionError):
            script()
        script.meets = lambda at: False
        forget_earlier_joins()
        script()

    loops.together(a=twice)
    assert script.numbers == list(range(30, 50))


def test_a_member_that_never_shares_leaves_the_run_to_the_others(loops):
    def idle():
        with pytest.raises(RunError, match=r"without swarm\.step"), join(np.zeros(5)) as swarm:
            list(swarm.steps(50, wait_for=2))

    script = stepper("a", 2)
    loops.together(a=script, b=idle)
    assert len(script.numbers) > 90


@pytest.mark.parametrize(("count", "every"), [(0, 1), (1e3, 1), (10, 0), (10, 2.5)])
def test_what_is_no_count_gets_one_sentence(loops, count, every):
    def program():
        with join(np.zeros(2)) as swarm, pytest.raises(ConfigError, match="number of steps >= 1"):
            swarm.steps(count, every=every)

    loops.together(a=program)


def test_a_member_that_can_repeat_no_step_says_that_it_is_ahead(loops, caplog):
    play(loops, stepper("a", 2, count=10, batches=1), stepper("b", 2, batches=20))
    assert "this member is ahead of the swarm" in caplog.text
    assert ending(loops) == "a has stopped early"
