"""What loops in rounds learn, and what `join(members=...)` accepts; in virtual time."""

import asyncio
import sys
from contextlib import nullcontext, suppress

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError, LockstepError, RunError
from p2pfl.sim.faults import Conditions
from p2pfl.sim.threads import sleep
from tests.loop.programs import Loops, join
from tests.loop.rounds import RATE, Point, assert_one_model, loop, near, start_host_without_data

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
    assert outcomes[0].model.w.tolist() == near([20 * RATE] * 2)
    for outcome, host in zip(outcomes, loops.world.hosts, strict=True):
        assert outcome.signers == ["a", "b"]
        assert not outcome.seal.defect(loops.world.signer("any").is_signed)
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


def later(seconds, program):
    def delayed():
        sleep(seconds)
        return program()

    return delayed


def one_too_many():
    with pytest.raises(LockstepError, match="the rounds of a, b have begun without this member"):
        loop(EAST)()


def not_in_rounds():
    model = Point()
    swarm = join(model, torch.optim.SGD(model.parameters()))
    with pytest.raises(RunError, match="has joined with members="), swarm:
        list(swarm.steps(20, wait_for=2))


@pytest.mark.slow
@pytest.mark.parametrize("stray", [one_too_many, not_in_rounds])
def test_a_further_loop_is_refused_and_changes_no_bit(loops, stray):
    slowly = {"after_step": lambda *_: sleep(0.3), "wait_minutes": 0.3}
    members = {"a": loop(EAST, **slowly), "b": loop(NORTH, **slowly)}
    *outcomes, _ = loops.together(**members, c=later(2, stray))
    assert_one_model(outcomes)
    assert outcomes[0].seal.is_complete
    assert outcomes[0].weights.tobytes() == Loops().together(**members)[0].weights.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize("has_relay", [False, True])
@pytest.mark.parametrize("stray", ["breaks", "runs twice"])
def test_a_script_that_waits_for_nobody_trains_apart_from_rounds(caplog, stray, has_relay):
    def by_steps():
        model = Point()
        with join(model, torch.optim.SGD(model.parameters())) as swarm:
            for step in swarm.steps(60):
                model.w.data -= 0.01
                swarm.step()
                sleep(0.1)
                if stray == "breaks" and step == 50:
                    break
        return model.w.tolist()

    def strays():
        return [by_steps() for _ in range(2 if stray == "runs twice" else 1)]

    loops = Loops()
    if has_relay:
        for name in "abc":
            loops.host(name).site = name
        loops.world.loop.call_at(0.1, start_host_without_data, loops)
    slowly = {"model": Slope, "after_step": lambda *_: sleep(1.5), "wait_minutes": 0.5}
    a, b, c = loops.together(a=loop(EAST, **slowly), b=loop(NORTH, **slowly), c=later(10, strays))
    assert_one_model([a, b])
    assert a.seal.is_complete and a.signers == ["a", "b"]
    assert a.model.w.tolist() == near([20 * RATE] * 2)
    assert max(c[0]) < 0
    assert "this run goes on without a, b, since only a, b has joined with members=" in caplog.text


@pytest.mark.extended
def test_a_loop_that_has_left_before_the_start_is_not_waited_for(loops):
    def impatient():
        with pytest.raises(LockstepError, match="has not begun"):
            loop(EAST, members=3, wait_minutes=0.05)()

    member = loop(NORTH, model=Slope, members=3, wait_minutes=0.5)
    *outcomes, _ = loops.together(a=member, b=later(9, member), c=later(9, member), d=impatient)
    assert_one_model(outcomes)
    assert outcomes[0].seal.is_complete
    assert outcomes[0].model.w.tolist() == near([0, 60 * RATE], runs=3)


def network():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return Network()


class Network(nn.Sequential):
    """Draws each member's batches from a generator of its own."""

    def __init__(self):
        super().__init__(nn.Linear(40, 600), nn.BatchNorm1d(600), nn.ReLU(), nn.Linear(600, 3))
        self.batches = None

    def forward(self, label):
        self.batches = self.batches or torch.Generator().manual_seed(label)
        scores = super().forward(torch.randn(8, 40, generator=self.batches) + label)
        return nn.functional.cross_entropy(scores, torch.full((8,), label))


@pytest.mark.extended
def test_the_bits_depend_neither_on_speeds_nor_on_the_line_nor_on_the_nodes_ids():
    def weights(seed, step_s, conditions=None):
        loops = Loops(seed, conditions)
        for name, seconds in zip("abc", step_s, strict=True):
            loops.host(name, seconds)
        options = {"members": 3, "model": network, "optimizer": torch.optim.AdamW}
        programs = {name: loop(at, 17 + 4 * at, **options) for at, name in enumerate("abc")}
        assert_one_model(outcomes := loops.together(**programs))
        return outcomes[0].weights.tobytes()

    lossy = Conditions(latency_s=0.03, latency_sigma=1.0, loss_probability=0.05, fifo=False)
    assert weights(0, (0.001, 0.001, 0.2)) == weights(1, (0.1, 0.002, 0.02), lossy)


def test_a_member_alone_ends_with_the_bits_of_its_plain_script(loops):
    plain = Point()
    optimizer = torch.optim.SGD(plain.parameters(), RATE)
    for _ in range(20):
        optimizer.zero_grad()
        plain(EAST).backward()
        optimizer.step()
    (outcome,) = loops.together(a=loop(EAST, members=1))
    assert torch.equal(outcome.model.w, plain.w)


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


