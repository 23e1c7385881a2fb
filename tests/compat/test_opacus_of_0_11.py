"""Programs with Opacus that ran in 0.11 still run, and the node claims no more than is true."""

import warnings
from functools import partial

import pytest

from p2pfl.errors import TaskError
from tests.loop.programs import Loops, forget_earlier_joins, join

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full back")]

EPOCHS, STEPS = 3, 12
NO_GUARANTEE = "in some steps"


class Script:
    def __init__(self, name):
        torch.manual_seed(0)
        self.name, self.steps, self.model = name, [], nn.Sequential(nn.Linear(4, 2))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.optimizer.register_step_pre_hook(lambda *_: self.steps.append(1))
        self.loader = torch.utils.data.DataLoader([(x, x[:2]) for x in torch.randn(80, 4)], 20)

    def make_private(self, in_pieces=False):
        _, self.optimizer, self.loader = (
            pytest.importorskip("opacus")
            .PrivacyEngine()
            .make_private(
                module=self.model,
                optimizer=self.optimizer,
                data_loader=self.loader,
                noise_multiplier=1.0,
                max_grad_norm=1.0,
            )
        )
        if in_pieces:
            from opacus.utils.batch_memory_manager import wrap_data_loader

            self.loader = wrap_data_loader(
                data_loader=self.loader, max_batch_size=8, optimizer=self.optimizer
            )
        return self

    def join(self, has_optimizer=True, **options):
        optimizer = self.optimizer if has_optimizer else None
        self.swarm = join(self.model, optimizer, name=self.name, **options)
        return self.swarm

    def loss(self, batch):
        return nn.functional.mse_loss(self.model(batch[0]), batch[1])

    def step(self, batch):
        self.optimizer.zero_grad()
        (loss := self.loss(batch)).backward()
        self.optimizer.step()
        self.swarm.step(loss)

    def train(self, after_epoch=lambda epoch: None, repeats=1, wait_for=2, **options):
        with self.join(**options) as swarm:
            for epoch in swarm.epochs(EPOCHS, self.loader, wait_for=wait_for):
                for batch in epoch:
                    for _ in range(repeats):
                        self.step(batch)
                after_epoch(epoch)


def without_optimizer(script, in_pieces=False):
    script.make_private(in_pieces).train(has_optimizer=False)


def made_private_late(script):
    with script.join() as swarm:
        steps = swarm.steps(STEPS, wait_for=2)
        script.make_private()
        for _ in steps:
            script.step(next(iter(script.loader)))


def two_runs(script):
    script.make_private().train()
    script.train()


def two_steps_a_batch(script):
    script.make_private().train(repeats=2)


def a_step_without_noise(script):
    other = torch.optim.SGD(script.model.parameters(), 0.01)
    script.make_private().train(lambda epoch: epoch or other.step())


def running_statistics(script):
    script.model.insert(0, nn.BatchNorm1d(4, affine=False))
    script.make_private().train()


def one_piece_a_step(script):
    with script.make_private(in_pieces=True).join() as swarm:
        pieces = (piece for _ in range(100) for piece in script.loader)
        for _ in swarm.steps(STEPS, wait_for=2):
            script.step(next(pieces))


def with_lightning(script, in_pieces=False, mode="wait_for"):
    lightning = pytest.importorskip("lightning")
    from p2pfl.integrations.lightning import SwarmCallback

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return script.loss(batch)

        def validation_step(self, batch):
            self.log("val", script.loss(batch))

        def configure_optimizers(self):
            return script.optimizer

    warnings.filterwarnings("ignore", module="lightning")  # advice on workers, and its deprecations
    module, held_out = Module(), script.loader
    module.model = script.make_private(in_pieces).model
    callback = SwarmCallback("loop", name=script.name, quiet=True, **{mode: 2})
    lightning.Trainer(
        callbacks=[callback, lightning.pytorch.callbacks.EarlyStopping("val")],
        max_epochs=EPOCHS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, script.loader, held_out)
    script.swarm = callback.swarm


def at_two_speeds(program):
    loops, scripts = Loops(), [Script("a"), Script("b")]
    loops.host("a", 0.01), loops.host("b", 0.05)
    loops.together(**{one.name: partial(program, one) for one in scripts})
    assert torch.equal(*(one.model[-1].weight for one in scripts))
    assert scripts[0].swarm.provenance.sealed.seal.is_complete
    return scripts


def claims(script):
    return {one.fact("noise") for one in script.swarm.provenance.sealed.seal.receipts}


@pytest.mark.parametrize(
    ("program", "steps", "claim", "warning"),
    [
        (two_runs, 2 * STEPS, "Opacus", "adds to the epsilon"),
        (two_steps_a_batch, 2 * STEPS, "Opacus", "more steps than this run has batches"),
        (a_step_without_noise, STEPS, NO_GUARANTEE, "lacks the noise"),
        (running_statistics, STEPS, NO_GUARANTEE, "neither running statistics"),
        (one_piece_a_step, None, NO_GUARANTEE, "only a piece"),
        (with_lightning, STEPS, "Opacus", None),
        (partial(with_lightning, mode="members"), STEPS, "Opacus", None),
        (partial(with_lightning, in_pieces=True), None, NO_GUARANTEE, "only a piece"),
    ],
)
def test_a_program_runs_to_its_end_and_is_warned_once(program, steps, claim, warning, caplog):
    fast, slow = at_two_speeds(program)
    assert claims(fast) == {claim}
    assert steps is None or len(fast.steps) == len(slow.steps) == steps
    assert warning is None or caplog.text.count(warning) == 2
    assert ("more steps than" in caplog.text) == (program is two_steps_a_batch)


@pytest.mark.parametrize(
    "program", [without_optimizer, partial(without_optimizer, in_pieces=True), made_private_late]
)
def test_a_program_that_does_not_join_with_the_optimizer_of_opacus_is_refused(program):
    def refused(name):
        with pytest.raises(TaskError, match="call make_private first"):
            program(Script(name))

    Loops().together(a=partial(refused, "a"), b=partial(refused, "b"))


def test_a_mean_without_a_public_score_is_the_members_own():
    scores, seen = {"a": [0.5, 0.3, 0.4], "b": [0.7, 0.8, 0.6]}, {"a": [], "b": []}

    def validate(script, epoch):
        with script.swarm.together():
            score = script.swarm.mean(scores[script.name][epoch])
            seen[script.name].append((score, script.swarm.is_best(score)))

    at_two_speeds(lambda script: script.make_private().train(partial(validate, script)))
    assert seen["a"] == [(0.5, True), (0.3, True), (0.4, False)]
    assert seen["b"] == [(0.7, True), (0.8, False), (0.6, True)]


def test_a_withheld_accuracy_still_stops_the_loop_at_its_target(caplog):
    script = Script("a").make_private()

    def program():
        with script.join(target_accuracy=0.5) as swarm:
            while swarm.is_running and len(script.steps) < 500:
                script.step(next(iter(script.loader)))
                swarm.report(0.75)
        return swarm.status()

    (status,) = Loops().together(a=program)
    assert len(script.steps) < 500
    assert status["accuracy"] is None
    assert "claims no privacy guarantee" in caplog.text


def test_a_restart_remembers_a_step_without_noise():
    first, second = Script("a").make_private(), Script("a").make_private()

    def bypass_and_fail(epoch):
        first.optimizer.original_optimizer.step()
        raise KeyError

    def program():
        with pytest.raises(KeyError):
            first.train(bypass_and_fail, wait_for=1)
        forget_earlier_joins()
        second.train(wait_for=1)

    Loops().together(a=program)
    assert claims(second) == {NO_GUARANTEE}
