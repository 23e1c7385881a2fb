"""A lockstep with members that die, stall, differ or lie, and behind NATs; in virtual time."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest
import torch

from p2pfl.errors import LockstepError
from p2pfl.lockstep.rules import coding
from p2pfl.sim.threads import sleep
from tests.loop import lockstep_fuzz
from tests.loop.lockstep import (
    RATE,
    Point,
    assert_one_model,
    loop,
    start_host_without_data,
    until_round,
)
from tests.loop.programs import Loops, join
from tests.loop.test_lockstep import EAST, NORTH, Slope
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


def test_a_killed_member_is_waited_for_by_name_and_the_result_is_partial(loops, caplog, capsys):
    async def script():
        a, b = run(loops, "a", EAST, wait_minutes=0.5), run(loops, "b", NORTH)
        await kill_after_round(loops, "b", 4)
        await b
        return await a

    outcome = loops.play(script)
    assert outcome.model.w.tolist() == pytest.approx([20 * RATE] * 2)
    assert "waiting for b (away) in round 5 of 6, 0.5 min at most" in caplog.text
    assert "round 5 of 6 goes on without b" in caplog.text
    assert (
        f"partial, as b did not sign it; it is model {outcome.seal.model_id} of a, b" in caplog.text
    )
    assert "warning: the result is partial, as b did not sign it" in capsys.readouterr().err
    assert outcome.swarm.status()["progress"]["is_partial"]
    assert loops.world.loop.now_s < 40  # it is waited for once
    assert outcome.signers == ["a"]
    assert [one.name for one in outcome.seal.candidate.unsigned] == ["b"]
    assert outcome.seal.candidate.ending.endswith("b gave nothing in 2")
    assert loops.host("a").disk.listing().shared.provenance.age == 40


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
    assert outcomes[0].model.w.tolist() == pytest.approx(SUM)
    assert outcomes[0].signers == ["a", "b"]
    assert loops.world.loop.now_s < 60


@pytest.mark.slow
def test_a_member_that_stalls_beyond_the_limit_is_left_out_and_comes_back(loops, caplog):
    def stall(step, *_):
        sleep(13 if step == 12 else 0)

    def slow(*_):
        sleep(0.3)

    outcomes = loops.together(
        a=loop(EAST, 40, wait_minutes=0.1, after_step=slow), b=loop(NORTH, 40, after_step=stall)
    )
    assert_one_model(outcomes)
    assert "round 3 of 8 goes on without b" in caplog.text
    assert "going on from that of a" in caplog.text
    assert outcomes[0].signers == ["a", "b"]


def test_a_member_that_stops_early_is_not_waited_for_and_gets_the_final_model(loops, caplog):
    outcomes = loops.together(
        a=loop(EAST, 30, model=Slope), b=loop(NORTH, 30, model=Slope, stops=12)
    )
    assert_one_model(outcomes)
    assert outcomes[1].model.w.tolist() == pytest.approx([10 * RATE] * 2)
    assert outcomes[0].seal.is_complete
    assert "ends 18 steps early, and its 2 of this round are dropped" in caplog.text
    assert outcomes[0].signers == ["a", "b"]
    assert loops.world.loop.now_s < 5


def test_the_run_ends_when_all_stop_early(loops):
    outcomes = loops.together(a=loop(EAST, 10**6, stops=10), b=loop(NORTH, 10**6, stops=20))
    assert_one_model(outcomes)
    assert outcomes[0].swarm.provenance.age == 20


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
    assert "this evaluation is of other weights" in caplog.text


def test_a_member_that_fails_after_its_last_step_holds_nobody_up(loops):
    def fail(step, *_):
        if step == 20:
            raise KeyError

    def failing():
        with pytest.raises(KeyError):
            loop(NORTH, after_step=fail)()

    outcome, _ = loops.together(a=loop(EAST), b=failing)
    assert outcome.swarm.provenance.age == 40
    assert outcome.signers == ["a"]
    assert loops.world.loop.now_s < 10


def test_a_member_whose_model_differs_by_one_bit_is_repaired(loops, caplog):
    def flip(step, _, swarm):
        if step == 7:
            swarm._session.state.x.view(np.uint32)[-1] ^= 1

    assert_one_model(loops.together(a=loop(EAST), b=loop(NORTH, after_step=flip)))
    assert caplog.text.count("this member's model differed") == 1


@pytest.mark.parametrize(
    ("spoil", "text"),
    [
        (lambda data: data[:-1], "update has 79 bytes, expected 80"),
        (lambda data: np.tile(data, 9), "update has 720 bytes, expected at most 272"),
        (lambda data: np.full_like(data, 255), "update has a scale that is not from 0 to"),
    ],
)
def test_an_invalid_update_is_left_out(loops, caplog, monkeypatch, spoil, text):
    # the liar must not trip over its own update, which a member measures without checking it
    monkeypatch.setattr("p2pfl.lockstep.rules.coding.norm", lambda layout, data: 0.0)

    def lie(step, _, swarm):
        if step == 1:
            encode = swarm._session.loop._encode
            swarm._session.loop._encode = lambda: spoil(encode())
            swarm._session.loop._member._checked = Forgetful()

    class Forgetful(set):
        def add(self, digest):
            pass

    outcomes = loops.together(a=loop(EAST, model=Slope), b=loop(NORTH, model=Slope, after_step=lie))
    assert outcomes[0].model.w.tolist() == pytest.approx([20 * RATE, 0])
    assert f"what b sent is left out: {text}" in caplog.text


def test_a_model_that_is_not_finite_is_not_taken(loops, caplog):
    async def script():
        run(loops, "b", NORTH, age=100, model=lambda: Slope(np.inf))
        return await run(loops, "a", EAST, wait_minutes=0.1)

    with pytest.raises(ExceptionGroup) as errors:
        loops.play(script)
    assert errors.group_contains(LockstepError)
    assert "what b sent is left out: model has another size, or is not finite" in caplog.text


@pytest.mark.slow
def test_a_further_node_changes_nothing_though_it_claims_to_be_in_the_run(loops):
    async def script():
        a, b = (run(loops, n, to, after_step=lambda *_: sleep(0.2)) for n, to in members.items())
        await until_round(loops.host("a"), 1)
        run(loops, "c", [-9.0, -9.0])
        await until_round(loops.host("a"), 2)
        member, theirs = loops.host("c").node.lockstep, loops.host("a").node.lockstep.rounds.own
        assert "a (its run has begun without this node)" in member.waiting_text()
        member._is_loop_waiting = False
        model = member.links.blobs.hold(np.zeros(302, np.float32).view(np.uint8))
        ahead = replace(theirs.position, round=5, model=model)
        member.rounds.state(plan=theirs.plan, position=ahead)
        return await asyncio.gather(a, b)

    members = {"a": EAST, "b": NORTH}
    outcomes = loops.play(script)
    assert outcomes[0].model.w.tolist() == pytest.approx(SUM)
    assert outcomes[0].signers == ["a", "b"]


@pytest.mark.slow
def test_a_node_that_gossips_gets_the_model_but_cannot_change_it(loops):
    def gossiping():
        sleep(2)
        model = Point(-50.0)
        with join(model) as swarm:
            sleep(1)
            pulled = swarm.sync().w.tolist()
            for _ in range(100):
                model.w.data -= 1
                swarm.step()
        return pulled

    slow = {"model": Slope, "after_step": lambda *_: sleep(0.2)}
    a, b, pulled = loops.together(a=loop(EAST, 30, **slow), b=loop(NORTH, 30, **slow), c=gossiping)
    assert min(pulled) > 0
    assert_one_model([a, b])
    assert a.model.w.tolist() == pytest.approx(SUM)


@pytest.mark.slow
@pytest.mark.parametrize("host_trains", [False, True])
def test_members_behind_nats_train_and_are_repaired_through_their_host(host_trains):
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
    assert outcomes[0].swarm.provenance.age == 20 * members
    assert len(outcomes[0].signers) == members
    assert loops.world.loop.now_s < 60


def test_each_member_sends_its_update_once_and_no_model(loops):
    class Dense(Point):
        def __init__(self):
            super().__init__(ballast=600_000)

        def forward(self, target):
            return super().forward(target) + self.ballast.sum()

    a, _ = loops.together(a=loop(EAST, 10, model=Dense), b=loop(NORTH, 10, model=Dense))
    update_bytes = coding.nbytes_max(a.swarm._session.learner.layout)
    assert 2 * update_bytes < loops.host("a").bytes_out < 2.1 * update_bytes


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, extended_case(1), 2])
def test_loss_kills_and_returns_end_in_one_model(seed):
    lockstep_fuzz.play(seed)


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
