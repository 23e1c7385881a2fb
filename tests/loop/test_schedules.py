"""Drawn scripts have the rates of their plain twins: alone, after a restart, and with others."""

import copy
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader

from p2pfl.errors import ConfigError
from p2pfl.loop.background.runtime import RUNTIME
from p2pfl.sim.threads import sleep
from tests.loop.programs import Loops, join
from tests.tiers import seeds

EPOCHS = 4


class Noam:
    """A scheduler as people write their own: no base class, and a counter of its own name."""

    def __init__(self, optimizer, steps):
        self.optimizer, self.taken = optimizer, 0

    def step(self):
        self.taken += 1
        self.optimizer.param_groups[0]["lr"] = 0.01 / self.taken**0.5

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, state):
        self.taken = state["taken"]


def warm_cosine(optimizer, steps):
    parts = [lr.LinearLR(optimizer, total_iters=2), lr.CosineAnnealingLR(optimizer, steps - 2)]
    return lr.SequentialLR(optimizer, parts, [2])


SCHEDULERS = [
    lambda one, steps: [lr.CosineAnnealingLR(one, 3)],
    lambda one, steps: [lr.CosineAnnealingWarmRestarts(one, 2, 2)],
    lambda one, steps: [lr.LinearLR(one, 1, 0, steps)],
    lambda one, steps: [lr.MultiStepLR(one, [1, steps // 2])],
    lambda one, steps: [lr.OneCycleLR(one, 0.01, steps + 1)],
    lambda one, steps: [lr.ChainedScheduler([lr.LinearLR(one), lr.ExponentialLR(one, 0.9)])],
    lambda one, steps: [lr.LambdaLR(one, lambda n: 1 / (n + 1)), lr.ExponentialLR(one, 0.9)],
    lambda one, steps: [warm_cosine(one, steps)],
    lambda one, steps: [Noam(one, steps)],
]
STEPS_AT = {
    "drops the rest": lambda at, every, batches: at % every == 0,
    "steps on the rest": lambda at, every, batches: at % every == 0 or at == batches,
    "steps at once": lambda at, every, batches: (at - 1) % every == 0,
}


@dataclass
class Script:
    """Call it to train; `rates` then has the progress and the rates of each step."""

    kinds: tuple = (2,)  # a scheduler for each optimizer
    when: str = "each_step"
    batches: int = 8
    every: int = 1
    habit: str = "drops the rest"
    calls: str = "once"  # of `swarm.step`; or "each optimizer", "each batch", "seldom"
    restores: tuple = ()
    accelerates: bool = False
    wait_for: int = 1

    @classmethod
    def drawn(cls, seed):
        rng = np.random.default_rng(seed)

        def pick(*options):
            return options[rng.integers(len(options))]

        return cls(
            kinds=(seed % len(SCHEDULERS), rng.integers(len(SCHEDULERS)))[: pick(1, 2)],
            when=pick("each_step", "each_step", "each_epoch"),
            batches=pick(6, 7, 8),
            every=pick(1, 2, 3),
            habit=pick("drops the rest", "steps on the rest"),
            calls=pick("once", "each optimizer", "each batch"),
            restores=pick((), ("optimizer",), ("optimizer first",), ("optimizer", "scheduler")),
        )

    def build(self, saved):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1))
        trained = [model] if len(self.kinds) == 1 else model
        optimizers = [torch.optim.SGD(one.parameters(), 0.01, 0.9) for one in trained]
        per_epoch = sum(self.steps_at(at + 1, self.batches) for at in range(self.batches))
        steps = EPOCHS * (per_epoch if self.when == "each_step" else 1)

        def restore(name, parts):
            if saved and name in self.restores:
                for part, state in zip(parts, saved[name.split()[0]], strict=True):
                    part.load_state_dict(state)

        restore("optimizer first", optimizers)
        pairs = zip(self.kinds, optimizers, strict=True)
        schedulers = [made for kind, one in pairs for made in SCHEDULERS[kind](one, steps)]
        restore("optimizer", optimizers)
        restore("scheduler", schedulers)
        return model, optimizers, schedulers

    def steps_at(self, at, batches):
        return STEPS_AT[self.habit](at, self.every, batches)

    def __call__(self, *, is_joined=True, fails_after=None, saved=None):
        model, optimizers, schedulers = self.build(saved)
        loader, accelerator = DataLoader(torch.randn(self.batches, 3), shuffle=True), None
        if self.accelerates:
            from accelerate import Accelerator

            accelerator = Accelerator(cpu=True, gradient_accumulation_steps=self.every)
            loader, *optimizers = accelerator.prepare(loader, *optimizers)
            schedulers = [accelerator.prepare(one) for one in schedulers]
        self.rates, self.saved = [], None
        resume = True if saved else None  # a saved optimizer may have another rate
        with join(model, optimizers, resume=resume) if is_joined else nullcontext() as swarm:
            given = {self.when: schedulers, "wait_for": self.wait_for}
            for epoch in swarm.epochs(EPOCHS, loader, **given) if swarm else range(EPOCHS):
                source = epoch if swarm else loader
                for at, x in enumerate(source, 1):
                    with accelerator.accumulate() if accelerator else nullcontext():
                        model(x).square().mean().backward()
                    if (
                        accelerator.sync_gradients
                        if accelerator
                        else self.steps_at(at, len(source))
                    ):
                        self.step(swarm, optimizers, schedulers)
                        if len(self.rates) == fails_after:
                            raise OSError
                    elif swarm and self.calls == "each batch":
                        swarm.step()
                parts = {"optimizer": optimizers, "scheduler": schedulers}
                self.saved = {k: [copy.deepcopy(p.state_dict()) for p in parts[k]] for k in parts}
                for one in schedulers if not swarm and self.when == "each_epoch" else ():
                    one.step()
        return [one.tolist() for one in model.parameters()]

    def step(self, swarm, optimizers, schedulers):
        self.rates.append((swarm and swarm.progress, []))
        for one in optimizers:
            one.step()
            one.zero_grad()
            self.rates[-1][1].append(one.param_groups[0]["lr"])
            is_left_out = self.calls == "seldom" and len(self.rates) % 4
            if (
                swarm
                and (self.calls == "each optimizer" or one is optimizers[-1])
                and not is_left_out
            ):
                swarm.step()
        for one in schedulers if not swarm and self.when == "each_step" else ():
            one.step()

    def plain(self):
        """Return the weights at the end, and the rates of each step."""
        return self(is_joined=False), [rates for _, rates in self.rates]


def with_a_restart(script, fails_after):
    with suppress(OSError):
        script(fails_after=fails_after)
    before = script.rates
    RUNTIME.get().earlier.clear()  # as in a new process
    script(saved=script.saved)
    return [rates for _, rates in before + script.rates]


@pytest.mark.ci_cases("6", "7", "16", "17")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(18))
def test_alone_a_drawn_script_is_the_plain_one_also_after_a_restart(loops, seed):
    script = Script.drawn(seed)
    weights, rates = script.plain()
    if seed % 3 == 0:
        assert loops.together(a=script) == [weights], script
        assert [found for _, found in script.rates] == rates, script
        return
    fails_after = 2 + seed % (len(rates) - 2)
    (found,) = loops.together(a=partial(with_a_restart, script, fails_after))
    assert found == rates, script


