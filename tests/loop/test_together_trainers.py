"""Trainers that decide by their scores, with unlike data, in virtual time."""

import asyncio
import warnings
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

from p2pfl.errors import ConfigError, PartialResultError
from tests.loop.test_epochs_trainers import BOTH, BY_STEPS, HF, LIGHTNING, ON_PLATEAU, have_one_seal
from tests.loop.trainers import EPOCHS, STEPS, Fit
from tests.tiers import extended_case

pytestmark = pytest.mark.slow

transformers = pytest.importorskip(HF, reason=f"{HF} is not installed")
callbacks = pytest.importorskip("lightning.pytorch.callbacks", reason="lightning is not installed")


def member(name, folder, library, options=(), *, patience=99, **joins):
    """It takes the highest loss for the best, so that its best model is not the last."""
    options, folder = dict(options), folder / name
    if library == HF:
        options |= {"load_best_model_at_end": True, "greater_is_better": True, "warmup_steps": 0}
        options["callbacks"] = [transformers.EarlyStoppingCallback(patience)]
    else:
        score = {"monitor": options.pop("monitor", "val_loss"), "mode": "max"}
        options["callbacks"] = [
            callbacks.EarlyStopping(patience=patience, **score),
            callbacks.ModelCheckpoint(folder / "best", **score, **options.pop("saves", {})),
        ]
    data = {"rows": 5, "offset": 1.0} if name == "small" else {}
    return Fit(library, folder, {"wait_for": 2, "name": name} | joins, options, **data)


def unlike(loops, *arguments, small_s=0.5, **options):
    loops.host("large", 1.0), loops.host("small", small_s)
    return [member(name, *arguments, **options) for name in ("large", "small")]


def ends_partial(fit):
    with pytest.raises(PartialResultError, match="small took no step"):
        fit()


def best_of(fit):
    """The best score, and the weights in its file."""
    if fit.library == HF:
        state = fit.trainer.state
        return state.best_metric, fit.saved(Path(state.best_model_checkpoint).name.split("-")[1])
    saver = fit.options["callbacks"][1]
    tensors = torch.load(saver.best_model_path)["state_dict"]
    return saver.best_model_score.item(), {name: one.tolist() for name, one in tensors.items()}


def last_saved(fit):
    return max(step for step in range(1, fit.fails_at + 1) if Path(fit.checkpoint(step)).exists())


def rate_of(fit):
    optimizer = fit.trainer.optimizer if fit.library == HF else fit.trainer.optimizers[0]
    return optimizer.param_groups[0]["lr"]


def warnings_in(caplog):
    records = (one for one in caplog.records if one.name.startswith("p2pfl"))
    warned = [one.getMessage() for one in records if one.levelname == "WARNING"]
    return [one for one in warned if "first weights differ" not in one]  # drawn after the rows


BY_BATCHES = {"val_check_interval": 8, "check_val_every_n_epoch": None}


@pytest.mark.ci_cases(
    "transformers-options2-0.5", "lightning-options9-2.5", "lightning-options10-0.5"
)
@pytest.mark.each_choice
@pytest.mark.parametrize("small_s", [0.5, 2.5])
@pytest.mark.parametrize(
    ("library", "options"),
    [
        (HF, ON_PLATEAU),
        (HF, BY_STEPS | {"eval_delay": 6, "save_steps": 8}),
        (HF, BY_STEPS | {"eval_steps": 0.2, "save_strategy": "best"}),
        (HF, {"max_steps": 21}),
        (HF, {"num_train_epochs": 2.5}),
        (LIGHTNING, {"plateau": {}}),
        (LIGHTNING, {"val_check_interval": 0.5, "accumulate_grad_batches": 1, "plateau": {}}),
        (LIGHTNING, {"check_val_every_n_epoch": 2}),
        (LIGHTNING, {"max_steps": STEPS, "max_epochs": None, "shuffle": False}),
        (LIGHTNING, {"monitor": "train_loss", "limit_val_batches": 0}),
        (LIGHTNING, BY_BATCHES | {"saves": {"every_n_train_steps": 4}}),
    ],
)
def test_all_evaluate_when_the_largest_would_and_keep_one_best_model(
    loops, tmp_path, caplog, library, options, small_s
):
    large, small = unlike(loops, tmp_path, library, options, small_s=small_s)
    plain = replace(member("plain", tmp_path, library, options), joins=None)()
    loops.together(large=large, small=small)
    assert have_one_seal(large, small)
    assert large.scores == small.scores
    assert large.epochs[: len(plain.epochs)] == pytest.approx(plain.epochs)
    assert len(large.epochs) <= len(plain.epochs) + 1  # the result is always evaluated
    assert best_of(large) == best_of(small)
    assert (best_of(large)[1] == large.weights) == (library == HF) or "monitor" in options
    assert rate_of(large) == rate_of(plain)
    assert not warnings_in(caplog)


