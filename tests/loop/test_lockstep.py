"""What loops in lockstep learn, and what `join(members=...)` accepts; in virtual time."""

import asyncio
import sys
from contextlib import suppress

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError, LockstepError
from p2pfl.sim.threads import sleep
from tests.loop.lockstep import RATE, Point, assert_one_model, loop
from tests.loop.programs import Loops, join

EAST = [1.0, 0.0]
NORTH = [0.0, 1.0]


class Slope(Point):
    """Its gradient is constant, so that the sum of all steps is known."""

    def forward(self, direction):
        return -(self.w * self.w.new_tensor(direction)).sum()


def test_all_steps_of_all_members_add_up_to_one_sealed_model():
    loops = Loops(signs=True)
    outcomes = loops.together(a=loop(EAST, model=Slope), b=loop(NORTH, model=Slope))
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == pytest.approx([20 * RATE] * 2)
    for outcome, host in zip(outcomes, loops.world.hosts, strict=True):
        assert outcome.signers == ["a", "b"]
        assert not outcome.seal.defect(loops.world.signer("any").is_signed)
        assert outcome.swarm.provenance.age == 40
        assert host.disk.listing().default == "sealed"


def test_by_default_sgd_is_averaged_since_its_sum_diverges(loops):
    def sgd(values):
        return torch.optim.SGD(values, 0.2)

    options = {"members": 3, "optimizer": sgd, "add_updates": None}
    outcomes = loops.together(**{name: loop(EAST, **options) for name in "abc"})
    assert outcomes[0].model.w.tolist() == pytest.approx(EAST, abs=0.01)


def test_by_default_adam_is_added(loops):
    options = {
        "model": Slope,
        "optimizer": lambda p: torch.optim.Adam(p, RATE),
        "add_updates": None,
    }
    outcomes = loops.together(a=loop(EAST, **options), b=loop(EAST, **options))
    assert outcomes[0].model.w.tolist() == pytest.approx([40 * RATE, 0], rel=0.05)


def test_very_unequal_steps_get_a_warning(loops, caplog):
    loops.together(a=loop(EAST, 30), b=loop(NORTH, 2))
    assert caplog.text.count("b has 2 steps and a 30, yet both pull equally") == 2


@pytest.mark.slow
def test_a_loop_too_many_is_named_by_all_and_learns_why_it_has_no_run(loops, caplog):
    def third():
        sleep(2)
        with pytest.raises(LockstepError) as error:
            loop(EAST, wait_minutes=0.5)()
        return str(error.value)

    slowly = {"after_step": lambda *_: sleep(0.5)}
    *_, text = loops.together(a=loop(EAST, **slowly), b=loop(NORTH, **slowly), c=third)
    assert caplog.text.count("this run has members=2 without c,") == 2
    assert "a (its run has begun without this node)" in text


def test_a_program_that_exits_well_after_its_last_step_signs(loops):
    def leave(step, *_):
        if step == 20:
            sys.exit(0)

    def exiting():
        with suppress(SystemExit):
            loop(NORTH, after_step=leave)()

    outcome, _ = loops.together(a=loop(EAST), b=exiting)
    assert outcome.signers == ["a", "b"]


def test_a_score_after_surplus_steps_is_not_signed(loops):
    def report(step, _, swarm):
        if step == 25:
            swarm.report(accuracy=0.9)

    first, _ = loops.together(a=loop(EAST, stops=25, after_step=report), b=loop(NORTH))
    assert [one.scores for one in first.seal.receipts] == [(), ()]


def test_members_pull_equally_whatever_their_steps_and_rates(loops):
    def fast(values):
        return torch.optim.SGD(values, 3 * RATE)

    outcomes = loops.together(
        a=loop(EAST, 20, model=Slope), b=loop(NORTH, 8, model=Slope, optimizer=fast)
    )
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == pytest.approx([(20 + 24) / 2 * RATE] * 2)


