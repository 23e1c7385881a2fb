"""How much of each member's training is in the result of a run by epochs.

The rules have their own tests. These show that a node applies them, and use only a script's calls.
"""

import asyncio
from functools import partial

import numpy as np
import pytest

from p2pfl.errors import PartialResultError
from p2pfl.sim.threads import sleep
from tests.loop.programs import Loops, forget_earlier_joins, join
from tests.sim import link_faults
from tests.tiers import slow_cases

STEPS = 40


def walk(name, move, weights, steps=STEPS, **options):
    """Take steps that `move` makes from the weights and their number; return the result."""
    with join(weights, name=name, **options) as swarm:
        for epoch in swarm.epochs(1, range(steps), wait_for=2):
            for number, _ in enumerate(epoch):
                weights = swarm.mix(move(weights, number))
    return swarm.result()


def adding(*values):
    return lambda weights, _: weights + np.array(values, weights.dtype)


def one_result(**programs):
    first, *others = Loops().together(**{k: partial(one, k) for k, one in programs.items()})
    assert all(np.array_equal(first, one) for one in others)
    return first


@pytest.mark.ci_cases("linear-0.9")
@pytest.mark.parametrize(
    ("weighting", "share"),
    [("auto", 0.75), *slow_cases(("sqrt", 0.75), ("linear", 0.9), ("rows", 0.9), ("equal", 0.5))],
)
def test_members_count_by_their_rows(weighting, share, caplog):
    member = partial(walk, weights=np.zeros(2, np.float32), train={"weighting": weighting})
    result = one_result(
        a=partial(member, move=adding(1, 0), samples=900),
        b=partial(member, move=adding(0, 1), samples=100),
    )
    assert result / STEPS == pytest.approx([share, 1 - share], abs=0.05)
    assert ('counts as "rows"' in caplog.text) == (weighting == "linear")


def test_a_model_in_half_precision_does_not_undo_updates_that_it_rounds_away():
    member = partial(walk, weights=np.full(1, 8, np.float16))  # which counts in 128ths
    result = one_result(
        a=partial(member, move=adding(1 / 128), samples=100),
        b=partial(member, move=adding(0), samples=1600),
    )
    assert 128 * (result.item() - 8) == pytest.approx(STEPS / 5, abs=2)


