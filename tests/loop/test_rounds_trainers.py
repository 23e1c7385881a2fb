"""The trainers' callbacks in rounds with a plain loop, in virtual time."""

import warnings

import pytest
import torch

from p2pfl.errors import ConfigError
from tests.loop.rounds import RATE, loop
from tests.loop.test_rounds import EAST, NORTH, Slope

pytestmark = pytest.mark.slow

OPTIONS = {"members": 2, "name": "any", "quiet": True, "add_updates": True}
ROWS = 40
"""Ten steps of two batches of two."""


def fit_transformers(
    folder,
    checkpoint=None,
    *,
    evaluates=True,
    afterwards=None,
    sets=None,
    best=None,
    use_cpu=True,
    **options,
):
    from transformers import Trainer, TrainingArguments

    from p2pfl.integrations.transformers import SwarmCallback

    class Model(Slope):
        def forward(self, x, labels):
            return {"loss": super().forward(EAST), "logits": x}

    arguments = TrainingArguments(
        folder,
        num_train_epochs=2,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        optim="sgd",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        eval_strategy="steps" if evaluates else "no",
        eval_steps=4,
        save_steps=5,
        metric_for_best_model=best,
        use_cpu=use_cpu,
        dataloader_pin_memory=False,
        report_to=[],
        disable_tqdm=True,
    )
    data = [{"x": 0.0, "labels": 0}] * ROWS
    model, callback = Model(), SwarmCallback("loop", **OPTIONS | options)
    held_out = {name: data[:rows] for name, rows in sets.items()} if sets else data[:6]
    trainer = Trainer(
        model, arguments, train_dataset=data, eval_dataset=held_out, callbacks=[callback]
    )
    trainer.train(resume_from_checkpoint=checkpoint and str(folder / f"checkpoint-{checkpoint}"))
    if afterwards:
        afterwards(trainer)
    return model, callback.swarm


def fit_lightning(folder, others=(), steps=None, logs="val_loss", **options):
    warnings.filterwarnings("ignore", module="lightning")  # advice on workers, and its deprecations
    import lightning

    from p2pfl.integrations.lightning import SwarmCallback

    class Model(Slope, lightning.LightningModule):
        def training_step(self, batch):
            return self(EAST)

        def validation_step(self, batch):
            self.log(logs, self(EAST), batch_size=len(batch))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), RATE)

    model, callback = (
        Model(),
        SwarmCallback("loop", **OPTIONS | ({"steps": steps} if steps else {})),
    )
    usual = {"max_epochs": 2, "accumulate_grad_batches": 2, "default_root_dir": folder}
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(callbacks=[callback, *others], **usual | quiet | options)
    trainer.fit(model, *(torch.utils.data.DataLoader([0] * rows, 2) for rows in (ROWS, 6)))
    return model, callback.swarm


@pytest.mark.extended
@pytest.mark.parametrize("fit", [fit_transformers, fit_lightning])
def test_a_trainer_counts_its_optimizer_steps_and_signs_with_its_score(loops, tmp_path, fit):
    library = fit.__name__.removeprefix("fit_")
    pytest.importorskip(library, reason=f"{library} is not installed")
    (model, _), peer = loops.together(a=lambda: fit(tmp_path), b=loop(NORTH, model=Slope))
    assert torch.equal(model.w, peer.model.w)
    assert model.w.tolist() == pytest.approx([20 * RATE] * 2, rel=0.02)
    receipt = next(one for one in peer.seal.receipts if one.name == "a")
    assert (receipt.rows, receipt.test_rows) == (ROWS, 6)
    assert receipt.loss == pytest.approx(-model.w[0].item())


def test_a_trainer_that_resumes_brings_the_steps_that_it_has_left(loops, tmp_path):
    pytest.importorskip("transformers", reason="transformers is not installed")

    def trainer():
        fit_transformers(tmp_path)
        assert fit_transformers(tmp_path, 20)[1] is None  # it waits for nobody
        return fit_transformers(tmp_path, 15)

    def peer():
        loop(NORTH, model=Slope)()
        return loop(NORTH, 5, model=Slope)()

    (model, swarm), other = loops.together(a=trainer, b=peer)
    assert torch.equal(model.w, other.model.w)
    assert model.w.tolist() == pytest.approx([20 * RATE] * 2, rel=0.02)
    assert swarm.provenance.age >= 15 + 5


