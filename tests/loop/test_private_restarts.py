"""What a private or limited member spends and says when it is started again, or has a trainer."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from p2pfl.errors import PartialResultError
from p2pfl.storage import privacy_mark
from tests.cli.commands import output
from tests.compat.test_opacus_of_0_11 import Script, claims, with_lightning
from tests.loop import test_private_runs
from tests.loop.programs import Loops, join
from tests.loop.test_at_most import killed_after, unequal
from tests.loop.test_private_runs import STEPS, Member, X, Y

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full back")]

UNDERSTATED = "reports less epsilon than is spent"


@pytest.fixture
def join_with(monkeypatch):
    """A function that sets further options of each `Member`."""
    return lambda **more: monkeypatch.setattr(test_private_runs, "join", partial(join, **more))


def interrupted(member, epochs=2, **terms):
    with suppress(KeyError), member.join() as swarm:
        for epoch in swarm.epochs(3, member.loader, wait_for=1, **terms):
            if epoch == epochs:
                raise KeyError
            for batch in epoch:
                member.train(swarm, batch)


@pytest.mark.ci_cases("Adam-RMSprop")
@pytest.mark.parametrize(
    ("first", "second"), [("Adam", "Adam"), ("SGD", "SGD"), ("Adam", "RMSprop")]
)
def test_opacus_goes_on_with_the_moments_that_fit_its_optimizer(first, second):
    def moments(script):
        return [
            sum(x.sum().item() for x in one.values()) for one in script.optimizer.state.values()
        ]

    def start(name):
        script, options = Script("a"), {"momentum": 0.9} if name == "SGD" else {}
        script.optimizer = getattr(torch.optim, name)(script.model.parameters(), 0.1, **options)
        with script.make_private().join(resume=True):
            restored = moments(script)
            for batch in script.loader:
                script.step(batch)
        return restored, moments(script)

    ((saved, restored),) = Loops().together(a=lambda: (start(first)[1], start(second)[0]))
    assert len(saved) == 2
    assert restored == (saved if first == second else [])


@pytest.mark.ci_cases("gossip-True")
@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("mode", ["epochs", "gossip", "rounds"])
def test_the_accountant_gets_the_steps_that_it_lacks(
    mode, is_restored, join_with, tmp_path, caplog
):
    member = Member("a", "hooks", tmp_path)
    join_with(**{"members": 1, "steps": 5} if mode == "rounds" else {})

    def start(history):
        with member.join() as swarm:
            member.engine.accountant.history = history if is_restored else []
            for _ in swarm.steps(5) if mode == "epochs" else range(5):
                member.train(swarm, (X, Y))
        return member.engine.accountant.history

    (history,) = Loops().together(a=lambda: start(start([])))
    assert [steps for *_, steps in history] == [10]
    assert (UNDERSTATED in caplog.text) == (mode != "epochs")


def test_the_accountant_gets_earlier_steps_with_the_noise_that_they_had():
    def start(noise):
        script = Script("a").make_private()
        script.optimizer.noise_multiplier = noise
        accountant = script.optimizer.step_hook.__closure__[1].cell_contents
        with script.join(resume=True):
            at_join = list(accountant.history)
            for batch in script.loader:
                script.step(batch)
        return at_join, accountant.history

    ((first, second),) = Loops().together(a=lambda: (start(0.5), start(2.0)))
    assert second[0] == first[1]
    assert [noise for noise, *_ in second[1]] == [0.5, 2.0]


@pytest.mark.parametrize("kind", ["plain", "hooks"])
def test_a_fresh_start_gets_its_whole_plan(kind, join_with, tmp_path):
    join_with(resume=False)
    first, second = (Member("a", kind, tmp_path, wait_for=1) for _ in range(2))
    Loops().together(a=lambda: (interrupted(first, at_most=1), second(at_most=1)))
    assert (len(first.steps), len(second.steps)) == (8, STEPS)
    assert not second.status["progress"]["is_partial"]
    assert kind == "plain" or second.engine.accountant.history[-1][-1] == 8 + STEPS


def test_a_fresh_start_without_a_limit_drops_the_old_one_for_good(join_with, tmp_path):
    first, second = (Member("a", "plain", tmp_path, wait_for=1) for _ in range(2))

    def program():
        interrupted(first, at_most=0.5)
        join_with(resume=False)
        interrupted(second, epochs=1)
        join_with(resume=True)
        second()

    Loops().together(a=program)
    assert len(second.steps) == STEPS


def test_a_fresh_start_is_told_before_its_first_step_what_the_budget_leaves(
    join_with, tmp_path, caplog
):
    join_with(resume=False)
    member = Member("a", "own", tmp_path, wait_for=1)

    def program():
        interrupted(member)
        assert "does not renew" not in caplog.text
        interrupted(member, epochs=2)
        assert len(member.steps) == 8
        assert "gets at most 4 of its 12 steps" in caplog.text
        with pytest.raises(PartialResultError, match="lost 8 of its 12 steps"):
            member()

    Loops().together(a=program)
    assert len(member.steps) == STEPS


def crash_beside(other, steps, first, second, after):
    loops = unequal()

    async def twice():
        await killed_after(loops, after, steps, first)
        await loops.run("a", second)

    async def both():
        await asyncio.gather(twice(), loops.run("b", other))

    loops.play(both)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["hooks", "own"])
def test_resume_false_renews_nothing_in_a_run_that_the_others_go_on_with(kind, join_with, tmp_path):
    join_with(resume=False)
    a, b = Member("a", kind, tmp_path), Member("b", kind, tmp_path)
    crash_beside(b, a.steps, a, a, after=6)
    assert len(a.steps) == len(b.steps) == STEPS
    assert {one.fact("noise") for one in a.seal.receipts} == {"Opacus" if kind == "hooks" else ""}


@pytest.mark.ci_cases("hooks-6")
@pytest.mark.parametrize(("kind", "epochs"), [("plain", 3), ("hooks", 3), ("hooks", 6)])
def test_resume_false_lifts_no_limit_of_a_shared_run(kind, epochs, join_with, tmp_path, caplog):
    join_with(resume=False)
    a, b = Member("a", kind, tmp_path), Member("b", kind, tmp_path)
    crash_beside(b, a.steps, partial(a, at_most=0.5), partial(a, epochs=epochs), after=4)
    assert len(a.steps) == 6
    assert "limit of 6 batches holds" in caplog.text
    assert b.status["progress"]["share"] == 1


def test_the_limit_of_a_shared_run_ends_with_it(join_with, tmp_path):
    join_with(resume=False)
    a, b = Member("a", "hooks", tmp_path), Member("b", "hooks", tmp_path)
    Loops().together(a=lambda: (a(epochs=1), a()), b=lambda: (b(epochs=1), b()))
    assert len(a.steps) == len(b.steps) == 4 + STEPS


@pytest.mark.parametrize("has_epsilon", [False, True])
def test_a_step_hook_of_the_script_is_not_taken_for_an_accountant(has_epsilon, tmp_path):
    class Hooked(Member):
        def add_opacus(self):
            super().add_opacus()
            self.history = {"loss": []}
            if has_epsilon:
                self.get_epsilon = self.engine.get_epsilon
            self.optimizer.attach_step_hook(lambda _: self.history["loss"].append(self.score()))

    member = Hooked("a", "hooks", tmp_path, wait_for=1)
    Loops().together(a=member)
    assert len(member.history["loss"]) == STEPS


def with_transformers(folder, script):
    transformers = pytest.importorskip("transformers")
    from p2pfl.integrations.transformers import SwarmCallback

    class Trainer(transformers.Trainer):
        def get_train_dataloader(self):
            return script.loader

        def training_step(self, model, batch, *_):
            script.optimizer.zero_grad()
            (loss := script.loss(batch)).backward()
            return loss.detach()

    script.make_private()
    callback = SwarmCallback("loop", name=script.name, quiet=True, wait_for=2)
    settings = transformers.TrainingArguments(
        folder, save_strategy="no", use_cpu=True, disable_tqdm=True
    )
    Trainer(
        script.model, settings, optimizers=(script.optimizer, None), callbacks=[callback]
    ).train()
    script.swarm = callback.swarm


@pytest.mark.ci_cases("6-lightning", "12-transformers")
@pytest.mark.parametrize("library", ["lightning", "transformers"])
@pytest.mark.parametrize("after", [6, STEPS])
def test_a_fast_trainer_keeps_to_its_plan_despite_a_crash(library, after, tmp_path):
    train = with_lightning if library == "lightning" else partial(with_transformers, tmp_path)
    first, second, slow = Script("a"), Script("a"), Script("b")
    crash_beside(
        partial(train, slow), first.steps, partial(train, first), partial(train, second), after
    )
    assert len(first.steps) + len(second.steps) == len(slow.steps) == STEPS
    assert torch.equal(second.model[0].weight, slow.model[0].weight)
    assert claims(slow) == {"Opacus"}


@pytest.mark.parametrize(
    ("kinds", "mark"),
    [
        (["hooks", "hooks"], "Opacus"),
        (["plain", "hooks"], "Opacus in some steps"),
        (["hooks bypassed", "hooks"], "Opacus in some steps"),
        (["hooks", "plain"], "none"),
    ],
)
def test_an_export_names_the_noise_of_all_starts(kinds, mark, join_with, tmp_path):
    join_with(bind="127.0.0.1", mdns=False, state_dir=tmp_path / "state")
    for kind in kinds:
        with (member := Member("a", kind, tmp_path)).join() as swarm:
            member.train(swarm, (X, Y))
            if "bypassed" in kind:
                member.optimizer.original_optimizer.step()
    output("export", tmp_path / "state", tmp_path / "model.safetensors")
    assert privacy_mark.read(tmp_path / "model.safetensors") == mark