def test_members_pull_equally_whatever_their_steps(loops):
    outcomes = loops.together(a=loop(EAST, 20, model=Slope), b=loop(NORTH, 8, model=Slope))
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == near([(20 + 8) / 2 * RATE] * 2)


def test_unequal_learning_rates_get_a_warning(loops, caplog):
    def fast(values):
        return torch.optim.SGD(values, 5 * RATE)

    loops.together(a=loop(EAST, 100), b=loop(NORTH, 100, optimizer=fast))
    assert "learning rate" in caplog.text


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


@pytest.mark.parametrize("call", ["mixed", "sync"])
def test_an_evaluation_within_a_round_sees_the_common_model_and_loses_no_step(loops, call):
    seen = []

    def evaluate(step, model, swarm):
        if step == 8:
            with swarm.mixed() if call == "mixed" else nullcontext(swarm.sync()):
                seen.extend(model.w.tolist())

    outcomes = loops.together(
        a=loop(EAST, model=Slope, after_step=evaluate), b=loop(NORTH, model=Slope)
    )
    assert seen == near([5 * RATE] * 2)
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
    assert outcomes[0].model.w.tolist() == near([7 + 20 * RATE] * 2)
    assert "first weights differ, so this one has taken those from b" in caplog.text


def test_a_round_that_is_not_finite_is_dropped_and_spoils_nobody(loops, caplog):
    def spoil(step, model, _):
        if step == 7:
            model.w.data.fill_(np.nan)

    outcomes = loops.together(
        a=loop(EAST, model=Slope), b=loop(NORTH, model=Slope, after_step=spoil)
    )
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == near([20 * RATE, 15 * RATE])
    assert "not finite; the update was dropped" in caplog.text


@pytest.mark.parametrize(("discards", "kept"), [(False, 15), (True, 18)])
def test_weights_that_a_step_has_spoilt_do_not_pass_for_edited(loops, discards, kept):
    class Spoilt(Slope):
        calls = 0

        def forward(self, direction):
            self.calls += 1
            return super().forward(direction) * (np.nan if self.calls == 7 else 1)

    def discard(step, _, swarm):
        if discards and step == 7:
            swarm.discard_changes()

    a, _ = loops.together(
        a=loop(EAST, model=Slope), b=loop(NORTH, model=Spoilt, after_step=discard)
    )
    assert a.model.w.tolist() == near([20 * RATE, kept * RATE])


def test_how_much_a_private_value_that_is_not_finite_costs_depends_on_no_speed():
    class Scaled(Slope):
        def __init__(self):
            super().__init__()
            self.scale = nn.Parameter(torch.ones(()))

        def forward(self, direction):
            return self.scale * super().forward(direction)

    def spoil(step, model, _):
        if step == 7:
            model.scale.data.fill_(np.nan)

    def weights(step_s):
        loops = Loops()
        loops.host("b", step_s)
        options = {"model": Scaled, "shared": lambda name: name != "scale"}
        _, b = loops.together(a=loop(EAST, **options), b=loop(NORTH, after_step=spoil, **options))
        assert np.isfinite(b.weights).all()
        return b.weights.tolist()

    assert weights(0.001) == weights(0.3)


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
    assert outcomes[0].model.w.tolist() == near([10 * RATE] * 2)
    assert outcomes[0].seal.candidate.run == 2
    listing = loops.host("a").disk.listing()
    assert listing.find(listing.default).id == outcomes[0].seal.model_id


def test_a_late_member_is_waited_for_and_the_other_says_so(loops, caplog):
    def late():
        sleep(100)
        return loop(NORTH)()

    assert_one_model(loops.together(a=loop(EAST), b=late))
    assert "waiting for 1 more member; here: a" in caplog.text


@pytest.mark.extended
def test_a_slow_member_is_named_once_a_minute_and_not_in_every_round(loops, caplog):
    loops.together(a=loop(EAST), b=loop(NORTH, after_step=lambda *_: sleep(2)))
    assert caplog.messages == ["waiting for b to end this round, 30 min at most"]


@pytest.mark.parametrize(
    ("other", "text"),
    [
        ({"members": 3}, "theirs 'members=3,"),
        ({"round_steps": 2}, "theirs 'members=2, round_steps=2,"),
        ({"optimizer": torch.optim.Adam}, "add_updates=True, Adam'"),
    ],
)
def test_members_with_other_terms_do_not_begin_and_are_told_why(loops, other, text):
    def waiting(**options):
        with pytest.raises(LockstepError) as error:
            loop(EAST, wait_minutes=0.1, **options)()
        return str(error.value)

    error, _ = loops.together(a=waiting, b=lambda: waiting(**other))
    assert error.startswith("the run has not begun") and text in error


def test_a_member_in_rounds_and_one_without_do_not_begin(loops):
    def in_rounds():
        with pytest.raises(LockstepError, match="only this member has joined with members="):
            loop(EAST)()

    def by_steps():
        model = Point()
        swarm = join(model, torch.optim.SGD(model.parameters()), wait_minutes=0.2)
        with pytest.raises(RunError, match="only a has joined with members="), swarm:
            list(swarm.steps(20, wait_for=2))

    loops.together(a=in_rounds, b=by_steps)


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
        ({"members": 51}, "expected at most 50"),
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
