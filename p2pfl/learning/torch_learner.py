"""The learner for any `torch.nn.Module` and any `torch.optim` optimizer.

What crosses its border is numpy, weights in and a delta out. The parameters are views into one flat
float32 buffer on the CPU, so that reading or writing the weights of the whole model is one copy;
optimizers change them in place and never notice. Torch is imported by the files `*torch*.py` only.

BatchNorm statistics belong to the data they were taken from and do not survive averaging (Hsieh et
al., ICML 2020, arXiv:1910.00189): GroupNorm is recommended, and buffers stay local unless asked.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy

from p2pfl.core.parameters import Entry, Layout, Vector, chunks
from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.batches import Batches
from p2pfl.learning.task import Prepared
from p2pfl.learning.validation import Arrays, checked_metrics, checked_update
from p2pfl.ports import Evaluation, Update

log = logging.getLogger(__name__)

T = TypeVar("T")
Loss: TypeAlias = Callable[[Tensor, Tensor], Tensor]
"""(outputs (n, ...), targets (n, ...)) -> mean loss, a scalar."""

EVALUATION_ROWS = 512
"""Test samples looked at together; bounds the memory of an evaluation."""
TRIAL_ROWS = 8
"""Samples on which `dry_run` tries whether model, loss and data fit each other."""


class TorchLearner:
    """Minibatch training of a module; implements the port `p2pfl.ports.Learner`.

    A local step is the optimizer's, then z -= eta * momentum, where eta is the `lr` of its first
    parameter group before the step. Frozen parameters stay as they are.

    Args:
        parts: the task and its test data.
        train: (x, y), this node's samples, n >= 1 along the first dimension.
        seed: of their order, and of what the model draws while it trains (dropout).
        module: what `model()` gave under the swarm's seed; drawn anew if None.

    Attributes:
        layout: names and shapes of the parameters, then of the buffers that are averaged.

    Raises:
        TaskError: the module cannot be laid flat, or `optimizer` gives something else.
    """

    def __init__(
        self, parts: Prepared, train: Arrays, seed: int, module: nn.Module | None = None
    ) -> None:
        self._task, self._swarm_seed = parts.task, parts.swarm_seed
        self._module = (self._new_module() if module is None else module).train()
        self.layout, self._flat, self._buffers = flatten(self._module, self._task.buffers)
        self._trained = _trained_parts(self._module)
        self._is_initial = True
        _warn_of_batch_norm(self._module, self._task.buffers)
        self._loss = self._task.loss or default_loss
        self._optimizer = self._new_optimizer()
        self._train, self._test = tensors(train), tensors(parts.test)
        self._rng = np.random.default_rng((seed, 1))
        rng = np.random.default_rng(seed)
        self._batches = Batches(len(train[1]), self._task.batch_size, rng)

    def initial(self) -> Vector:
        """The weights all nodes of the swarm start from: (d,) float32, new."""
        if self._is_initial:
            return self._flat.copy()
        return flatten(self._new_module(), self._task.buffers)[1]

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Take local steps from `weights` and return the delta, as `Learner.step` says.

        Averaged buffers are measured, not descended: `momentum` does not move them.

        Raises:
            LearnerError: loss or weights became non-finite, or the optimizer left the flat buffer;
                optimizer and local buffers are afterwards as if they were new.
        """
        self._load(weights)
        kept = [buffer.clone() for buffer in self._buffers]
        rate, losses = self._rate(), []
        try:
            with seeded(int(self._rng.integers(1 << 63))):
                for done, rows in enumerate(self._batches.next(steps), 1):
                    losses.append(self._local_step(rows, momentum, f"local step {done} of {steps}"))
            if name := self._detached_parameter():
                raise LearnerError(
                    f"{type(self._optimizer).__name__} gave '{name}' new memory; "
                    "an optimizer must change parameters in place"
                )
            self._module.zero_grad(set_to_none=True)  # before the delta needs as much memory
            return checked_update(self._flat - weights, np.array(losses), rate)
        except LearnerError:
            self._optimizer = self._new_optimizer()
            for buffer, values in zip(self._buffers, kept, strict=True):
                buffer.copy_(values)
            raise
        finally:
            self._module.zero_grad(set_to_none=True)

    def evaluate(self, weights: Vector) -> Evaluation:
        """Measure `weights`, (d,) float32, on the test data; a bad model has a non-finite loss.

        `accuracy` is the share of classes found, of all the labels of a sample where it has many
        (pixels, tokens); None for floating targets, unless `metrics` gives one.

        Raises:
            TaskError: `metrics` does not return a dict of numbers.
        """
        self._load(weights)
        (x, y), metrics = self._test, self._task.metrics
        loss, right, kept = 0.0, 0.0, []
        self._module.eval()
        try:
            with torch.inference_mode():
                for at in chunks(len(y), EVALUATION_ROWS):
                    outputs, targets = self._module(x[at]), y[at]
                    loss += self._loss(outputs, targets).item() * len(targets)
                    right += accuracy_of(outputs, targets).item() * len(targets)
                    if metrics is not None:
                        kept.append(outputs.numpy())
        finally:
            self._module.train()
        figures = checked_metrics(metrics, np.concatenate(kept), y.numpy()) if metrics else {}
        accuracy = figures.pop("accuracy", None if math.isnan(right) else right / len(y))
        return Evaluation(loss / len(y), accuracy, len(y), figures)

    def dry_run(self) -> None:
        """Run model and loss on a few samples, to find shape errors before training starts.

        Raises:
            TaskError: outputs, targets and loss do not fit each other; what the user's code raises
                passes as it is.
        """
        self._module.eval()
        try:
            for where, (x, y) in (("train_data()", self._train), ("test_data()", self._test)):
                check_fit(where, self._module(x[:TRIAL_ROWS]), y, self._loss)
        finally:
            self._module.train()

    def _new_module(self) -> nn.Module:
        module: nn.Module = seeded_model(self._task.model, self._swarm_seed)
        return module

    def _load(self, weights: Vector) -> None:
        self._is_initial = False
        np.copyto(self._flat, weights)

    def _local_step(self, rows: NDArray[np.int64], momentum: Vector | None, where: str) -> float:
        """One local step on these samples; gives the loss before it."""
        (x, y), at = self._train, torch.from_numpy(rows)
        batch, rate, losses = (x.index_select(0, at), y.index_select(0, at)), self._rate(), []

        def closure() -> float:  # optimizers may evaluate a batch several times (LBFGS)
            self._module.zero_grad(set_to_none=True)
            loss = self._loss(self._module(batch[0]), batch[1])
            losses.append(loss.item())
            if not math.isfinite(losses[-1]):
                raise LearnerError(f"loss is {losses[-1]} in {where}")
            torch.autograd.backward(loss)
            return losses[-1]

        self._optimizer.step(closure)
        if momentum is not None:
            for part in self._trained:
                self._flat[part] -= np.float32(rate) * momentum[part]
        return losses[0]

    def _detached_parameter(self) -> str | None:
        """The name of a parameter that is not in the flat buffer any more, if there is one."""
        address = self._flat.ctypes.data
        for name, parameter in self._module.named_parameters():
            if parameter.numel() and parameter.data_ptr() != address:
                return name
            address += parameter.numel() * self._flat.itemsize
        return None

    def _rate(self) -> float:
        return float(self._optimizer.param_groups[0]["lr"])

    def _new_optimizer(self) -> torch.optim.Optimizer | PlainSGD:
        parameters, make = list(self._module.parameters()), self._task.optimizer
        if make is None:
            return PlainSGD(parameters, self._task.learning_rate, self._task.weight_decay)
        optimizer = make(parameters)
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise TaskError(f"optimizer() gives {_describe(optimizer)}, expected a torch.optim one")
        if "lr" not in optimizer.param_groups[0]:
            raise TaskError(f"{type(optimizer).__name__} has no 'lr' in its parameter group")
        return optimizer


