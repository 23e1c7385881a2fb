"""The trainers' callbacks with `wait_for`, in virtual time."""

import copy
import math
from collections import UserList
from dataclasses import replace

import pytest

from p2pfl.errors import ConfigError
from p2pfl.integrations.overrides import Overrides
from tests.loop.trainers import EPOCH_STEPS, EPOCHS, PLATEAU, STEPS, Fit
from tests.tiers import extended_case

pytestmark = pytest.mark.slow

HF, LIGHTNING = BOTH = "transformers", "lightning"
BY_STEPS = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4}
ON_PLATEAU = {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": PLATEAU}
SLOW_S, FAST_S = 1.5, 0.5


def pair(loops, folder, library, options=(), joins=(("wait_for", 2),)):
    loops.host("fast", FAST_S), loops.host("slow", SLOW_S)
    return [Fit(library, folder / name, dict(joins), dict(options)) for name in ("fast", "slow")]


def have_one_seal(*fits):
    for fit in fits:
        end = fit.swarm.status()["progress"]
        assert (end["state"], end["is_partial"]) == ("ended", False)
        assert fit.weights == fits[0].weights
    return True


def follows(fit, plain):
    """Whether its rates are those of the plain trainer, in that order."""
    at = 0
    for rate in fit.rates:
        at = plain.rates.index(rate, at)
    return at >= len(plain.rates) - 3


@pytest.mark.parametrize(
    ("library", "options", "is_stream"),
    [
        (HF, {"load_best_model_at_end": True, "greater_is_better": True}, False),
        (HF, BY_STEPS | {"num_train_epochs": 2.5, "lr_scheduler_type": "cosine"}, False),
        (HF, {"max_steps": 15}, True),
        (HF, ON_PLATEAU, False),
        (LIGHTNING, {"plateau": {}}, False),
        (LIGHTNING, {"interval": "epoch", "val_check_interval": 0.5}, False),
        (LIGHTNING, {"max_steps": 15}, False),
        (LIGHTNING, {"max_steps": 15, "max_epochs": None}, True),
    ],
)
def test_alone_it_is_the_plain_trainer_bit_for_bit(loops, tmp_path, library, options, is_stream):
    plain = Fit(library, tmp_path / "plain", None, options, is_stream)()
    (fit,) = loops.together(a=replace(plain, folder=tmp_path / "a", joins={"wait_for": 1}))
    assert (fit.weights, fit.rates, fit.epochs) == (plain.weights, plain.rates, plain.epochs)
    saved = [sorted(path.name for path in one.folder.iterdir()) for one in (fit, plain)]
    assert saved[0] == saved[1]


@pytest.mark.parametrize("library", BOTH)
def test_alone_it_resumes_as_the_plain_trainer(loops, tmp_path, library):
    first = Fit(library, tmp_path, {"wait_for": 1}, fails_at=15)
    again = replace(first, fails_at=None, resumes=2 * EPOCH_STEPS)
    loops.together(a=lambda: (first(), again()))
    plain = replace(again, joins=None)()
    assert (again.weights, again.rates) == (plain.weights, plain.rates)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("library", "options"),
    [
        (HF, {}),
        (HF, BY_STEPS | {"max_steps": 22}),
        (LIGHTNING, {}),
        (LIGHTNING, {"max_epochs": 1, "accumulate_grad_batches": 1}),
        extended_case(LIGHTNING, {"max_steps": STEPS, "max_epochs": None, "shuffle": False}),
    ],
)
def test_unequal_trainers_follow_one_schedule_to_one_model(loops, tmp_path, library, options):
    fast, slow = pair(loops, tmp_path, library, options)
    plain = Fit(library, tmp_path, None, options)()
    loops.together(fast=fast, slow=slow)
    assert have_one_seal(fast, slow)
    assert slow.steps < 0.7 * plain.steps < 1.3 * plain.steps < fast.steps
    assert fast.steps + slow.steps == pytest.approx(2 * plain.steps, abs=4)
    for fit in fast, slow:
        assert follows(fit, plain)
        assert fit.saved(fit.steps) == fit.weights
        assert fit.epochs[-1] == pytest.approx(plain.epochs[-1])
        if library == HF:
            assert fit.epochs == pytest.approx(plain.epochs, abs=0.6)
        else:
            assert fit.epochs == plain.epochs
    receipts = fast.swarm.provenance.sealed.seal.receipts
    assert [one.test_rows for one in receipts] == [6, 6]