def follows(script, plain, slack):
    """Whether each step has had the rates of a plain step that is so near to its progress."""
    for progress, rates in script.rates:
        at = round(progress * len(plain))
        near = plain[max(at - slack, 0) : at + slack + 1]
        for place, rate in enumerate(rates):
            assert rate in [one[place] for one in near], (progress, script)
    return True


@pytest.mark.ci_cases
@pytest.mark.parametrize("seed", seeds(first=20, slow=2, extended=4))
def test_unequal_members_have_the_plain_rates_of_the_progress(loops, seed):
    loops.host("a", 0.1), loops.host("b", 0.3)
    fast = replace(Script.drawn(seed), when="each_step", batches=12, wait_for=2)
    slow, (_, plain) = replace(fast), fast.plain()
    ours, theirs = loops.together(a=fast, b=slow)
    assert ours == theirs
    assert follows(fast, plain, 3) and follows(slow, plain, 3)


@pytest.mark.slow
def test_steps_count_for_schedule_and_progress_also_if_the_swarm_hears_of_few(loops):
    ours, theirs = (Script(batches=20, calls="seldom", wait_for=2) for _ in range(2))
    weights, plain = ours.plain()
    assert Loops().together(a=replace(ours, wait_for=1)) == [weights]
    loops.host("a", 0.3), loops.host("b", 0.3)
    loops.together(a=ours, b=theirs)
    assert len(ours.rates) + len(theirs.rates) == pytest.approx(2 * len(plain), abs=24)
    assert follows(ours, plain, 8)


