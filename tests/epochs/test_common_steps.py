"""Where the members' data differ, some steps begin at the common model, and none is lost."""

import asyncio
from functools import partial

import numpy as np
import pytest

from tests.loop.epochs import add_host
from tests.loop.programs import Loops, join

pytestmark = pytest.mark.slow
ANNOUNCEMENT = "some steps begin at the common model"


def pull(name, target, **train):
    """Descend to a target in all values but the first, which counts the steps."""
    weights, starts = np.zeros(5, np.float32), []
    with join(weights, name=name, train=train, quiet=False) as swarm:
        for epoch in swarm.epochs(4, range(15), wait_for=2):
            for _ in epoch:
                starts.append(weights[1])
                weights = swarm.mix(weights + np.float32([0.01, *0.1 * (target - weights[1:])]))
            with swarm.together():
                pass
    return np.array(starts), swarm.result(), swarm.status()["warnings"]


@pytest.mark.extended
def test_opposed_members_begin_every_third_step_at_the_common_model(capfd):
    def run(**train):
        a, b = partial(pull, "a", 1, **train), partial(pull, "b", -1, **train)
        starts, result, warnings = Loops().together(a=a, b=b)[0]
        assert result[0] == pytest.approx(0.6, abs=0.02), "each step counts once"
        assert not warnings
        return np.mean(starts[15:] < 0.025)  # the common model stays near 0

    assert run() > run(common_steps=False) + 0.15
    assert capfd.readouterr().err.count(ANNOUNCEMENT) == 2


def test_a_step_from_the_common_model_has_the_update_that_was_just_made():
    def program(name, step):
        weights, starts = np.zeros(1, np.float32), []
        with join(weights, name=name, train={"common_steps": True}) as swarm:
            for _ in swarm.steps(12, wait_for=2):
                starts.append(weights[0])
                weights = swarm.mix(weights + step)
        return starts

    loops = Loops()
    loops.host("a", 0.2), loops.host("b", 0.2)  # so slow that each step makes an update
    starts, _ = loops.together(a=partial(program, "a", 0.01), b=partial(program, "b", 0))
    # The step before had its member's last update in full, and this one has two at half weight.
    assert starts[3:10:3] == pytest.approx(starts[2:9:3], abs=0.002)


@pytest.mark.extended
def test_members_that_agree_take_no_such_steps(capfd):
    Loops().together(a=partial(pull, "a", 1), b=partial(pull, "b", 1))
    assert ANNOUNCEMENT not in capfd.readouterr().err


@pytest.mark.extended
def test_one_members_key_forces_them_for_all_even_through_a_relay(capfd):
    loops = Loops()
    loops.host("a"), loops.host("b")
    start_relay = add_host(loops)

    async def script():
        start_relay()
        a, b = partial(pull, "a", 1, common_steps=True), partial(pull, "b", 1)
        await asyncio.gather(loops.run("a", a), loops.run("b", b))

    loops.play(script)
    assert capfd.readouterr().err.count(ANNOUNCEMENT) == 2


@pytest.mark.extended
def test_one_members_key_forbids_them_for_all_and_the_others_are_told(capfd):
    a, b = Loops().together(a=partial(pull, "a", 1, common_steps=False), b=partial(pull, "b", -1))
    assert ANNOUNCEMENT not in capfd.readouterr().err
    assert not a[2]
    assert "another member has train.common_steps = false" in b[2][0]


def test_a_member_alone_keeps_the_bits_of_its_plain_script():
    def program():
        weights = plain = np.zeros(5, np.float32)
        with join(weights, train={"common_steps": True}) as swarm:
            for _ in swarm.steps(30):
                weights, plain = swarm.mix(np.cos(weights)), np.cos(plain)
                assert np.array_equal(weights, plain)

    Loops().together(a=program)


@pytest.mark.ci_cases("bfloat16", "float64")
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float64"])
def test_a_module_keeps_every_step_through_accumulation_evaluation_and_barriers(dtype):
    torch = pytest.importorskip("torch")
    from tests.epochs.slopes import check_common_steps

    check_common_steps("cpu", getattr(torch, dtype))


def test_the_key_is_not_silently_ignored_in_gossip(caplog):
    def program():
        with join(weights := np.zeros(5), train={"common_steps": True}) as swarm:
            swarm.mix(swarm.mix(weights))

    Loops().together(a=program)
    assert caplog.text.count("train.common_steps does nothing outside a run by epochs") == 1