def test_a_plateau_by_steps_follows_the_validations(loops, tmp_path):
    options = BY_BATCHES | {"plateau": {"interval": "step", "frequency": 8}}
    large, small = unlike(loops, tmp_path, LIGHTNING, options)
    loops.together(large=large, small=small)
    assert rate_of(large) == rate_of(small) == 0.01 * 0.5 ** (len(large.scores) - 1) < 0.001


@pytest.mark.extended
@pytest.mark.parametrize("library", BOTH)
def test_the_score_is_the_mean_by_rows_and_the_seal_has_the_own_ones(loops, tmp_path, library):
    large, small = unlike(loops, tmp_path, library)
    loops.together(large=large, small=small)
    own = {one.test_rows: one.loss for one in large.swarm.provenance.sealed.seal.receipts}
    assert own[5] != pytest.approx(own[6], rel=0.05)
    assert large.scores[-1] == pytest.approx((5 * own[5] + 6 * own[6]) / 11, rel=1e-3)


@pytest.mark.extended
@pytest.mark.parametrize("library", BOTH)
def test_all_stop_early_at_the_same_evaluation(loops, tmp_path, caplog, library):
    large, small = unlike(loops, tmp_path, library, patience=2)
    loops.together(large=large, small=small)
    assert have_one_seal(large, small)
    assert large.epochs == small.epochs == [1, 2, 3]
    assert best_of(large) == best_of(small)
    assert best_of(large)[0] == large.scores[0]
    assert not warnings_in(caplog)


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("decides", [False, True])
def test_batchnorm_stays_frozen_through_validations_and_trains_after_fit(loops, tmp_path, decides):
    class WithNorm(callbacks.Callback):
        def setup(self, trainer, module, stage):
            module.norm, module.modes = torch.nn.BatchNorm1d(2, affine=False), []

        def on_before_backward(self, trainer, module, loss):
            module.norm(torch.eye(2))
            module.modes.append(module.norm.training)

    large, small = unlike(loops, tmp_path, LIGHTNING, train={"freeze_batchnorm": True})
    for fit in large, small:
        fit.options["callbacks"] = [WithNorm(), *(fit.options["callbacks"] if decides else ())]
    loops.together(large=large, small=small)
    for model in large.model, small.model:
        assert not any(model.modes[model.modes.index(False) :])
        assert model.norm.training


@pytest.mark.extended
def test_weights_that_a_hook_loads_after_an_early_stop_stay(loops, tmp_path):
    class LoadBest(callbacks.Callback):
        def on_train_end(self, trainer, module):
            path = trainer.checkpoint_callbacks[-1].best_model_path
            module.load_state_dict(torch.load(path)["state_dict"])

    large, small = unlike(loops, tmp_path, LIGHTNING, patience=2)
    for fit in large, small:
        fit.options["callbacks"].append(LoadBest())
    loops.together(large=large, small=small)
    assert large.weights == small.weights == best_of(large)[1]


@pytest.mark.ci_cases("0.2-lightning")
@pytest.mark.parametrize("library", BOTH)
@pytest.mark.parametrize("wait_minutes", [30, 0.2])
def test_a_score_that_lacks_a_member_counts_only_once_it_is_given_up(
    loops, tmp_path, caplog, library, wait_minutes
):
    options = {"max_epochs": 9, "plateau": {}}
    options = ON_PLATEAU | {"num_train_epochs": 9} if library == HF else options
    large, small = unlike(loops, tmp_path, library, options, patience=2, wait_minutes=wait_minutes)
    large.offset, small.fails_at = 4.0, 11
    loops.together(large=partial(ends_partial, large), small=small)
    assert len(small.scores) == 1
    assert large.scores[1] > large.scores[0]
    assert "the score lacks small" in caplog.text
    if wait_minutes == 30:
        assert (best_of(large), rate_of(large), len(large.scores)) == (best_of(small), 0.01, 9)
        assert "best model is from before" in caplog.text
    else:
        assert rate_of(large) < 0.01
        assert len(large.scores) < 9
        assert "may fit only the others' data" in caplog.text


