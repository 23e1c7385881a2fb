"""The forward pass of a task: from a batch to its loss.

    (x, y), (x1, x2, y)          loss(model(x1, x2), y)
    ({"a": ...}, y)              loss(model(a=...), y)
    {"a": ..., "labels": y}      the same; a model that takes `labels` computes the loss itself
    anything                     step(model, batch), if the task has one

Outputs are a tensor, or an object or dict with `logits`.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from p2pfl.errors import TaskError
from p2pfl.learning.data.loader import TARGET_KEYS, map_tensors, targets_of, tensors_of
from p2pfl.learning.user_code import user_errors
from p2pfl.learning.validation import IGNORED, describe

if TYPE_CHECKING:
    from p2pfl.learning.task_type import Task


class Result(NamedTuple):
    """A batch's scalar loss, with the outputs and targets where they are known."""

    loss: Tensor
    outputs: Any
    targets: Any
    class_axis: int
    given: Any = None
    """All that the model has returned."""
    of_outputs: Callable[[Any, Any], Tensor] | None = None
    """What has computed the loss from the outputs and targets, if anything has."""

    def loss_of(self, rows: slice) -> float:
        """Return the loss of some rows; NaN if it takes only whole batches."""
        assert self.of_outputs is not None
        with suppress(TaskError), user_errors("loss()"):
            parts = (map_tensors(lambda t: t[rows], one) for one in (self.outputs, self.targets))
            return float(self.of_outputs(*parts))
        return math.nan


class Forward:
    """Computes the loss of a task's module on a batch.

    Attributes:
        ignored: the label that the loss leaves out.
        is_own: whether the task or its model may compute the loss.
    """

    def __init__(self, task: Task, module: nn.Module) -> None:
        self._task, self._module = task, module
        self._arguments = arguments_of(module)
        self._source = "step()" if task.step else "loss()"
        ignored = getattr(task.loss, "ignore_index", None)
        self.ignored: int = IGNORED if ignored is None else ignored
        self.is_own = bool(task.loss or task.step) or "labels" in self._arguments

    def __call__(self, batch: Any, where: str) -> Result:
        """Run the model; `where` names the batch's source in errors.

        Raises:
            TaskError: batch, outputs and loss do not fit; the user's exceptions pass unchanged.
        """
        task, targets, is_training = self._task, targets_of(batch), torch.is_grad_enabled()
        loss, given = self._custom_step(batch) if task.step else self._call(batch, where)
        outputs, axis, of_outputs = scores_of(given), 1, None
        if isinstance(outputs, Tensor) and isinstance(targets, Tensor):
            is_last = outputs.ndim > 2 and outputs.shape[:-1] == targets.shape
            is_second = (*outputs.shape[:1], *outputs.shape[2:]) == targets.shape
            if is_last and (not is_second or self._has_classes_last(outputs)):
                axis = -1
                if "CausalLM" in type(given).__name__ and _has_unshifted_labels(batch):
                    outputs, targets = outputs[:, :-1], targets[:, 1:]
        if loss is None and task.step is None:
            of_outputs = task.loss or partial(default_loss, class_axis=axis, where=where)
            loss = of_outputs(outputs, targets)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            raise TaskError(
                f"{self._source} gives {describe(loss)}, expected a tensor with one number"
            )
        if is_training and not loss.requires_grad:
            raise TaskError(f"{self._source} gives a number that does not depend on the parameters")
        return Result(loss, outputs, targets, axis, given, of_outputs)

    def outputs_of(self, batch: Any) -> Any:
        """Run the model on a batch's inputs, as without a `step`; None if it does not take them."""
        with suppress(TaskError), user_errors("the model"):
            return scores_of(self._call(batch, "")[1])
        return None

    def is_unlabelled(self, result: Result, batch: Any = None) -> bool:
        """Whether all labels are ignored, which makes their mean loss NaN.

        Args:
            result: of a batch.
            batch: the same before it went to the device; reading its labels needs no wait.
        """
        targets = result.targets
        if not isinstance(targets, Tensor) or targets.is_floating_point():
            return False
        if batch is not None:
            (given,) = tensors_of(targets_of(batch))
            is_shifted = result.class_axis == -1 and given.shape != targets.shape
            targets = given[:, 1:] if is_shifted else given
        is_ignored = (targets < 0) | (targets == self.ignored)
        if isinstance(result.outputs, Tensor) and result.outputs.ndim > targets.ndim:
            is_ignored |= targets >= max(result.outputs.shape[result.class_axis], 2)
        return bool(is_ignored.all())

    def _has_classes_last(self, outputs: Tensor) -> bool:
        """Decide for (n, T, T) scores: a linear layer writes its classes side by side in memory."""
        layers = [m for m in self._module.modules() if isinstance(m, nn.Linear | nn.Conv1d)]
        is_linear = bool(layers) and isinstance(layers[-1], nn.Linear)
        return outputs.ndim == 3 and is_linear and outputs.stride(-1) == 1

    def _call(self, batch: Any, where: str) -> tuple[Any, Any]:
        """Return the model's own loss, if it has one, and its outputs."""
        targets = targets_of(batch)
        if targets is None:
            keys = f" with {', '.join(map(str, batch))}" if isinstance(batch, Mapping) else ""
            raise TaskError(
                f"{where}: a batch is {describe(batch)}{keys}, expected (x, y) or a dict with "
                "'labels'; define step(model, batch) for anything else"
            )
        if isinstance(batch, Mapping):
            named = {key: item for key, item in batch.items() if key not in TARGET_KEYS}
            if "labels" in self._arguments and self._task.loss is None:
                given = self._module(**named, labels=targets)
                return given[0] if type(given) is tuple else field_of(given, "loss"), given
        elif len(batch) == 2 and isinstance(batch[0], Mapping):
            named = dict(batch[0])
        else:
            return None, self._module(*batch[:-1])
        return None, call_by_names(self._module, self._arguments, named, where, self._task.path)

    def _custom_step(self, batch: Any) -> tuple[Any, Any]:
        """Return the loss of `step()`; in evaluation also the outputs, if it ran the model once."""
        assert self._task.step is not None
        seen: list[Any] = []
        with ExitStack() as hooks:
            if not torch.is_grad_enabled() and not isinstance(self._module, torch.jit.ScriptModule):
                hooks.enter_context(
                    self._module.register_forward_hook(lambda *a: seen.append(a[2]))
                )
            loss = self._task.step(self._module, batch)
        return loss, seen[0] if len(seen) == 1 else None