@pytest.mark.slow
def test_a_late_member_takes_back_what_its_first_step_has_suggested(loops):
    loops.host("a", 0.2), loops.host("b", 0.2)
    first = Script(batches=30, every=3, habit="steps at once")
    late, (_, plain) = replace(first, wait_for=2), first.plain()
    loops.together(a=first, b=lambda: (sleep(4), late()))
    del late.rates[:3]  # its first epoch ends after one step, and two more show the accumulation
    assert late.rates[0][0] > 0.3
    assert follows(late, plain, 3)


@pytest.mark.slow
@pytest.mark.parametrize("restores", [(), ("optimizer", "scheduler")])
def test_a_scheduler_of_accelerate_goes_on_after_a_restart(loops, restores):
    state = pytest.importorskip("accelerate.state", reason="accelerate is not installed")
    script = Script(every=3, habit="steps on the rest", calls="each batch", accelerates=True)
    script.restores = restores
    try:
        _, rates = script.plain()
        assert loops.together(a=partial(with_a_restart, script, 7)) == [rates]
    finally:
        state.AcceleratorState._reset_state(reset_partial_state=True)
        state.GradientState._reset_state()


def one_epoch(make, step):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, 0.9)
    scheduler = make(optimizer)
    with join(model, optimizer) as swarm:
        for epoch in swarm.epochs(1, range(6), each_step=scheduler):
            for at in epoch:
                model(torch.ones(1)).backward()
                step(at, optimizer, scheduler)
                swarm.step()
    return scheduler


def by_hand(at, optimizer, scheduler):
    for one in optimizer.param_groups[0]["params"]:
        one.data -= 0.01 * one.grad


def overflowing(at, optimizer, scheduler):
    if at in (0, 3):
        optimizer.param_groups[0]["params"][0].grad.fill_(torch.inf)
    else:
        optimizer.zero_grad(set_to_none=False)
        optimizer.step()


@pytest.mark.parametrize("step", [by_hand, overflowing])
def test_a_step_that_no_optimizer_shows_moves_the_schedule_as_in_the_plain_script(loops, step):
    assert loops.together(a=lambda: one_epoch(partial(Noam, steps=6), step).taken) == [6]


def test_the_own_step_of_a_scheduler_without_a_base_class_is_refused(loops):
    def program():
        with pytest.raises(ConfigError, match=r"steps the Noam .* remove your own call"):
            one_epoch(partial(Noam, steps=6), lambda _, *both: [one.step() for one in both])

    loops.together(a=program)


def test_a_schedule_that_is_too_short_is_named(loops, caplog):
    short = partial(lr.OneCycleLR, max_lr=0.01, total_steps=4)
    loops.together(a=partial(one_epoch, short, lambda _, optimizer, __: optimizer.step()))
    assert caplog.text.count("the OneCycleLR refuses its step 5") == 1