def test_a_warm_up_from_rate_0_counts_the_rates_that_the_steps_have_had(loops):
    def warming(values):
        optimizer = torch.optim.SGD(values, RATE)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(step - 5, 0) / 10)
        schedules.append(schedule)
        step = optimizer.step
        optimizer.step = lambda: (step(), schedule.step())
        optimizer.step._wrapped_by_lr_sched = True
        return optimizer

    schedules = []
    outcomes = loops.together(
        a=loop(EAST, 15, model=Slope, optimizer=warming), b=loop(NORTH, 15, model=Slope)
    )
    assert_one_model(outcomes)
    together = (sum(range(10)) / 10 + 10) / 2 * RATE
    assert outcomes[0].model.w.tolist() == pytest.approx([together, together + 5 * RATE])


def test_weight_decay_shrinks_unused_weights_by_the_steps_of_all(loops):
    class Unused(Slope):
        def __init__(self):
            super().__init__()
            nn.init.ones_(self.ballast)

        def forward(self, direction):
            return super().forward(direction) + 0 * self.ballast.sum()

    options = {"model": Unused, "optimizer": lambda p: torch.optim.AdamW(p, 0.01, weight_decay=0.1)}
    outcomes = loops.together(a=loop(EAST, **options), b=loop(NORTH, **options))
    assert_one_model(outcomes)
    assert outcomes[0].model.ballast.tolist() == pytest.approx([0.999**40] * 300, abs=1e-3)


def test_bfloat16_loops_end_equal_and_their_rounding_is_not_taken_for_an_update(loops):
    def model():
        return Slope().bfloat16()

    outcomes = loops.together(a=loop([1.0, 0.3], model=model), b=loop([0.0, 0.0], model=model))
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == pytest.approx([20 * RATE, 6 * RATE], rel=0.08)
    assert outcomes[1].swarm._session.loop._own.position.terms
    assert sorted(t.update.nbytes for t in outcomes[1].swarm._session.loop._own.position.terms) == [
        16,
        16 + 64,
    ]


def test_running_statistics_are_averaged_and_not_added(loops):
    class Normed(nn.Module):
        def __init__(self):
            super().__init__()
            self.norm = nn.BatchNorm1d(1, momentum=0.9)

        def forward(self, mean):
            return self.norm(torch.tensor([[mean - 2], [mean + 2]])).sum()

    outcomes = loops.together(a=loop(1.0, model=Normed), b=loop(5.0, model=Normed))
    assert_one_model(outcomes)
    norm = outcomes[0].model.norm
    assert (norm.running_mean.item(), norm.running_var.item()) == pytest.approx((3, 8), rel=1e-3)


def test_an_evaluation_within_a_round_sees_the_common_model_and_loses_no_step(loops):
    seen = []

    def evaluate(step, model, swarm):
        if step == 8:
            with swarm.mixed():
                seen.extend(model.w.tolist())

    outcomes = loops.together(
        a=loop(EAST, model=Slope, after_step=evaluate), b=loop(NORTH, model=Slope)
    )
    assert seen == pytest.approx([5 * RATE] * 2)
    assert outcomes[0].model.w.tolist() == pytest.approx([20 * RATE] * 2, rel=0.02)


def test_the_evaluation_of_the_final_model_goes_into_its_seal(loops):
    def report(step, _, swarm):
        if step in (10, 20):
            swarm.report(accuracy=step / 100)

    def report_early(step, _, swarm):
        if step == 10:
            swarm.report(accuracy=0.5)

    first, _ = loops.together(
        a=loop(EAST, after_step=report), b=loop(NORTH, after_step=report_early)
    )
    scores = {one.name: [score.value for score in one.scores] for one in first.seal.receipts}
    assert scores == {"a": [0.2], "b": []}


def test_different_first_weights_are_replaced_by_the_oldest_and_the_user_is_told(loops, caplog):
    outcomes = loops.together(
        a=loop(EAST, model=Slope), b=loop(NORTH, model=lambda: Slope(7.0), age=100)
    )
    assert outcomes[0].model.w.tolist() == pytest.approx([7 + 20 * RATE] * 2)
    assert "the members began with different weights; all start from those of b" in caplog.text