class PlainSGD:
    """z -= rate * (grad(z) + decay * z), as `torch.optim.SGD`.

    That one imports torch's compiler, which takes a second and 60 MB that small devices lack.
    """

    def __init__(self, parameters: list[nn.Parameter], rate: float, decay: float) -> None:
        self.param_groups = [{"lr": rate}]
        self._rate, self._decay, self._parameters = rate, decay, parameters

    @torch.no_grad()
    def step(self, closure: Callable[[], float]) -> None:
        """One step down the gradient that the closure leaves."""
        with torch.enable_grad():
            closure()
        for parameter in self._parameters:
            if parameter.grad is not None:
                if self._decay:
                    parameter.mul_(1 - self._rate * self._decay)
                parameter.sub_(parameter.grad, alpha=self._rate)


# --- chance and memory --------------------------------------------------------------------------


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed torch's CPU generator inside the block, and restore its state afterwards.

    `torch.random.fork_rng` does the same, but looks for accelerators and costs as much as a step.
    """
    state = torch.default_generator.get_state()
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        torch.default_generator.set_state(state)


def seeded_model(model: Callable[[], T], swarm_seed: int) -> T:
    """Call `model()` under the swarm's seed, so that all nodes get the same weights."""
    with seeded(swarm_seed):
        return model()


