"""Torch scripts that decide by their scores and their counters, in virtual time."""

import copy
import io
import runpy
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from p2pfl.epochs.training.sharing import Sharing
from p2pfl.errors import PartialResultError
from p2pfl.sim.threads import sleep
from tests.loop.programs import join
from tests.tiers import slow_cases


class Site:
    def __init__(self, seed):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02)
        self._generator = torch.Generator().manual_seed(seed)

    def join(self, **options):
        return join(self.model, self.optimizer, **options)

    def train(self):
        x = torch.randn(8, 4, generator=self._generator)
        self.optimizer.zero_grad()
        (self.model(x) - x[:, :1]).square().mean().backward()
        self.optimizer.step()

    def file(self):
        torch.save(self.model.state_dict(), file := io.BytesIO())
        return file.getvalue()


def pair(loops, program):
    loops.host("a", 0.05), loops.host("b", 0.15)
    return loops.together(a=partial(program, 0), b=partial(program, 1))


@pytest.mark.ci_cases
@pytest.mark.parametrize(
    "loads", ["inside", *slow_cases("after the break", "after the last epoch")]
)
def test_all_keep_the_same_best_file_and_loading_it_is_no_training(loops, caplog, capsys, loads):
    def program(rank):
        site, files = Site(rank), []
        with site.join(quiet=False) as swarm:
            for epoch in swarm.epochs(4, range(8), wait_for=2):
                for _ in epoch:
                    site.train()
                    swarm.step()
                with swarm.together():
                    files.append(site.file())
                    if epoch == 0:
                        best = copy.deepcopy(site.model.state_dict())
                    last = site.model[0].weight.detach().clone()
                    if epoch == 2 and loads == "inside":
                        site.model.load_state_dict(best)
                if epoch == 2 and loads != "after the last epoch":
                    break
            if loads != "inside":
                site.model.load_state_dict(best)
        assert site.file() == files[0]
        assert not swarm.status()["progress"]["is_partial"]
        sealed = torch.tensor(loops.host("ab"[rank]).disk.choose().saved.weights[:32]).view(8, 4)
        assert sealed.dist(last) < 0.1 * sealed.dist(best["0.weight"])
        return files

    first, second = pair(loops, program)
    assert first == second
    assert len(set(first)) == len(first)
    assert not caplog.text
    assert capsys.readouterr().err.count("The seal is of the last model") == 2


def test_alone_a_script_by_steps_is_the_plain_one(loops):
    def program(joins):
        site, files = Site(0), []
        cosine = lr_scheduler.CosineAnnealingLR(site.optimizer, 30)
        with site.join() if joins else nullcontext() as swarm:
            for step in swarm.steps(30, every=10, each_step=cosine) if joins else range(30):
                site.train()
                (swarm or cosine).step()
                if step % 10 == 0:
                    with swarm.together() if joins else nullcontext():
                        files.append(site.file())
        return [*files, site.file()]

    assert loops.together(a=partial(program, True)) == [program(False)]


@pytest.mark.extended
def test_a_scheduler_follows_the_swarms_step(loops, caplog):
    def program(rank):
        site, errors = Site(rank), []
        linear = lr_scheduler.LambdaLR(site.optimizer, lambda step: 1 - step / 60)
        with site.join() as swarm:
            for step in swarm.steps(60, each_step=linear, wait_for=2):
                errors.append(abs(linear.last_epoch - step))
                site.train()
                swarm.step()
        return max(errors)

    assert max(pair(loops, program)) <= 1
    assert not caplog.text


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rate", "is_told"),
    [
        (lambda rank, step, own: 0.97**own, True),  # a scheduler that the script steps
        (lambda rank, step, own: min(own / 25, 1), False),
    ],
)
def test_only_rates_that_stay_apart_are_warned_of(loops, caplog, rate, is_told):
    """`tests/epochs/rules/test_comparison.py` has further schedules."""

    def program(rank):
        site = Site(rank)
        with site.join() as swarm:
            for own, step in enumerate(swarm.steps(100, wait_for=2)):
                site.optimizer.param_groups[0]["lr"] = 0.02 * rate(rank, step, own)
                site.train()
                swarm.step()

    pair(loops, program)
    assert caplog.text.count("the learning rates stay apart") == 2 * is_told