def test_a_round_that_is_not_finite_is_dropped_and_spoils_nobody(loops, caplog):
    def spoil(step, model, _):
        if step == 7:
            model.w.data.fill_(np.nan)

    outcomes = loops.together(
        a=loop(EAST, model=Slope), b=loop(NORTH, model=Slope, after_step=spoil)
    )
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == pytest.approx([20 * RATE] * 2)  # by its stand-in
    assert "not finite; its steps of this round are dropped" in caplog.text


def test_steps_beyond_the_announced_ones_stay_out_of_the_result(loops, caplog):
    outcomes = loops.together(a=loop(EAST, stops=25), b=loop(NORTH))
    assert_one_model(outcomes)
    assert caplog.text.count("further steps do not enter its result") == 1


@pytest.mark.usefixtures("untold")
def test_a_second_run_starts_from_the_programs_weights_and_replaces_the_result(loops):
    async def script():
        for steps in (20, 10):
            a, b = loop(EAST, steps, model=Slope), loop(NORTH, steps, model=Slope)
            outcomes = await asyncio.gather(loops.run("a", a), loops.run("b", b))
        return outcomes

    outcomes = loops.play(script)
    assert outcomes[0].model.w.tolist() == pytest.approx([10 * RATE] * 2)
    assert outcomes[0].seal.candidate.run == 2
    listing = loops.host("a").disk.listing()
    assert listing.find(listing.default).id == outcomes[0].seal.model_id


def test_a_late_member_is_waited_for_and_the_other_says_so(loops, caplog):
    def late():
        sleep(100)
        return loop(NORTH)()

    assert_one_model(loops.together(a=loop(EAST), b=late))
    assert caplog.text.count("waiting for 1 more member, 30 min at most; here: a") == 2


@pytest.mark.slow
def test_a_slow_member_is_named_once_a_minute_and_not_in_every_round(loops, caplog):
    loops.together(a=loop(EAST), b=loop(NORTH, after_step=lambda *_: sleep(2)))
    assert caplog.messages == ["waiting for b in round 1 of 4, 30 min at most"]


def test_who_does_not_count_is_named_with_the_reason_until_the_time_is_up(loops):
    def waiting(**options):
        def program():
            with pytest.raises(LockstepError) as error:
                loop(EAST, **options)()
            return str(error.value)

        return program

    def gossiping():
        with join(Point()):
            sleep(20)

    text, *_ = loops.together(
        a=waiting(wait_minutes=0.2),
        b=waiting(wait_minutes=0.3, members=3),
        c=waiting(wait_minutes=0.3, optimizer=torch.optim.Adam),
        d=gossiping,
    )
    assert text.startswith("the lockstep has not begun: waiting for 1 more member")
    assert "b (members=3), c (Adam in place of SGD), d (no training loop with members=" in text


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"steps": None}, "needs steps="),
        ({"steps": 0}, "steps is 0, expected a count >= 1"),
        ({"steps": 2.5}, "steps is 2.5, expected a count >= 1"),
        ({"round_steps": -1}, "round_steps is -1"),
        ({"add_updates": "yes"}, "add_updates is 'yes'"),
        ({"members": None}, "give members= too"),
        ({"members": 0}, "members"),
        ({"members": 17}, "expected at most 16"),
        ({"privacy": {"epsilon": 3}}, "does not work with privacy"),
        ({"fault_model": "byzantine"}, "no robust mode"),
        ({"data_plan": "1GB/month"}, "data plan"),
        ({"minutes": 5}, "ends after steps="),
        ({"result": "best"}, "one result"),
        ({"kept_models_bytes": 0}, "one result"),
        ({"optimizer": None}, "and its optimizer"),
        ({"model": np.zeros(3), "optimizer": None}, "with arrays, use swarm.epochs"),
    ],
)
def test_what_cannot_work_is_refused_before_the_start(options, text):
    model = Point()
    usual = {"model": model, "optimizer": torch.optim.SGD(model.parameters()), "members": 2}
    with pytest.raises(ConfigError, match=text):
        join(**usual | {"steps": 10} | options)