@pytest.mark.extended
def test_a_slow_trainer_does_the_share_of_its_plan_that_is_asked_for(loops, tmp_path):
    fast, slow = pair(loops, tmp_path, HF, joins={"wait_for": 2, "at_least": 0.75})
    loops.together(fast=fast, slow=slow)
    assert have_one_seal(fast, slow)
    assert slow.steps >= 0.75 * STEPS


@pytest.mark.ci_cases("True-lightning")
@pytest.mark.each_choice
@pytest.mark.parametrize("library", BOTH)
@pytest.mark.parametrize("resumes", [False, True])
def test_a_fast_trainer_goes_on_after_an_interruption(loops, tmp_path, caplog, library, resumes):
    """Its checkpoint has all steps of its plan, although the run is not over."""
    options = {"max_steps": STEPS} | (BY_STEPS | {"save_steps": 2} if library == HF else {})
    fast, slow = pair(loops, tmp_path, library, options)
    fast.fails_at = STEPS + 5
    again = replace(fast, fails_at=None)

    def twice():
        fast()
        if resumes:
            again.resumes = max(int(path.stem[-2:]) for path in fast.folder.glob("*2[4-9]*"))
        else:
            again.joins = again.joins | {"resume": True}
        again()

    loops.together(fast=twice, slow=slow)
    assert have_one_seal(again, slow)
    assert len(fast.rates + again.rates + slow.rates) == pytest.approx(2 * STEPS, abs=4)
    assert again.rates[0] <= fast.rates[-1]
    assert "not from this node's checkpoint" not in caplog.text


@pytest.mark.ci_cases("lightning")
@pytest.mark.parametrize("library", BOTH)
def test_early_stopping_ends_the_run_for_all(loops, tmp_path, library):
    module = pytest.importorskip(library, reason=f"{library} is not installed")
    fast, slow = pair(
        loops,
        tmp_path,
        library,
        {"num_train_epochs" if library == HF else "max_epochs": 3 * EPOCHS},
    )
    if library == HF:
        slow.options["metric_for_best_model"] = "loss"
        slow.options["callbacks"] = [module.EarlyStoppingCallback(1, 100.0)]
    else:
        slow.options["callbacks"] = [module.pytorch.callbacks.EarlyStopping("val_loss", 100.0, 1)]
    loops.together(fast=fast, slow=slow)
    assert have_one_seal(fast, slow)
    assert fast.steps < STEPS
    assert fast.saved(fast.steps) == fast.weights


@pytest.mark.ci_cases("1")
@pytest.mark.parametrize("members", [1, 2])
def test_what_a_hook_writes_after_an_evaluation_stays(loops, tmp_path, members):
    transformers = pytest.importorskip(HF, reason=f"{HF} is not installed")

    class Shift(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, model, **_):
            seen.append(model.layers[2].bias.item())

        def on_evaluate(self, args, state, control, model, **_):
            if 2 <= state.epoch < 3:
                model.layers[2].bias.data += 100

    seen, fits = [], pair(loops, tmp_path, HF, joins={"wait_for": members})[:members]
    fits[0].options["callbacks"] = [Shift()]
    loops.together(**{fit.folder.name: fit for fit in fits})
    assert next(bias for bias in seen if bias > 2) == pytest.approx(100, abs=2)
    assert fits[-1].weights["layers.2.bias"][0] > 25  # the swarm gives it a member's weight


