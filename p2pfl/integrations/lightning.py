"""Joins a swarm from Lightning's `Trainer`: `SwarmCallback("kitchen", wait_for=2)`."""

from __future__ import annotations

import logging
import math
from array import array
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from lightning.pytorch import Callback
from lightning.pytorch.callbacks import StochasticWeightAveraging

from p2pfl.errors import ConfigError
from p2pfl.integrations.copies import check_options, state_for_copy
from p2pfl.integrations.lightning_averages import is_averaging
from p2pfl.integrations.lightning_epochs import LightningEpochs
from p2pfl.loop import Swarm
from p2pfl.loop.joining import join_trainer
from p2pfl.loop.run.planning import rows_of
from p2pfl.loop.trainer.without_run import put_back, show_mean

log = logging.getLogger(__name__)


class SwarmCallback(Callback):
    """Trains in a swarm; validation, checkpoints and the final model have the swarm's weights.

    Give `wait_for` for a run by epochs. Without it the trainers gossip, or with `members=` work in
    rounds, each for its own number of steps. The last checkpoint and the final model are the
    swarm's result; see `Swarm.result`. A checkpoint that the trainer resumes from wins over the
    node's.

    Args:
        swarm, options: as for `p2pfl.join`; with `wait_for` also `at_least` of `Swarm.epochs`.
        wait_for: makes it a run by epochs, which so many members begin together; see
            `Swarm.epochs`. Rate, epochs and end then follow the swarm, and all get one sealed
            model. While such a run with others is unfinished, the node's checkpoint wins.
            Whatever has a `monitor` goes by the mean of all members' scores.

    Attributes:
        swarm: the handle to the node, once training has begun.
    """

    def __init__(
        self, swarm: str | None = None, *, wait_for: int | None = None, **options: Any
    ) -> None:
        self.swarm: Swarm | None = None
        self._wait_for, self._ahead = wait_for, 0
        self._epochs: LightningEpochs | None = None
        self._name, self._options, self._step = swarm, options, 0
        self._validated: bytes | None = None
        self._has_told_of_swap = self._has_told_of_names = False
        self._is_after_batch = False  # before one, Lightning's counts may look finished too

    @property
    def _is_sealed(self) -> bool:
        return self._wait_for is not None or bool(self._options.get("members"))

    def __getstate__(self) -> dict[str, Any]:
        return state_for_copy(self)

    def state_dict(self) -> dict[str, Any]:
        if self._wait_for is None:
            return {}
        return {"ahead": self._epochs.ahead if self._epochs else self._ahead}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._ahead = state_dict["ahead"]

    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        if not trainer.global_step:  # another trainer than before
            self._ahead = 0

    def on_fit_start(self, trainer: Any, *_: Any) -> None:
        if self._wait_for is not None:
            self._epochs = LightningEpochs(trainer, self._ahead)

    def on_fit_end(self, *_: Any) -> None:
        if self._epochs:
            self._epochs.close()
            self._ahead, self._epochs = self._epochs.ahead, None

    def on_train_start(self, trainer: Any, module: Any) -> None:
        check_options(self._options)
        if trainer.world_size > 1:
            raise ConfigError(f"world size is {trainer.world_size}, expected 1: run a node per GPU")
        self._step = trainer.global_step
        if self._epochs and self._wait_for is not None:
            self.swarm = self._epochs.begin(self._name, self._options, self._wait_for)
        else:
            self.swarm = self._join(trainer, module)
        if any(map(is_averaging, trainer.callbacks)):
            # they go after this callback, or the swarm's result would overwrite their average
            at = trainer.callbacks.index(self) + 1
            ahead, behind = trainer.callbacks[:at], trainer.callbacks[at:]
            trainer.callbacks = sorted(ahead, key=is_averaging) + behind
            log.warning(
                "the average of the weights follows the swarm's model, but differs a little "
                "between the members; `p2pfl export` gives the sealed model, which is no average"
                if self._epochs
                else "an average of the weights stays with this trainer and is not the swarm's "
                "result; `p2pfl export` gives that"
            )
        # Lightning calls no hook before it saves only the weights
        trainer.save_checkpoint = partial(self._mix_and_save, trainer, trainer.save_checkpoint)

    def _join(self, trainer: Any, module: Any) -> Swarm:
        is_resumed = self._step or trainer.ckpt_path
        resumed = {"resume": False, "age": self._step} if is_resumed else {}
        options = self._options | resumed
        if options.get("members") and "steps" not in options:
            options["steps"] = _steps_left(trainer, module)
            if trainer.reload_dataloaders_every_n_epochs and trainer.max_steps < 0:
                log.warning(
                    "the run plans %d steps, by the length of this epoch; if later epochs "
                    "differ, give SwarmCallback steps=, the sum over all of them",
                    options["steps"],
                )
        if options.get("members"):
            options.setdefault("samples", rows_of(trainer.train_dataloader))
        return join_trainer(self._name, module, trainer.optimizers, **options)

    def on_train_epoch_start(self, trainer: Any, *_: Any) -> None:
        self._is_after_batch = False
        if self._epochs:
            self._epochs.on_epoch_start()
        elif self.swarm and trainer.current_epoch == _training_epochs(trainer):
            self.swarm.close()

    def on_train_epoch_end(self, *_: Any) -> None:
        if self._epochs:
            self._epochs.on_epoch_end()

    def on_train_batch_start(self, *_: Any) -> None:
        self._is_after_batch = False
        if self._epochs:
            self._epochs.on_batch_start()
        else:
            put_back(self.swarm)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        self._is_after_batch = True
        if self.swarm and trainer.global_step > self._step:  # not while gradients accumulate
            self._step = trainer.global_step
            loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
            if loss is not None and module.automatic_optimization:
                loss = loss * trainer.accumulate_grad_batches  # Lightning has divided it
            if self._epochs:
                self._epochs.on_step(loss)
                return
            self.swarm.step(loss)
            if self.swarm.is_over and not (trainer.should_stop or _is_finished(trainer)):
                log.warning(
                    "the run is over, so the trainer stops after %d steps although it has "
                    "more; give SwarmCallback steps=, the number of all of them",
                    trainer.global_step,
                )
                trainer.should_stop = True

    def on_validation_start(self, trainer: Any, *_: Any) -> None:
        self._validated = None
        self._mix(trainer)

    def on_validation_batch_start(self, trainer: Any, module: Any, *_: Any, **__: Any) -> None:
        if self.swarm and self._validated is None:
            self._validated = _fingerprint(module)

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        if not self.swarm or trainer.sanity_checking or self._validated is None:
            return
        is_of_average = _training_epochs(trainer) <= trainer.current_epoch < trainer.max_epochs
        if is_of_average or self._validated != _fingerprint(module):
            if not self._has_told_of_swap:
                log.warning(
                    "the trainer validates other weights than the swarm's, such as an average, "
                    "so the node does not record its scores"
                )
            self._has_told_of_swap = True
            return
        own = self._epochs.scores.own if self._epochs and self._epochs.scores else {}
        metrics = trainer.callback_metrics | own
        logged = {name: float(value) for name, value in metrics.items() if name.startswith("val")}
        for name in [name for name in logged if name[4:] in ("acc", "accuracy", "loss")]:
            if name.endswith("loss") or 0 <= logged[name] <= 1:
                logged["loss" if name.endswith("loss") else "accuracy"] = logged.pop(name)
        if not ({"loss", "accuracy"} & logged.keys() or self._has_told_of_names):
            self._has_told_of_names = True
            log.warning(
                "the validation logs neither val_loss nor val_acc, so the node records no score; "
                "of several loaders, log one under that name with add_dataloader_idx=False"
            )
        limit = trainer.limit_val_batches  # an integer counts batches
        is_counted = self._is_sealed and isinstance(limit, float) and limit == 1
        rows = rows_of(trainer.val_dataloaders) if is_counted else 0
        self.swarm.report(test_rows=rows, **logged)

    def on_train_end(self, trainer: Any, *_: Any) -> None:
        if self.swarm:
            vars(trainer).pop("save_checkpoint", None)
            if self._epochs:
                self._epochs.run.end()
            self.swarm.close()

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        self.on_fit_end()
        if self.swarm:
            vars(trainer).pop("save_checkpoint", None)
            self.swarm.__exit__(type(exception), exception, exception.__traceback__)

    def _mix_and_save(
        self, trainer: Any, save: Callable[..., None], /, *arguments: Any, **options: Any
    ) -> None:
        self._mix(trainer)
        if self.swarm and self._is_after_batch and not self._is_sealed and _is_finished(trainer):
            self.swarm.close()  # peers that train on move the result until the node has left
        save(*arguments, **options)

    def _mix(self, trainer: Any) -> None:
        if self._epochs:
            self._epochs.show()
        elif self.swarm and _is_finished(trainer):
            self.swarm.result()
        elif self.swarm:
            show_mean(self.swarm)


