"""Runs a task's module in eval mode and without gradients: on test data, or on a trial batch."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from p2pfl.errors import OutOfMemoryError, TaskError
from p2pfl.learning.data.loader import Loader, map_tensors, rows_of, targets_of, tensors_of
from p2pfl.learning.loss_probe import Gradient, LossProbe
from p2pfl.learning.metrics import Scores
from p2pfl.learning.pytorch.arrays import as_array
from p2pfl.learning.pytorch.device import Device, seeded
from p2pfl.learning.pytorch.inner_loss import SOURCE, InnerGradient, is_unusual
from p2pfl.learning.pytorch.loss import Forward, Result, field_of
from p2pfl.learning.pytorch.probing import IgnoredLabel, keeping_buffers, loss_gradient
from p2pfl.learning.user_code import user_errors
from p2pfl.ports import Evaluation

if TYPE_CHECKING:
    from p2pfl.learning.task_type import Task

log = logging.getLogger(__name__)


class Evaluator:
    """Measures the weights that the module has.

    Args:
        set_training_mode: puts the layers back into the modes in which they train.
    """

    def __init__(
        self,
        task: Task,
        module: nn.Module,
        device: Device,
        forward: Forward,
        set_training_mode: Callable[[], None],
    ) -> None:
        self._task, self._module, self._device, self._forward = task, module, device, forward
        self._set_training_mode = set_training_mode
        self._warn_once = cache(log.warning)
        self._probes_model = False
        self._may_be_one_hot = True
        self._probe: LossProbe | None = None
        if task.step or task.loss:
            self._probe = LossProbe("step()" if task.step else "loss()")

    def evaluate(self, batches: Callable[[], Iterable[Any]]) -> Evaluation:
        """Score the batches of the test data."""
        task, probe = self._task, self._probe
        scores = Scores(task, probe, self._forward.ignored, may_be_one_hot=self._may_be_one_hot)
        probed = self._owner_of_loss if probe and probe.is_needed else None
        with self._evaluating(), keeping_buffers(probed):
            for batch in batches():
                for piece in self._device.in_pieces(batch, partial(self._measure, "test_data()")):
                    scores.add(*piece)
                    if task.metrics and (piece[2] is None or piece[3] is None):
                        self._warn_once(
                            "metrics() is not called: it needs a batch with one tensor of targets, "
                            "and a model that takes its inputs and returns a tensor, or a dict "
                            "with 'logits'"
                        )
        if self._probe is not probe or scores.has_mixed_targets:  # earlier batches were misread
            self._may_be_one_hot &= not scores.has_mixed_targets
            return self.evaluate(batches)
        return scores.result()

    @property
    def _owner_of_loss(self) -> object:
        return self._module if self._task.step or self._probes_model else self._task.loss

    def try_batch(self, loader: Loader, where: str) -> tuple[Any, list[tuple[Any, ...]]]:
        """Evaluate a first batch; return it, and the arguments of `Scores.add` for its pieces.

        Raises:
            TaskError: data, model and loss do not fit, or work only in training.
        """
        task = self._task
        with self._evaluating(), user_errors(where, task.path):
            batch = next(loader.epoch(task.batch_size))
        shapes = ", ".join(f"{tuple(t.shape)} {t.dtype}" for t in tensors_of(batch))
        trial = f"model and loss in eval mode on a batch of {where}, {shapes.replace('torch.', '')}"
        try:
            with self._evaluating(), user_errors(trial, task.path), self._noting_ignored(batch):
                measure = partial(self._measure, where, is_trial=True)
                return batch, self._device.in_pieces(batch, measure)
        except TaskError as error:
            if isinstance(error, OutOfMemoryError) or not self._works_in_training(batch, where):
                raise
            fault = str(error).replace(f"{trial}: ", "").removeprefix(f"{where}: ")
            raise TaskError(
                f"the task works in training, but fails in an evaluation: {fault}; it must also "
                "give a loss in eval mode and under torch.no_grad(), so let step(model, batch) "
                "handle `not model.training`, or use torch.enable_grad() if it needs gradients"
            ) from error

    def _works_in_training(self, batch: Any, where: str) -> bool:
        if self._device.device.type != "cpu":  # a label out of range would disable an accelerator
            return False
        try:
            with (
                user_errors("training"),
                keeping_buffers(self._module, self._task.loss),
                seeded(0),
                self._device.autocast(),
            ):
                self._forward(self._device.put(batch), where)
        except TaskError:
            return False
        return True

    @contextmanager
    def _noting_ignored(self, batch: Any) -> Iterator[None]:
        """Learn the `ignore_index` of a loss that the task or its model computes in the block."""
        targets = tensors_of(targets_of(batch))
        is_compiled = hasattr(self._module, "_orig_mod")  # it would be compiled once more
        if not self._forward.is_own or is_compiled or len(targets) != 1:
            yield
            return
        with IgnoredLabel(targets[0]) as ignored:
            yield
        if ignored.found is not None:
            self._forward.ignored = ignored.found

    def _measure(
        self, where: str, pieces: Iterator[tuple[Any, float]], *, is_trial: bool = False
    ) -> list[tuple[Any, ...]]:
        """Return the arguments of `Scores.add` for each piece of a batch.

        Args:
            is_trial: the ignored label is not known yet, so the model's loss cannot be judged.
        """
        task, found = self._task, []
        for piece, share in pieces:
            is_probed = self._probe is not None and self._probe.is_needed
            # a step may take the labels out of its batch, or change it in place
            is_run_again = is_probed and (task.step or self._probes_model)
            intact = map_tensors(torch.clone, piece) if is_run_again else None
            with self._device.autocast():
                result = self._forward(piece, where)
            gradient: Gradient | None = None
            if self._has_inner_loss(result) and not self._probes_model:
                self._probe = None
                if not is_trial and is_unusual(result, self._forward.ignored):
                    self._probe, self._probes_model = LossProbe(SOURCE), True
            elif is_probed and self._probes_model:
                gradient = InnerGradient(task, self._module, self._device, self._forward, intact)
            elif is_probed:
                gradient = partial(loss_gradient, task, self._module, self._device, intact, result)
            tensors = result.outputs, result.targets
            is_apart = bool(task.metrics) and result.outputs is None and result.targets is not None
            if is_apart:  # the step has not run the model exactly once
                with self._device.autocast():
                    tensors = self._forward.outputs_of(piece), result.targets
            arrays = (as_array(t) if isinstance(t, Tensor) and t.ndim else None for t in tensors)
            # it keeps the outputs on the device, which has no room for those of several pieces
            loss_of = result.loss_of if result.of_outputs and share == 1 else None
            sums = result.loss.item(), rows_of(piece), *arrays, result.class_axis, gradient
            found.append((*sums, loss_of, is_apart))
        return found

    def _has_inner_loss(self, result: Result) -> bool:
        inner = field_of(result.given, "loss")
        return inner is not None if self._task.step else inner is result.loss

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        self._module.eval()
        try:
            # not inference_mode: what a model caches in it cannot be used in training
            with torch.no_grad(), seeded(0, self._device.device):
                yield
        finally:
            self._set_training_mode()