def call_by_names(
    module: nn.Module, arguments: set[str], named: dict[str, Any], where: str, path: Path | None
) -> Any:
    """Run a model on a dict of inputs: as keywords if its `arguments` have such names."""
    if not arguments.isdisjoint(named):
        return module(**named)
    if len(named) == 1:
        return module(*named.values())
    with user_errors(f"{where}: the model on a dict with {', '.join(map(str, named))}", path):
        return module(named)


def arguments_of(module: Any) -> set[str]:
    """The argument names of a model's `forward`, behind the wrappers of torch and peft."""
    module = getattr(module, "_orig_mod", module)
    if hasattr(module, "get_base_model"):
        module = module.get_base_model()
    if hasattr(module.forward, "schema"):  # TorchScript
        return {argument.name for argument in module.forward.schema.arguments}
    return set(inspect.signature(module.forward).parameters)


def _has_unshifted_labels(batch: Any) -> bool:
    """`transformers` takes a language model's own input as `labels`; y of a pair is shifted."""
    return isinstance(batch, Mapping) and "labels" in batch


def field_of(given: Any, name: str) -> Any:
    """An entry or an attribute of what a model gives; None if it has none of this name."""
    return given.get(name) if isinstance(given, Mapping) else getattr(given, name, None)


def scores_of(given: Any) -> Any:
    """The `logits` or `out` of what a model gives; all of it if it has neither."""
    if type(given) is Tensor:
        return given
    found = (field_of(given, name) for name in ("logits", "out"))
    return next((one for one in found if one is not None), given)


def default_loss(outputs: Any, targets: Any, class_axis: int, where: str) -> Tensor:
    """Cross entropy for integer targets, mean squared error for floating ones.

    Raises:
        TaskError: the shapes or the classes do not fit, in the user's terms and not in torch's.
    """
    if not isinstance(outputs, Tensor) or outputs.ndim == 0:
        raise TaskError(
            f"{where}: the model gives {describe(outputs)}, expected one tensor whose first "
            "dimension is the sample; define loss(outputs, targets) for anything else"
        )
    if not isinstance(targets, Tensor):
        raise TaskError(f"{where}: y is {describe(targets)}, expected a tensor of numbers")
    if targets.ndim == 0:
        raise TaskError(f"{where} gives single samples, expected batches; put them in a DataLoader")
    given = targets.shape, outputs.shape
    if targets.is_floating_point():
        if targets.numel() != outputs.numel():
            raise TaskError(
                f"{where}: y has floating targets of shape {_shapes(*given)}, expected equally "
                "many per row (classes are integers)"
            )
        # a reshape, because (n, 1) against (n,) would silently be broadcast to (n, n)
        return nn.functional.mse_loss(outputs, targets.reshape(outputs.shape))
    if class_axis == -1:
        outputs, targets = outputs.flatten(0, -2), targets.flatten()
    if outputs.ndim < 2 or targets.shape != (outputs.shape[0], *outputs.shape[2:]):
        raise TaskError(
            f"{where}: y has classes of shape {_shapes(*given)}, expected one class per row and "
            "one output per class"
        )
    if not torch.is_grad_enabled():  # in training it would stall an accelerator, and vmap
        check_classes(int(targets.max()), outputs.shape[1], where)
    return nn.functional.cross_entropy(outputs, targets.long())


def _shapes(of_targets: torch.Size, of_outputs: torch.Size) -> str:
    return f"{tuple(of_targets)}, the model gives outputs of shape {tuple(of_outputs)}"


def check_classes(largest: int, outputs: int, where: str) -> None:
    """Check that the model has an output for each class.

    Raises:
        TaskError: it has not.
    """
    if largest >= outputs:
        raise TaskError(
            f"{where}: y has class {largest}, the model gives {outputs} outputs: "
            f"classes must be 0 .. {outputs - 1}"
        )