@pytest.mark.extended
def test_a_module_in_16_bits_takes_in_updates_between_its_own(monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(
        "p2pfl.epochs.training.sharing.SHARE", -1
    )  # no time for copies of the model
    # b must not pause, which would send the steps that it holds back
    monkeypatch.setattr("p2pfl.epochs.members.stragglers.Stragglers.awaited", lambda _: [])

    def program(name):
        model, seen = torch.nn.Linear(2, 1, bias=False, dtype=torch.bfloat16), set()
        values = model.weight.detach().zero_()[0]
        # b holds its steps back until the end, so a has no part in the later half of the run
        with pytest.raises(PartialResultError, match="a took no"), join(model, name=name) as swarm:
            for step in swarm.steps(STEPS, wait_for=2):
                values["ab".index(name)] += 1 / 8
                swarm.step()
                seen.add(float(values[0]))
                if name == "b" and step:
                    swarm._session.loop.run.member.pace.due = np.inf
        return len(seen)

    assert Loops().together(a=partial(program, "a"), b=partial(program, "b"))[1] > STEPS / 4


def test_a_member_gets_all_updates_that_have_piled_up_while_it_validated(monkeypatch):
    monkeypatch.setattr(
        "p2pfl.epochs.replication.inbox._LEAST_BYTES", 0
    )  # sum them, as for a large model
    size, steps, seen = 4, 30, []

    def validating(weights, number):
        seen.append(weights.mean())
        if number == 1:
            sleep(steps * 0.1)
        return weights

    loops, member = Loops(), partial(walk, weights=np.zeros(size, np.float32), steps=steps + 10)
    loops.host("a", 0.1), loops.host("b", 0.01)
    a, _ = loops.together(
        a=partial(member, "a", lambda weights, number: weights + (number < steps - 10)),
        b=partial(member, "b", validating),
    )
    assert seen[4] == pytest.approx(a.mean(), rel=0.05)
    assert a.mean() > steps / 10


def test_a_member_that_takes_the_others_model_adds_nothing_of_its_old_one():
    loops, seen, at_a = Loops(), [], []

    def watching(weights, _):
        at_a.append(weights[1].item())
        return weights + np.array([1, 0], np.float32)

    def until_replaced(weights, _):
        seen.append(weights[1].item())
        return weights + np.array([0, max(seen) - seen[-1] < 10], np.float32)

    async def script():
        member = partial(walk, weights=np.zeros(2, np.float32), steps=130)
        async with asyncio.TaskGroup() as group:
            a = group.create_task(loops.run("a", partial(member, "a", watching)))
            group.create_task(loops.run("b", partial(member, "b", until_replaced)))
            await asyncio.sleep(2)
            faults = loops.world.network.links
            links = link_faults.partition(faults, *([host.address] for host in loops.world.hosts))
            await asyncio.sleep(11)
            faults.repair(*links)
        return a.result()

    loops.host("a", 0.1), loops.host("b", 0.13)
    result = loops.play(script)
    assert result[1] < max(seen) - 10
    assert result[1] == pytest.approx(max(at_a), abs=0.01)


def adam(gradient, name=None):
    """Return where Adam takes a vector from 0 with these gradients; without a name, alone."""
    import torch

    model = torch.nn.ParameterList([torch.zeros(len(gradient[0]))])
    optimizer = torch.optim.Adam(model.parameters(), 0.01)

    def step(number):
        model[0].grad = torch.tensor(gradient[number % len(gradient)], dtype=torch.float32)
        optimizer.step()

    if name is None:
        for number in range(len(gradient)):
            step(number)
    else:
        with join(model, optimizer, name=name) as swarm:
            for epoch in swarm.epochs(1, range(len(gradient)), wait_for=2):
                for number in epoch:
                    step(number)
                    swarm.step()
    return model[0].detach().numpy()


NOISE = np.random.default_rng(0).normal(size=(2, 80, 200))


def share_of_ddps_way(a, b):
    pytest.importorskip("torch")
    ours, ddp = one_result(a=partial(adam, a), b=partial(adam, b)), adam((a + b) / 2)
    return ours @ ddp / (ddp @ ddp)


@pytest.mark.parametrize("gradients", [NOISE, 10 + NOISE], ids=["unrelated", "alike"])
def test_adam_moves_as_far_as_under_ddp(gradients):
    assert share_of_ddps_way(*gradients) == pytest.approx(1, abs=0.17)


def test_with_adam_a_small_gradient_does_not_cancel_a_large_one():
    assert share_of_ddps_way(100 + NOISE[0], -10 + NOISE[1]) > 0.4


def weight_of_signs(name, steps, fails_at=None, sizes=1):
    """Step by random signs, as an adaptive optimizer does; return the weight in the status."""
    weights, rng = np.zeros(256, np.float32), np.random.default_rng([ord(name), fails_at or 0])
    with join(weights, name=name) as swarm:
        for step in swarm.steps(steps, wait_for=2):
            if fails_at and step >= fails_at:
                raise OSError
            weights = swarm.mix(weights + sizes * rng.choice(np.float32([-1, 1]), weights.size))
    return next(one["weight"] for one in swarm.status()["progress"]["steps"] if one["name"] == name)


@pytest.mark.extended
def test_the_status_has_the_gain_of_unrelated_adaptive_steps():
    loops = Loops()
    loops.host("a", 0.002).latency_s = loops.host("b", 0.002).latency_s = 0
    found = loops.together(**{name: partial(weight_of_signs, name, 600) for name in "ab"})
    assert found == pytest.approx([0.5**0.5] * 2, abs=0.08)


@pytest.mark.extended
def test_arrays_keep_their_gain_after_a_restart():
    def twice():
        with pytest.raises(OSError):
            weight_of_signs("b", 150, fails_at=10)
        forget_earlier_joins()
        sizes = np.random.default_rng(0).exponential(size=256).astype(np.float32)
        return weight_of_signs("b", 150, sizes=sizes)  # later steps do not show the optimizer

    _, weight = Loops().together(a=partial(weight_of_signs, "a", 150), b=twice)
    assert weight > 0.62  # the plain mean has 0.5


def test_running_statistics_end_as_the_mean_of_the_members():
    torch = pytest.importorskip("torch")

    def member(mean, rows, name):
        model = torch.nn.BatchNorm1d(1, momentum=0.5)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with join(model, optimizer, name=name, samples=rows) as swarm:
            for epoch in swarm.epochs(1, range(20), wait_for=2):
                for _ in epoch:
                    optimizer.zero_grad()
                    model(torch.tensor([[mean - 1], [mean + 1]])).sum().backward()
                    optimizer.step()
                    swarm.step()
        return model.running_mean.item()

    result = one_result(a=partial(member, 2.0, 900), b=partial(member, 10.0, 100))
    assert result == pytest.approx(4, abs=0.1)


def test_a_small_members_statistics_move_the_common_ones_only_by_its_share():
    """The exact means at barriers and at the end would hide a wrong share between them."""
    torch = pytest.importorskip("torch")
    seen = []

    def member(mean, rows, name):
        model = torch.nn.BatchNorm1d(1, momentum=0.5)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        unfrozen = {"freeze_batchnorm": False}
        with join(model, optimizer, name=name, samples=rows, train=unfrozen) as swarm:
            for epoch in swarm.epochs(1, range(40), wait_for=2):
                for _ in epoch:
                    optimizer.zero_grad()
                    model(torch.tensor([[mean - 1], [mean + 1]])).sum().backward()
                    optimizer.step()
                    swarm.step()
                    with swarm.mixed():
                        seen.append(model.running_mean.item())
        return model.running_mean.item()

    one_result(a=partial(member, 2.0, 900), b=partial(member, 10.0, 100))
    assert 3 < max(seen) < 7
