"""Which model a lockstep seals when a member has been missing; in virtual time."""

import asyncio
import re

import pytest
import torch

from p2pfl.sim.threads import sleep
from tests.loop.lockstep import RATE, assert_one_model, loop, until_round
from tests.loop.test_lockstep import EAST, NORTH, Slope
from tests.loop.test_lockstep_faults import kill_after_round, run


def stopping_after(steps, **options):
    return {
        "a": loop(EAST, 50, model=Slope, **options),
        "b": loop(NORTH, 50, model=Slope, stops=steps),
    }


@pytest.mark.slow
def test_a_run_in_which_nobody_is_missing_ends_with_its_last_model(loops, caplog):
    outcomes = loops.together(**stopping_after(50))
    assert outcomes[0].model.w.tolist() == pytest.approx([50 * RATE] * 2)
    assert "the result is the model of round" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("steps", [5, 25, 45])
def test_after_an_absence_the_last_model_of_all_is_sealed_and_the_later_kept(loops, caplog, steps):
    outcomes = loops.together(**stopping_after(steps))
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == pytest.approx([steps * RATE] * 2)
    seal = outcomes[0].seal
    assert (seal.candidate.age, seal.is_complete) == (2 * steps, True)
    assert f"this is the model of round {steps // 5}, the last that all" in seal.candidate.ending
    assert ("later steps do not enter it" in caplog.text) == (steps < 45)
    named = re.findall(r"`p2pfl export NODE FILE --model (\w+)` gives the last one", caplog.text)
    for name in "ab":
        listing = loops.host(name).disk.listing()
        assert listing.default == "sealed"
        assert listing.shared.provenance.age == 2 * steps
        assert [one.provenance.age for one in map(listing.find, named) if one] == [50 + steps]


def test_the_evaluation_after_the_last_step_is_of_the_sealed_model(loops):
    def report(step, model, swarm):
        if step == 50:
            swarm.report(loss=model.w[0].item(), test_rows=1)

    outcome, _ = loops.together(**stopping_after(10, after_step=report))
    receipt = next(one for one in outcome.seal.receipts if one.name == "a")
    assert receipt.loss == pytest.approx(10 * RATE)


def test_private_values_go_back_with_the_shared_ones(loops):
    class Counting(Slope):
        def __init__(self):
            super().__init__()
            self.register_buffer("steps", torch.zeros(1))

        def forward(self, target):
            self.steps += 1
            return super().forward(target)

    programs = {"a": loop(EAST, 50, model=Counting), "b": loop(NORTH, 50, model=Counting, stops=10)}
    outcome, _ = loops.together(**programs)
    assert outcome.model.steps.item() == 15  # they are noted when a member offers its next update


@pytest.mark.slow
@pytest.mark.parametrize(("returns_after", "round_of_result"), [(6, 20), (17, 2)])
def test_a_member_that_comes_back_must_train_for_as_long_as_it_was_missing(
    loops, returns_after, round_of_result
):
    async def script():
        a = run(loops, "a", EAST, 100, wait_minutes=0.1, after_step=lambda *_: sleep(0.3))
        b = run(loops, "b", NORTH, 100)
        await kill_after_round(loops, "b", 2)
        await b
        await until_round(loops.host("a"), returns_after)
        return await asyncio.gather(a, run(loops, "b", NORTH, 100))

    outcomes = loops.play(script)
    assert_one_model(outcomes)
    assert outcomes[0].model.w[0].item() == pytest.approx(5 * round_of_result * RATE)
    assert outcomes[0].seal.is_complete


def test_a_member_that_gave_nothing_signs_but_is_not_credited(loops):
    outcomes = loops.together(**stopping_after(0))
    assert_one_model(outcomes)
    assert outcomes[0].signers == ["a", "b"]
    assert list(outcomes[0].swarm.provenance.contributors.values()) == ["a"]
    assert outcomes[0].seal.shortfall == "b signed it, but had not trained it"