def test_lightning_without_an_end_is_refused(loops, tmp_path):
    pytest.importorskip("lightning", reason="lightning is not installed")

    def program():
        with pytest.raises(ConfigError, match="give the trainer max_steps"):
            fit_lightning(tmp_path, max_epochs=-1)

    loops.together(a=program)


def receipt_of_a(loops, program):
    (_, swarm), peer = loops.together(a=program, b=loop(NORTH, model=Slope))
    assert swarm.provenance.sealed is not None
    return next(one for one in peer.seal.receipts if one.name == "a")


@pytest.mark.extended
def test_the_score_of_an_average_of_the_weights_is_not_signed(loops, tmp_path, caplog):
    lightning = pytest.importorskip("lightning", reason="lightning is not installed")
    averaging = lightning.pytorch.callbacks.EMAWeightAveraging(decay=0.9)
    assert receipt_of_a(loops, lambda: fit_lightning(tmp_path, [averaging])).loss is None
    assert caplog.text.count("validates other weights than the swarm's") == 1
    assert "an average of the weights stays with this trainer" in caplog.text


@pytest.mark.parametrize("best", [None, "val_loss", "eval_val_loss"])
def test_of_several_evaluation_sets_the_chosen_one_is_signed_or_the_choice_is_asked_for(
    loops, tmp_path, caplog, best
):
    pytest.importorskip("transformers", reason="transformers is not installed")
    sets = {"train": 8, "val": 6, "val_hard": 4}
    receipt = receipt_of_a(loops, lambda: fit_transformers(tmp_path, sets=sets, best=best))
    assert (receipt.loss is not None, receipt.test_rows or 0) == ((True, 6) if best else (False, 0))
    asked = 'metric_for_best_model="eval_train_loss" or "eval_val_loss" or "eval_val_hard_loss"'
    assert caplog.text.count(asked) == (0 if best else 1)


@pytest.mark.parametrize("logs", ["val/loss", "valid_loss"])
def test_a_validation_without_a_known_figure_is_named(loops, tmp_path, caplog, logs):
    pytest.importorskip("lightning", reason="lightning is not installed")
    is_known = logs == "val/loss"
    receipt = receipt_of_a(loops, lambda: fit_lightning(tmp_path, logs=logs))
    assert (receipt.loss is not None) == is_known
    assert caplog.text.count("logs neither val_loss nor val_acc") == (0 if is_known else 1)


@pytest.mark.parametrize("evaluates", [False, True])
def test_an_evaluation_after_the_seal_is_named(loops, tmp_path, caplog, evaluates):
    pytest.importorskip("transformers", reason="transformers is not installed")
    options = {"evaluates": evaluates, "afterwards": lambda trainer: trainer.evaluate()}
    receipt = receipt_of_a(loops, lambda: fit_transformers(tmp_path, **options))
    assert (receipt.loss is not None) == evaluates
    assert "this evaluation comes after the seal" in caplog.text


@pytest.mark.parametrize("fit", [fit_transformers, fit_lightning])
@pytest.mark.parametrize("steps", [10, 20])
def test_a_trainer_that_is_stopped_before_its_last_step_says_so(
    loops, tmp_path, caplog, fit, steps
):
    library = fit.__name__.removeprefix("fit_")
    pytest.importorskip(library, reason=f"{library} is not installed")
    receipt_of_a(loops, lambda: fit(tmp_path, steps=steps))
    assert ("so the trainer stops after" in caplog.text) == (steps == 10)


@pytest.mark.parametrize("fit", [fit_transformers, fit_lightning])
def test_a_trainer_in_an_except_branch_gets_the_seal(loops, tmp_path, fit):
    library = fit.__name__.removeprefix("fit_")
    pytest.importorskip(library, reason=f"{library} is not installed")

    def program():
        try:
            raise FileNotFoundError
        except FileNotFoundError:
            return fit(tmp_path)

    assert receipt_of_a(loops, program).loss is not None


def test_a_trainer_can_be_pickled_for_a_spawned_worker_while_it_trains(loops, tmp_path):
    pytest.importorskip("lightning", reason="lightning is not installed")
    from tests.loop.spawned import fit_and_pickle

    (copies,) = loops.together(a=lambda: fit_and_pickle(tmp_path, OPTIONS | {"members": 1}))
    assert [trainer.callbacks[0].swarm for trainer in copies] == [None, None]
