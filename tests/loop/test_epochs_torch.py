"""`swarm.epochs` with torch's own loaders and schedulers."""

import io
from contextlib import nullcontext
from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

from p2pfl.errors import ConfigError
from tests.loop.programs import forget_earlier_joins, join

EPOCHS, BATCHES = 4, 6


def parts(rows=4 * BATCHES - 2, momentum=0.9):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 1))
    data = TensorDataset(torch.randn(rows, 3), torch.randn(rows, 1))
    loader = DataLoader(data, 4, shuffle=True, generator=torch.Generator().manual_seed(1))
    return model, torch.optim.SGD(model.parameters(), 0.01, momentum), loader


def one_cycle(optimizer, steps=EPOCHS * BATCHES):
    return schedulers.OneCycleLR(optimizer, 0.01, total_steps=steps)


def chained(optimizer):
    both = [schedulers.LinearLR(optimizer), schedulers.ExponentialLR(optimizer, 0.9)]
    return schedulers.ChainedScheduler(both)


def train(schedule, when, *, is_joined=True, every=1, most=None, fails_at=None, **given):
    """Return the weights at the end, and the rate of each step."""
    model, optimizer, loader = parts()
    scheduler, rates = schedule(optimizer), []
    with join(model, optimizer) if is_joined else nullcontext() as swarm:
        given[when] = scheduler
        for epoch in swarm.epochs(EPOCHS, loader, **given) if swarm else range(EPOCHS):
            if epoch == fails_at:
                raise OSError
            for at, (x, y) in enumerate(epoch if swarm else loader, 1):
                nn.functional.mse_loss(model(x), y).backward()
                if at % every == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                    rates.append(optimizer.param_groups[0]["lr"])
                    if swarm:
                        swarm.step()
                    elif when == "each_step":
                        scheduler.step()
                if at == most:
                    break
            if swarm:
                with swarm.mixed():
                    swarm.report(accuracy=0.5)
            elif when == "each_epoch":
                scheduler.step()
    return [one.tolist() for one in model.state_dict().values() if one.is_floating_point()], rates


@pytest.mark.parametrize(
    ("schedule", "when", "habits"),
    [
        (one_cycle, "each_step", {}),
        (chained, "each_step", {}),
        (partial(schedulers.CosineAnnealingLR, T_max=5), "each_step", {"every": 2}),
        (one_cycle, "each_step", {"every": 4}),
        (one_cycle, "each_step", {"most": 4}),
        (partial(schedulers.StepLR, step_size=2), "each_epoch", {}),
    ],
)
def test_alone_it_is_the_plain_script_bit_for_bit(loops, schedule, when, habits):
    script = partial(train, schedule, when, **habits)
    assert loops.together(a=script) == [script(is_joined=False)]


