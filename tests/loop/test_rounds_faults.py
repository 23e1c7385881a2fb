"""Rounds with members that die, stall or stop early, and behind NATs; in virtual time."""

import asyncio

import pytest
import torch
from torch import nn

from p2pfl.sim.threads import sleep
from tests.loop import rounds_fuzz
from tests.loop.programs import Loops, join
from tests.loop.rounds import (
    RATE,
    Point,
    assert_one_model,
    loop,
    near,
    start_host_without_data,
    until_round,
)
from tests.loop.test_rounds import EAST, NORTH, Slope
from tests.tiers import extended_case

SUM = [30 * RATE] * 2
USUAL = {"members": 2, "steps": 20, "add_updates": True}


def run(loops, name, target, steps=30, **options):
    return loops.world.loop.create_task(
        loops.run(name, loop(target, steps, **{"model": Slope} | options))
    )


async def kill_after_round(loops, name, number):
    await until_round(loops.host(name), number)
    await asyncio.sleep(0.03)
    loops.world.kill(loops.host(name))


def test_a_killed_member_is_waited_for_and_the_result_is_the_last_whole_round(loops, caplog):
    async def script():
        a, b = run(loops, "a", EAST, wait_minutes=0.5), run(loops, "b", NORTH)
        await kill_after_round(loops, "b", 4)
        await b
        return await a

    outcome = loops.play(script)
    assert outcome.model.w.tolist() == near([20 * RATE] * 2)
    assert "waiting for b to end this round, 0.5 min at most" in caplog.text
    assert outcome.swarm.status()["progress"]["is_partial"]
    assert loops.world.loop.now_s < 45  # it is waited for once
    assert outcome.signers == ["a"]
    assert [one.name for one in outcome.seal.candidate.unsigned] == ["b"]


@pytest.mark.slow
@pytest.mark.parametrize("is_wiped", [False, True])
def test_a_killed_member_that_starts_over_takes_its_seat_and_pulls_no_harder(loops, is_wiped):
    async def script():
        a, b = run(loops, "a", EAST), run(loops, "b", NORTH)
        await kill_after_round(loops, "b", 4)
        await b
        await asyncio.sleep(3)
        if is_wiped:
            loops.world.wipe(loops.host("b"))
        return await asyncio.gather(a, run(loops, "b", NORTH))

    outcomes = loops.play(script)
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == near(SUM)
    assert outcomes[0].signers == ["a", "b"]
    assert loops.world.loop.now_s < 60


@pytest.mark.slow
def test_a_member_that_stalls_beyond_the_limit_ends_the_run(loops):
    def stall(step, *_):
        sleep(10 if step == 12 else 0)

    options = {"model": Slope, "wait_minutes": 0.1}
    outcomes = loops.together(
        a=loop(EAST, 40, **options), b=loop(NORTH, 40, after_step=stall, **options)
    )
    assert outcomes[0].model.w.tolist() == near([10 * RATE] * 2)
    assert all(one.seal.is_partial for one in outcomes)


@pytest.mark.parametrize("steps", [0, 12, 29])
def test_a_member_that_stops_early_ends_the_run_at_its_last_whole_round(loops, steps):
    outcomes = loops.together(
        a=loop(EAST, 30, model=Slope), b=loop(NORTH, 30, model=Slope, stops=steps)
    )
    assert_one_model(outcomes)
    whole = steps - steps % 5
    assert outcomes[0].model.w.tolist() == near([whole * RATE] * 2)
    text = f"b took only {whole} of its 30 steps" if whole else "b signed it, but had not trained"
    assert text in outcomes[0].seal.shortfall
    assert outcomes[0].signers == ["a", "b"]
    assert loops.world.loop.now_s < 5


def test_an_update_of_low_rank_is_taken_back_too(loops, monkeypatch):
    class Matrix(nn.Module):
        def __init__(self):
            super().__init__()
            self.w = nn.Parameter(torch.zeros(64, 64))

        def forward(self, sign):
            return sign * self.w.sum()

    monkeypatch.setattr("p2pfl.epochs.rules.local.budget._AMPLE", 100)  # as for a large model
    monkeypatch.setattr("p2pfl.epochs.rules.network.pace._ROOMY_VALUES", 1)
    outcomes = loops.together(a=loop(1, model=Matrix), b=loop(-1, model=Matrix, stops=2))
    assert_one_model(outcomes)
    assert outcomes[0].swarm._session.loop.run.progress.own.batches == 5
    assert not outcomes[0].weights.any()


def test_a_run_that_has_ended_partial_is_completed_by_starting_all_again(loops):
    async def script():
        await asyncio.gather(run(loops, "a", EAST), run(loops, "b", NORTH, stops=22))
        return await asyncio.gather(run(loops, "a", EAST, 10), run(loops, "b", NORTH, 10))

    outcomes = loops.play(script)
    assert_one_model(outcomes)
    assert outcomes[0].model.w.tolist() == near(SUM, runs=2)
    assert outcomes[0].seal.is_complete