@pytest.mark.extended
@pytest.mark.each_choice
@pytest.mark.parametrize("library", BOTH)
@pytest.mark.parametrize("lost", ["large", "small"])
@pytest.mark.parametrize("resumes", [False, True])
def test_a_restarted_trainer_comes_to_the_next_meeting(loops, tmp_path, library, lost, resumes):
    options = {"num_train_epochs" if library == HF else "max_epochs": 3 * EPOCHS}
    fits = {fit.folder.name: fit for fit in unlike(loops, tmp_path, library, options)}
    first, (other,) = replace(fits.pop(lost), fails_at=19), fits.values()
    again = member(lost, tmp_path, library, options)

    async def twice():
        await loops.run(lost, first)
        await asyncio.sleep(15)
        if resumes:
            again.resumes = last_saved(first)
        await loops.run(lost, again)

    async def script():
        await asyncio.gather(twice(), loops.run(other.folder.name, other))

    loops.play(script)
    assert other.epochs == list(range(1, 3 * EPOCHS + 1))
    assert (again.epochs[-5:], again.scores[-5:]) == (other.epochs[-5:], other.scores[-5:])
    if resumes:
        assert best_of(again) == best_of(other)


@pytest.mark.extended
@pytest.mark.parametrize("library", BOTH)
def test_a_trainer_that_decides_nothing_holds_no_meetings(loops, tmp_path, library):
    large, small = unlike(loops, tmp_path, library, small_s=12.0)
    large.options = small.options = {}
    loops.together(large=large, small=small)
    assert large.weights == small.weights
    assert len(large.epochs) == len(large.scores) == EPOCHS
    assert not set(small.scores) & set(large.scores), "they have met"


def test_a_trainer_that_cannot_meet_is_told_so(loops, tmp_path, caplog):
    large, small = unlike(loops, tmp_path, HF, {"max_steps": 12}, train={"weighting": "equal"})
    loops.together(large=large, small=small)
    assert have_one_seal(large, small)
    assert "decides by its own scores" in caplog.text


@pytest.mark.extended
def test_an_average_of_the_weights_spans_the_same_steps_of_the_common_model(loops, tmp_path):
    large, small = unlike(loops, tmp_path, LIGHTNING, small_s=2.5)
    for fit in large, small:
        fit.options = {"callbacks": [callbacks.EMAWeightAveraging(decay=0.9)]}
    loops.together(large=large, small=small)
    averages = [fit.options["callbacks"][0]._average_model for fit in (large, small)]
    assert [one.n_averaged for one in averages] == [STEPS, STEPS]
    ours, theirs = (fit.model.layers[0].weight for fit in (large, small))
    last = torch.load(large.checkpoint(large.steps))["current_model_state"]["layers.0.weight"]
    assert ours.dist(theirs) < 0.3 * ours.dist(last)


def test_alone_an_average_is_the_plain_one(loops, tmp_path):
    plain, fit = (
        Fit(LIGHTNING, tmp_path / name, joins, {"callbacks": [callbacks.EMAWeightAveraging()]})
        for name, joins in (("plain", None), ("a", {"wait_for": 1}))
    )
    assert loops.together(a=fit)[0].weights == plain().weights


@pytest.mark.ci_cases("lightning")
@pytest.mark.parametrize("library", BOTH)
def test_trainers_over_streams_meet_by_their_steps(loops, tmp_path, library):
    options = BY_STEPS if library == HF else BY_BATCHES | {"max_epochs": None}
    large, small = unlike(loops, tmp_path, library, options | {"max_steps": STEPS})
    large.is_stream = small.is_stream = True
    loops.together(large=large, small=small)
    assert len(large.scores) == STEPS // 4
    assert (large.scores, best_of(large)) == (small.scores, best_of(small))