@pytest.mark.ci_cases("2")
@pytest.mark.slow
@pytest.mark.parametrize("every", [1, 2])
def test_unequal_members_go_through_the_whole_schedule_and_end_alike(loops, every):
    loops.host("a", 0.2), loops.host("b", 0.6)
    cosine = partial(schedulers.CosineAnnealingLR, T_max=EPOCHS * BATCHES // every)
    script = partial(train, cosine, "each_step", every=every, wait_for=2)
    (ours, fast), (theirs, slow) = loops.together(a=script, b=script)
    assert ours == theirs
    assert len(fast) > 2 * len(slow)
    for rates in fast, slow:
        assert rates == sorted(rates, reverse=True)
        assert rates[-1] < 0.2 * rates[0]


@pytest.mark.slow
@pytest.mark.parametrize("when", ["each_step", "each_epoch"])
def test_a_restart_goes_on_in_the_schedule(loops, when):
    def program():
        with pytest.raises(OSError):
            train(one_cycle, when, fails_at=2)
        forget_earlier_joins()
        return train(one_cycle, when)[1]

    plain = train(one_cycle, when, is_joined=False)[1]
    assert loops.together(a=program) == [plain[2 * BATCHES :]]


def steps(swarm, model, optimizer, epoch):
    for x, y in epoch:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        swarm.step()


@pytest.mark.extended
def test_the_seal_has_the_rows_of_each_loader_and_the_last_scores(loops):
    def program(rows):
        model, optimizer, loader = parts(80)
        loader = DataLoader(loader.dataset, 4, sampler=SubsetRandomSampler(range(rows)))
        with join(model, optimizer) as swarm:
            for epoch in swarm.epochs(2, loader, wait_for=2):
                steps(swarm, model, optimizer, epoch)
                swarm.report(loss=rows + epoch, test_rows=7)
        return swarm.provenance.sealed.seal

    seal, same = loops.together(a=partial(program, 80), b=partial(program, 40))
    assert seal == same
    assert seal.is_complete
    assert sorted((one.rows, one.loss) for one in seal.receipts) == [(40, 41), (80, 81)]


@pytest.mark.parametrize(
    ("mistake", "sentence"),
    [
        ("plateau", "ReduceLROnPlateau cannot follow the swarm"),
        ("steps twice", "remove your own call of its step"),
        ("own loader", "write `for batch in epoch:`"),
        ("saves the epoch", r"save int\(epoch\)"),
        ("second call", "join again for a next run"),
    ],
)
def test_a_mistake_gets_one_sentence(loops, mistake, sentence):
    def program():
        model, optimizer, loader = parts()
        scheduler = (schedulers.ReduceLROnPlateau if mistake == "plateau" else chained)(optimizer)
        with join(model, optimizer) as swarm:
            for epoch in swarm.epochs(2, loader, each_epoch=scheduler):
                steps(swarm, model, optimizer, loader if mistake == "own loader" else epoch)
                if mistake == "steps twice":
                    scheduler.step()
                if mistake == "saves the epoch":
                    torch.save({"epoch": epoch}, io.BytesIO())
            swarm.epochs(2, loader)

    def refused():
        with pytest.raises(ConfigError, match=sentence):
            program()

    loops.together(a=refused)


def test_a_restored_scheduler_in_a_new_run_is_named(loops, caplog):
    def restored(optimizer):
        scheduler = one_cycle(optimizer)
        scheduler.last_epoch = 7
        return scheduler

    loops.together(a=partial(train, restored, "each_step"))
    assert "the OneCycleLR has had 7 steps already" in caplog.text


def test_the_score_of_a_changed_model_stays_out_of_the_seal(loops, caplog):
    def program():
        model, optimizer, loader = parts()
        with join(model, optimizer) as swarm:
            for epoch in swarm.epochs(1, loader):
                steps(swarm, model, optimizer, epoch)
            swarm.report(loss=2, test_rows=7)
            nn.init.zeros_(model[0].weight)
            swarm.report(loss=1, test_rows=7)
        return [one.loss for one in swarm.provenance.sealed.seal.receipts]

    assert loops.together(a=program) == [[2]]
    assert "this evaluation is not of the run's result" in caplog.text


def test_after_a_finished_run_the_program_may_go_on_from_an_earlier_epoch(loops):
    kept = {}

    def program(loaded=None):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 2))
        x, y = torch.randn(32, 16), torch.randn(32, 2)
        if loaded:
            model.load_state_dict(loaded)
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        with join(model, optimizer) as swarm:
            kept["start"] = deepcopy(model.state_dict())
            for epoch in swarm.epochs(4, range(10)):
                for _ in epoch:
                    optimizer.zero_grad()
                    nn.functional.mse_loss(model(x), y).backward()
                    optimizer.step()
                    swarm.step()
                kept[int(epoch)] = deepcopy(model.state_dict())

    def twice():
        program()
        program(earlier := kept[2])
        return earlier

    (earlier,) = loops.together(a=twice)
    torch.testing.assert_close(kept["start"], earlier)