@pytest.mark.extended
@pytest.mark.parametrize("is_same", [False, True])
def test_the_same_batches_are_warned_of_even_in_a_warm_up(loops, caplog, is_same):
    def program(rank):
        site = Site(0 if is_same else rank)
        with site.join() as swarm:
            for step in swarm.steps(10, wait_for=2):
                site.optimizer.param_groups[0]["lr"] = 0.002 * step
                site.train()
                swarm.step()

    pair(loops, program)
    assert caplog.text.count("train the same batches") == 2 * is_same


@pytest.mark.extended
def test_a_list_of_the_last_epochs_batches_is_trained_before_the_end(loops, caplog):
    def program(rank):
        site = Site(rank)
        with site.join() as swarm:
            for epoch in swarm.epochs(1, range(40), wait_for=2):
                for _ in list(epoch):
                    site.train()
                    swarm.step()
        return float((site.model.eval()(torch.eye(4)) - torch.eye(4)[:, :1]).detach().norm())

    assert max(pair(loops, program)) < 0.3
    assert "ahead of their steps" in caplog.text
    assert "do not enter its result" not in caplog.text


@pytest.mark.extended
def test_the_example_by_steps_saves_one_good_file(loops, tmp_path, monkeypatch):
    train = runpy.run_path(Path(__file__).parents[2] / "examples/by_steps.py")["train"]
    monkeypatch.chdir(tmp_path)
    bests = pair(loops, lambda rank: train(("01234", "56789")[rank], 400, 100, wait_for=2))
    first, second = map(torch.load, tmp_path.glob("best-*.pt"))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert bests[0] == bests[1] > 0.8


@pytest.mark.ci_cases("2-True")
@pytest.mark.slow
@pytest.mark.each_choice
@pytest.mark.parametrize("meets_first", [False, True])
@pytest.mark.parametrize("pause_s", [0, 2])
def test_a_best_file_that_all_load_in_mid_run_is_taken_once(loops, caplog, meets_first, pause_s):
    def program(rank):
        site, met = Site(rank), {}
        site.optimizer = torch.optim.Adam(site.model.parameters(), 0.01)
        with site.join() as swarm:
            for step in swarm.steps(50, every=10, wait_for=2):
                if not meets_first:
                    site.train(), swarm.step()
                if step % 10 == 0:
                    with swarm.together():
                        met[step] = copy.deepcopy(site.model.state_dict())
                if step == 30:
                    sleep(rank * pause_s)
                    site.model.load_state_dict(met[10])
                    site.optimizer.param_groups[0]["lr"] = 1e-5
                if meets_first:
                    site.train(), swarm.step()
        best, worse, later = (met[step]["0.weight"] for step in (10, 30, 40))
        assert later.dist(best) < 0.01 * worse.dist(best)
        return later.tolist()

    first, second = pair(loops, program)
    assert first == second
    assert "missed a meeting" not in caplog.text


@pytest.mark.ci_cases("together")
@pytest.mark.slow
@pytest.mark.parametrize("block", ["together", "mixed"])
def test_a_best_file_that_is_loaded_some_steps_later_stays_for_the_test(loops, block):
    def program(rank):
        site = Site(rank)
        with site.join() as swarm:
            steps = swarm.steps(50, every=10, wait_for=2)
            for step in steps:
                if step == 10:
                    with swarm.together():
                        best = copy.deepcopy(site.model.state_dict())
                site.train(), swarm.step()
                if step == 30:
                    break
            site.model.load_state_dict(best)
            with getattr(swarm, block)():
                is_tested = site.model[0].weight.equal(best["0.weight"])
        return is_tested, site.model[0].weight.equal(best["0.weight"])

    assert pair(loops, program) == [(True, True)] * 2