@pytest.mark.extended
@pytest.mark.each_choice
@pytest.mark.parametrize("library", BOTH)
@pytest.mark.parametrize("rows", [extended_case(12), 30])
def test_a_late_trainer_joins_the_meetings(loops, tmp_path, library, rows):
    options = {"max_steps": 3 * STEPS} | ({} if library == HF else {"max_epochs": None})
    large, small = unlike(loops, tmp_path, library, options)
    late = replace(member("late", tmp_path, library, options), rows=rows)
    loops.host("late", 0.7)

    async def later():
        await asyncio.sleep(15)
        await loops.run("late", late)

    async def script():
        await asyncio.gather(loops.run("large", large), loops.run("small", small), later())

    loops.play(script)
    assert large.scores == small.scores
    assert large.scores[-5:] == late.scores[-5:]
    assert best_of(large) == best_of(small) == best_of(late)


@pytest.mark.ci_cases("transformers")
@pytest.mark.parametrize("library", BOTH)
def test_the_least_patience_ends_the_run_with_one_best_model(loops, tmp_path, library):
    large, _ = unlike(loops, tmp_path, library)
    small = member("small", tmp_path, library, patience=1)
    loops.together(large=large, small=small)
    assert have_one_seal(large, small)
    assert best_of(large) == best_of(small)


@pytest.mark.ci_cases("transformers-options0", "lightning-options2")
@pytest.mark.parametrize(
    ("library", "options"),
    [
        (HF, ON_PLATEAU),
        (LIGHTNING, {"plateau": {}}),
        (LIGHTNING, {"val_check_interval": 0.5, "accumulate_grad_batches": 1, "plateau": {}}),
    ],
)
def test_a_member_without_validation_rows_goes_by_the_others(loops, tmp_path, library, options):
    large, small = unlike(loops, tmp_path, library, options, patience=2)
    small.test_rows = 0
    loops.together(large=large, small=small)
    assert have_one_seal(large, small)
    assert (best_of(large), rate_of(large)) == (best_of(small), rate_of(small))
    assert best_of(large)[0] == large.scores[0]


def test_evaluations_by_a_share_of_the_run_do_not_keep_a_trainer_from_saving(loops, tmp_path):
    options = BY_STEPS | {"eval_steps": 0.125, "save_steps": 6, "metric_for_best_model": "loss"}
    a, b = (Fit(HF, tmp_path / name, {"wait_for": 2}, options) for name in "ab")
    loops.together(a=a, b=b)
    assert len(list(a.folder.glob("checkpoint-*"))) == STEPS // 6


def test_a_metric_counts_by_the_rows_of_its_own_loader(loops, tmp_path):
    import lightning

    from p2pfl.integrations.lightning import SwarmCallback

    class Module(torch.nn.Linear, lightning.LightningModule):
        def training_step(self, batch):
            return self(batch).sum()

        def validation_step(self, batch, _, dataloader_idx):
            self.log("val", batch.mean())
            self.log(f"val{dataloader_idx}", batch.mean(), add_dataloader_idx=False)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    def fit(value, *rows):
        warnings.filterwarnings("ignore", module="lightning")
        hooks = [SwarmCallback("loop", wait_for=2, quiet=True), callbacks.EarlyStopping("val0")]
        trainer = lightning.Trainer(
            max_epochs=1,
            callbacks=hooks,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        train, *held_out = (DataLoader(torch.full((n, 1), value)) for n in (4, *rows))
        trainer.fit(Module(1, 1), train, held_out)
        return [float(trainer.callback_metrics[key]) for key in ("val0", "val/dataloader_idx_1")]

    assert loops.together(a=lambda: fit(0.0, 1, 3), b=lambda: fit(4.0, 3, 1)) == [[3, 1]] * 2


@pytest.mark.parametrize("library", BOTH)
def test_a_missing_private_member_is_told_before_the_wait(loops, tmp_path, monkeypatch, library):
    monkeypatch.delattr(transformers.Trainer, "_determine_best_metric")
    monkeypatch.delattr(callbacks.ModelCheckpoint, "_monitor_candidates")

    def program():
        with pytest.raises(ConfigError, match=r"needs \w+\._\w+, .* works with lightning 2"):
            member("large", tmp_path, library)()

    loops.together(a=program)