def _training_epochs(trainer: Any) -> float:
    """The epochs without the one that SWA adds to measure BatchNorm's statistics of its average."""
    for callback in trainer.callbacks:
        if isinstance(callback, StochasticWeightAveraging):
            return float(callback.swa_end) + 1
    return math.inf if trainer.max_epochs in (None, -1) else int(trainer.max_epochs)


def _fingerprint(module: Any) -> bytes:
    """Return the norms of the trained weights, which show whether others were swapped in."""
    norms = (float(one.detach().float().norm()) for one in module.parameters() if one.requires_grad)
    return array("d", norms).tobytes()  # as bytes, NaN equals itself


def _steps_left(trainer: Any, module: Any) -> int:
    """The batches after which the optimizer will step.

    Raises:
        ConfigError: Lightning does not know.
    """
    steps = trainer.estimated_stepping_batches if module.automatic_optimization else math.inf
    if not trainer.global_step < steps < math.inf:
        raise ConfigError(
            "members= needs the number of steps, which Lightning cannot tell here; give the "
            "trainer max_steps, or SwarmCallback steps=, the batches with an optimizer step"
        )
    if (epochs := _training_epochs(trainer)) < trainer.max_epochs:
        batches = trainer.num_training_batches
        steps = min(steps, epochs * math.ceil(batches / trainer.accumulate_grad_batches))
    return int(steps - trainer.global_step)


def _is_finished(trainer: Any) -> bool:
    """Whether the last training step has been taken."""
    has_all_steps = 0 <= trainer.max_steps <= trainer.global_step
    is_last_epoch = trainer.current_epoch + 1 >= _training_epochs(trainer)
    has_all_batches = trainer.fit_loop.epoch_loop.batch_idx + 1 >= trainer.num_training_batches
    is_epoch_over = trainer.is_last_batch or has_all_batches
    may_stop = trainer.current_epoch + is_epoch_over >= (trainer.min_epochs or 0)
    may_stop &= trainer.global_step >= (trainer.min_steps or 0)
    return bool(
        has_all_steps or (is_last_epoch and is_epoch_over) or (trainer.should_stop and may_stop)
    )