def flatten(module: nn.Module, buffers: str) -> tuple[Layout, Vector, list[Tensor]]:
    """Make a module's weights views into one new vector.

    Args:
        module: changed; cast to float32 on the CPU if it is anything else.
        buffers: whether floating buffers are part of the vector, behind the parameters.

    Returns:
        Names and shapes; the vector, (d,) float32; the floating buffers that are not part of it.

    Raises:
        TaskError: nothing to train, or parameters that have no float32 values to average.
    """
    _cast(module)
    flat: dict[str, Tensor] = dict(module.named_parameters())
    floating = {name: b for name, b in module.named_buffers() if b.is_floating_point()}
    if buffers == "average":
        flat, floating = flat | floating, {}
    layout = Layout(tuple(Entry(name, tuple(t.shape)) for name, t in flat.items()))
    vector: Vector = torch.empty(layout.size).numpy()  # begins where vector registers like it
    for held, view in zip(flat.values(), layout.views(vector).values(), strict=True):
        mine = torch.from_numpy(view)
        mine.copy_(held.detach())
        held.data = mine
    return layout, vector, list(floating.values())


def _trained_parts(module: nn.Module) -> list[slice]:
    """Slices of the flat vector that are trained, small enough for temporary copies."""
    parts, start = [], 0
    for parameter in module.parameters():
        if parameter.requires_grad:
            parts += [slice(start + at.start, start + at.stop) for at in chunks(parameter.numel())]
        start += parameter.numel()
    return parts


def _cast(module: nn.Module) -> None:
    parameters = dict(module.named_parameters())
    if not any(p.requires_grad for p in parameters.values()):
        raise TaskError(f"model() gives {type(module).__name__} with no parameter to train")
    for name, parameter in parameters.items():
        if is_lazy(parameter):
            raise TaskError(f"model(): the shape of '{name}' is not known yet; no lazy modules")
        if not parameter.is_floating_point():
            raise TaskError(f"model(): '{name}' has dtype {parameter.dtype}, expected floating")
    other = sorted({str(p.dtype) for p in parameters.values() if p.dtype != torch.float32})
    devices = sorted({str(p.device) for p in parameters.values() if p.device.type != "cpu"})
    if other or devices:
        log.warning(
            "parameters in %s are cast to float32 on the CPU, which is what is trained and sent",
            ", ".join(other + devices),
        )
    module.to(device="cpu", dtype=torch.float32)