def test_the_run_ends_when_all_stop_early(loops):
    outcomes = loops.together(a=loop(EAST, 10**6, stops=10), b=loop(NORTH, 10**6, stops=20))
    assert_one_model(outcomes)


@pytest.mark.parametrize("how", ["trains in a branch", "closes in a branch", "exits"])
def test_an_exception_that_is_no_failure_leaves_a_member_its_seal(loops, how):
    def train(swarm):
        for _ in range(20):
            swarm.step()

    def program():
        model = Point()
        swarm = join(model, torch.optim.SGD(model.parameters(), RATE), **USUAL)
        if how != "trains in a branch":
            train(swarm)
        try:
            raise StopIteration
        except StopIteration:
            if how == "trains in a branch":
                train(swarm)
            if how != "exits":
                swarm.close()
        return swarm

    swarm, other = loops.together(a=program, b=loop(EAST))
    assert other.signers == ["a", "b"]
    assert swarm.provenance.sealed.model_id == other.seal.model_id


def test_the_score_of_weights_that_the_program_has_swapped_in_is_not_signed(loops, caplog):
    def report(step, model, swarm):
        if step == 20:
            model.w.data += 1
            swarm.report(loss=0.5, test_rows=9)

    outcomes = loops.together(a=loop(EAST, after_step=report), b=loop(NORTH))
    assert_one_model(outcomes)
    assert [one.loss for one in outcomes[0].seal.receipts] == [None, None]
    assert "this evaluation is not of the run's result" in caplog.text


def test_a_member_that_fails_after_its_last_step_holds_nobody_up(loops):
    def fail(step, *_):
        if step == 20:
            raise KeyError

    def failing():
        with pytest.raises(KeyError):
            loop(NORTH, after_step=fail)()

    outcome, _ = loops.together(a=loop(EAST), b=failing)
    assert outcome.signers == ["a"]
    assert loops.world.loop.now_s < 10


@pytest.mark.extended
def test_a_node_that_gossips_cannot_change_the_model(loops):
    def gossiping():
        sleep(2)
        model = Point(-50.0)
        with join(model) as swarm:
            sleep(1)
            for _ in range(100):
                model.w.data -= 1
                swarm.step()

    slow = {"model": Slope, "after_step": lambda *_: sleep(0.2)}
    a, b, _ = loops.together(a=loop(EAST, 30, **slow), b=loop(NORTH, 30, **slow), c=gossiping)
    assert_one_model([a, b])
    assert a.model.w.tolist() == near(SUM)


@pytest.mark.extended
@pytest.mark.parametrize("host_trains", [False, True])
def test_members_behind_nats_train_through_their_host(host_trains):
    loops = Loops(signs=True)
    members = 2 + host_trains

    async def script():
        for name in "ab":
            loops.host(name).site = name
        if not host_trains:
            start_host_without_data(loops)
        programs = {
            "a": loop(EAST, members=members, model=lambda: Point(1.0)),
            "b": loop(NORTH, members=members, model=lambda: Point(2.0)),
            **({"host": loop(EAST, members=members)} if host_trains else {}),
        }
        return await asyncio.gather(*(loops.run(*one) for one in programs.items()))

    outcomes = loops.play(script)
    assert_one_model(outcomes)
    assert outcomes[0].seal.is_complete
    assert len(outcomes[0].signers) == members
    assert loops.world.loop.now_s < 60


def test_a_round_costs_under_a_seventh_of_the_model(loops):
    slopes = torch.randn(600_000, generator=torch.Generator().manual_seed(0))

    class Dense(Point):
        def __init__(self):
            super().__init__(ballast=600_000)

        def forward(self, target):
            return super().forward(target) + (self.ballast * slopes).sum()

    a, _ = loops.together(a=loop(EAST, 10, model=Dense), b=loop(NORTH, 10, model=Dense))
    assert loops.host("a").bytes_out < 2 * a.weights.nbytes / 7


@pytest.mark.ci_cases("1")
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, extended_case(2)])
def test_loss_kills_and_returns_end_in_one_model(seed):
    rounds_fuzz.play(seed)


@pytest.mark.parametrize("resume", [None, True])
def test_after_a_power_cut_at_all_members_they_go_on_from_a_checkpoint(loops, resume):
    async def story():
        runs = [run(loops, *one, checkpoint_every_s=0.1) for one in (("a", EAST), ("b", NORTH))]
        await kill_after_round(loops, "a", 4)
        loops.world.kill(loops.host("b"))
        await asyncio.gather(*runs)
        saved = loops.host("a").disk.newest.weights[:2].copy()
        resumed = run(loops, "a", EAST, 10, resume=resume), run(loops, "b", NORTH, 10)
        return saved, await asyncio.gather(*resumed)

    saved, outcomes = loops.play(story)
    assert_one_model(outcomes)
    assert min(saved) >= 10 * RATE
    assert min(outcomes[0].weights[:2] - saved) >= 9 * RATE