@pytest.mark.extended
def test_a_best_file_is_recognised_after_a_step_that_began_at_the_same_model(loops, monkeypatch):
    monkeypatch.setattr(Sharing, "is_update_due", False)  # the common model stays the barrier's

    def program(rank):
        site, best = Site(rank), None
        # with updates held back, the progress jumps at the meeting, which looks like an absence
        with suppress(PartialResultError), site.join(train={"common_steps": True}) as swarm:
            for step in swarm.steps(50, every=10, wait_for=2):
                if step == 10:
                    with swarm.together():
                        best = copy.deepcopy(site.model.state_dict())
                began_at_best = best and site.model[0].weight.equal(best["0.weight"])
                site.train(), swarm.step()
                if began_at_best:
                    break
            site.model.load_state_dict(best)
        return began_at_best, site.model[0].weight.equal(best["0.weight"])

    assert loops.together(a=partial(program, 0), b=partial(program, 1)) == [(True, True)] * 2


def test_after_the_end_late_steps_are_undone_and_unequal_loads_are_told(loops, caplog):
    def program(rank):
        site = Site(rank)
        with site.join() as swarm:
            for _ in swarm.steps(10, wait_for=2):
                site.train(), swarm.step()
            site.train(), swarm.step()
            with swarm.together():
                file = site.file()
                assert "different weights" not in caplog.text
            nn.init.constant_(site.model[0].bias, rank)
            with swarm.together():
                return file

    first, second = pair(loops, program)
    assert first == second
    assert caplog.text.count("the members hold different weights") == 2


@pytest.mark.extended
@pytest.mark.parametrize("block", ["together", "mixed"])
def test_what_a_block_writes_to_frozen_weights_and_buffers_stays(loops, block):
    def program(rank):
        site = Site(rank)
        model, norm = site.model, site.model[1]
        model.teacher = nn.Parameter(torch.zeros(2), requires_grad=False)
        model.register_buffer("blocks", torch.zeros(()))
        with site.join() as swarm:
            for steps, step in enumerate(swarm.steps(30, every=10, wait_for=2), 1):
                site.train(), swarm.step()
                if step % 10 == 0:
                    with getattr(swarm, block)():
                        model.teacher.data += 1
                        model.blocks += 1
                        norm.running_mean.fill_(0.5)
                    assert norm.running_mean.eq(0.5).all()
                    assert norm.num_batches_tracked == steps
        return [*model.teacher.tolist(), model.blocks.item()]

    assert pair(loops, program) == [[3, 3, 3]] * 2


@pytest.mark.extended
def test_the_first_member_to_load_its_best_file_leaves_nobody_in_the_meeting(loops, caplog):
    def program(rank):
        site, lengths = Site(rank), []
        with site.join() as swarm:
            for epoch in swarm.epochs(4, range(10), wait_for=3):
                for _ in epoch:
                    site.train(), swarm.step()
                lengths.append(len(epoch))
                with swarm.together():
                    sleep(1 + rank / 10)
                    swarm.mean(rank)
                    best = copy.deepcopy(site.model.state_dict())
                site.model.load_state_dict(best)
        return min(lengths)

    assert min(loops.together(**{f"n{rank}": partial(program, rank) for rank in range(3)})) >= 7
    assert not caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("by_steps", [True, False], ids=["steps", "gossip"])
def test_mixed_keeps_writes_to_weights_that_were_frozen_after_joining(loops, by_steps):
    def program(rank):
        site, kept = Site(rank), []
        frozen, trained = site.model[1].weight, site.model[1].bias
        with site.join() as swarm:
            for step in swarm.steps(30, every=10, wait_for=2) if by_steps else range(30):
                site.train(), swarm.step()
                if step == 20:
                    frozen.requires_grad_(False)
                    with swarm.mixed():
                        frozen.fill_(1.25)
                        trained.data.fill_(0.25)
                    kept = [bool(frozen.eq(1.25).all()), bool(trained.eq(0.25).any())]
        return kept

    assert pair(loops, program) == [[True, False]] * 2