def _warn_of_batch_norm(module: nn.Module, buffers: str) -> None:
    """One warning for a module whose statistics do not survive averaging."""
    if any(isinstance(m, _BatchNorm) and m.track_running_stats for m in module.modules()):
        log.warning(
            "%s has BatchNorm, whose statistics do not survive averaging over unlike data (they "
            "are kept %s); nn.GroupNorm has none and is recommended",
            type(module).__name__,
            "local" if buffers == "local" else "averaged",
        )


def tensors(data: Arrays) -> tuple[Tensor, Tensor]:
    """Convert (x, y) to tensors; read-only arrays are copied, as torch requires."""
    x, y = (torch.from_numpy(np.require(array, requirements=["C", "W"])) for array in data)
    return x, y


# --- outputs, targets and loss ------------------------------------------------------------------


def default_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cross entropy for integer targets, mean squared error for floating ones."""
    if targets.is_floating_point():
        # a reshape, because (n, 1) against (n,) would silently be broadcast to (n, n)
        return nn.functional.mse_loss(outputs, targets.reshape(outputs.shape))
    return nn.functional.cross_entropy(outputs, targets)


def accuracy_of(outputs: Tensor, targets: Tensor) -> Tensor:
    """Fraction of labels that are predicted correctly, 0 .. 1.

    Args:
        outputs: (n, classes, ...) scores; the largest is the answer.
        targets: (n, ...) classes; if they are none, or the outputs no scores of them, it is NaN.
    """
    if not targets.is_floating_point() and outputs.ndim > 1 and outputs.shape[1] > 1:
        found = outputs.argmax(dim=1)
        if found.shape == targets.shape:
            return (found == targets).double().mean()
    return torch.tensor(math.nan)


def check_fit(where: str, outputs: Any, y: Tensor, loss: Loss) -> None:
    """Check that the model's outputs, the targets and the loss fit each other.

    What does not fit is said in one sentence with both shapes: torch's own message would come from
    deep inside and speak of matrices the user never named.

    Args:
        where: what the data came from, for the error's text.
        outputs: of the model for the first b samples.
        y: (n, ...) all targets, n >= b.
        loss: the loss.

    Raises:
        TaskError: they do not fit; what the user's loss raises passes as it is.
    """
    if not isinstance(outputs, Tensor) or outputs.ndim == 0 or len(outputs) > len(y):
        raise TaskError(
            f"{where}: the model gives {_describe(outputs)}, "
            "expected one tensor whose first dimension is the sample"
        )
    if loss is default_loss:
        _check_default_loss(where, outputs, y)
    value: Any = loss(outputs, y[: len(outputs)])
    if not isinstance(value, Tensor) or value.numel() != 1:
        raise TaskError(f"loss() gives {_describe(value)}, expected a tensor with one number")
    if not value.requires_grad:
        raise TaskError("loss() gives a number that does not depend on the parameters")


def _check_default_loss(where: str, outputs: Tensor, y: Tensor) -> None:
    shape = (len(y), *outputs.shape[1:])
    if y.is_floating_point():
        if y[:1].numel() != outputs[:1].numel():
            raise TaskError(
                f"{where}: y has floating targets of shape {tuple(y.shape)}, the model gives "
                f"outputs of shape {shape}, expected equally many per row (classes are integers)"
            )
        return
    if outputs.ndim < 2 or tuple(y.shape) != (shape[0], *shape[2:]):
        raise TaskError(
            f"{where}: y has classes of shape {tuple(y.shape)}, the model gives outputs of shape "
            f"{shape}, expected one class per row and one output per class"
        )
    if (top := int(y.max())) >= outputs.shape[1]:
        raise TaskError(
            f"{where}: y has class {top}, the model gives {outputs.shape[1]} outputs: "
            f"classes must be 0 .. {outputs.shape[1] - 1}"
        )


def _describe(value: Any) -> str:
    """A value's type, and its shape if it is a tensor, for error messages."""
    shape = f" of shape {tuple(value.shape)}" if isinstance(value, Tensor) else ""
    return f"{type(value).__name__}{shape}"