@pytest.mark.parametrize("library", BOTH)
def test_in_gossip_the_last_checkpoint_is_the_final_model(loops, tmp_path, library):
    options = {"interval": "epoch"} if library == LIGHTNING else {}  # a rate that ends above 0
    fast, slow = pair(loops, tmp_path, library, options, joins=())
    loops.host("fast").step_s, loops.host("slow").step_s = 0.02, 0.03
    loops.together(fast=fast, slow=slow)
    assert fast.swarm.has_shared_result
    assert fast.saved(STEPS) == fast.weights


@pytest.mark.parametrize(
    ("library", "joins", "options", "text"),
    [
        (HF, {"members": 2}, {}, "but not both"),
        (HF, {"wait_for": 0}, {}, "wait_for is 0"),
        (HF, {"train": {"weighting": "equal"}}, {}, "give all trainers the same max_steps"),
        (LIGHTNING, {}, {"plateau": {"interval": "step"}}, "score only at a validation"),
        (LIGHTNING, {}, {"max_epochs": -1}, "needs an end"),
    ],
)
def test_what_cannot_follow_the_swarm_is_refused(loops, tmp_path, library, joins, options, text):
    def program():
        with pytest.raises(ConfigError, match=text):
            Fit(library, tmp_path, {"wait_for": 1} | joins, options)()

    loops.together(a=program)


def test_a_callback_that_is_added_later_is_refused(tmp_path):
    plain = Fit(HF, tmp_path, options={"max_steps": 3})()
    from p2pfl.integrations.transformers import SwarmCallback

    trainer, callback = plain.trainer, SwarmCallback(wait_for=2)
    trainer.add_callback(callback)
    with pytest.raises(ConfigError, match=r"Trainer\(callbacks="):
        trainer.train()


def test_other_callbacks_see_the_epochs_that_the_script_has_given(loops, tmp_path):
    transformers = pytest.importorskip(HF, reason=f"{HF} is not installed")

    class Read(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            seen.append((math.ceil(args.num_train_epochs), state.num_train_epochs))

    seen = []
    (fit,) = loops.together(a=Fit(HF, tmp_path, {"wait_for": 1}, {"callbacks": [Read()]}))
    assert seen == [(EPOCHS, EPOCHS)]
    fit.trainer.remove_callback(fit.callbacks[0])
    assert fit.trainer.train().global_step == STEPS


@pytest.mark.ci_cases("1")
@pytest.mark.parametrize("reloads", [0, 1])
def test_lightning_goes_round_its_loader_whatever_the_epochs(loops, tmp_path, reloads):
    lightning = pytest.importorskip(LIGHTNING, reason=f"{LIGHTNING} is not installed")

    class Record(lightning.Callback):
        def __init__(self):
            self.batches, self.epochs = [], []

        def on_train_epoch_start(self, trainer, module):
            self.epochs.append(trainer.current_epoch)

        def on_train_batch_start(self, trainer, module, batch, index):
            self.batches.append(batch["labels"][0].item())
            assert index < trainer.num_training_batches

    options = {"shuffle": False, "reload_dataloaders_every_n_epochs": reloads}
    fast, slow = pair(loops, tmp_path, LIGHTNING, options)
    fast.options["callbacks"], slow.options["callbacks"] = records = [Record()], [Record()]
    loops.together(fast=fast, slow=slow)
    for (seen,) in records:
        assert seen.epochs == list(range(EPOCHS))
        assert len(set(seen.batches)) == 11
        assert seen.batches[11:] == seen.batches[:-11]


def test_a_copy_of_a_trainer_has_its_plain_methods():
    owner, overrides = UserList([1, 1]), Overrides()
    overrides.add(owner, "count", lambda method, value: -method(value))
    assert (owner.count(1), copy.deepcopy(owner).count(1)) == (-2, 2)
    overrides.undo()
    assert owner.count(1) == 2


def test_lightning_can_be_pickled_for_a_spawned_worker(loops, tmp_path):
    pytest.importorskip(LIGHTNING, reason=f"{LIGHTNING} is not installed")
    from tests.loop.spawned import fit_and_pickle

    (copies,) = loops.together(a=lambda: fit_and_pickle(tmp_path, {"wait_for": 1, "quiet": True}))
    assert [one.global_step for one in copies] == [2, 4]
