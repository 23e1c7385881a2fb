"""Vectorised training of many copies of one torch module.

`torch.func.vmap` makes of a module's step one over a stack of models. Its operations are recorded
once and compiled to one program of TorchScript, which is as fast as stacked arithmetic written by
hand and leaves Python's global lock to the event loop from the beginning of a step to its end.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from p2pfl.core.parameters import Vector, chunks
from p2pfl.learning.batched import STACK_MIN, Job, step_ranges
from p2pfl.learning.task import Prepared
from p2pfl.learning.torch_learner import accuracy_of, tensors


def can_be_stacked(module: nn.Module) -> bool:
    """Whether a module has neither state besides its weights nor frozen ones."""
    return not any(True for _ in module.buffers()) and all(
        parameter.requires_grad for parameter in module.parameters()
    )


class TorchStack:
    """A `batched.Stack` for torch modules without random layers or buffers.

    Args:
        parts: model, data and loss.
        size: models at once, at most.
    """

    def __init__(self, parts: Prepared, size: int) -> None:
        self._task, self._size = parts.task, size
        self._module = copy.deepcopy(parts.model).requires_grad_(False)
        self._eval_module = copy.deepcopy(self._module).eval()
        named = dict(self._module.named_parameters())
        self._names, self._shapes = list(named), [p.shape for p in named.values()]
        linear = {id(m.weight) for m in self._module.modules() if isinstance(m, nn.Linear)}
        self._is_linear = [id(p) in linear for p in named.values()]
        self._data, self._test = tensors(parts.train), tensors(parts.test)
        self._programs: dict[int, Callable[..., Tensor]] = {}

    def train(self, jobs: Sequence[Job]) -> None:
        """Run the jobs, which are sorted by descending number of steps."""
        torch.set_num_threads(1)  # of this thread: the matrices are small
        filled = [*jobs, *[jobs[0]] * (self._program_size(len(jobs)) - len(jobs))]
        rows = np.zeros((len(jobs[0].rows), len(filled), self._task.batch_size), np.int64)
        share = np.zeros(rows.shape[1:], np.float32)
        for at, job in enumerate(filled):
            steps, batch = job.rows.shape
            rows[:steps, at, :batch], share[at, :batch] = job.rows, 1 / batch
        weights = self._stack_parameters([job.weights for job in filled])
        momentum = self._stack_parameters([job.momentum for job in filled])
        picked, shares = torch.from_numpy(rows), torch.from_numpy(share)
        losses = torch.empty(rows.shape[:2])
        for begin, end, n in step_ranges(jobs):
            size = self._program_size(n)
            step, state = self._program(size), [part[:size] for part in (*weights, *momentum)]
            for k in range(begin, end):
                losses[k, :size] = step(picked[k, :size], shares[:size], *self._data, *state)
            over = [at for at in range(n) if len(jobs[at].rows) == end]
            ended = torch.cat([part[over].flatten(1) for part in weights], 1).numpy()
            for at, vector in zip(over, ended, strict=True):
                jobs[at].delta = vector - jobs[at].weights
                jobs[at].losses = losses[:end, at].numpy()

    def accuracy(self, weights: NDArray[np.float32]) -> NDArray[np.float64]:
        """Test accuracy of each row of (n, d) weights: (n,), NaN if the task has no classes."""
        x, y = self._test
        share = vmap(lambda own: accuracy_of(self._outputs(self._eval_module, own, x), y))
        with torch.no_grad():
            parts = [
                share(self._stack_parameters(list(weights[at])))
                for at in chunks(len(weights), STACK_MIN)
            ]
        found: NDArray[np.float64] = torch.cat(parts).double().numpy()
        return found

    def _step(self, rows: Tensor, share: Tensor, x: Tensor, y: Tensor, *state: Tensor) -> Tensor:
        """A local step of n models, in place; their losses before it, (n,).

        Args:
            rows: (n, b) samples.
            share: (n, b) how much each counts; they sum to 1.
            x, y: all samples.
            state: the parameters of the models, each (n, ...), then the same of their momentum.
        """
        weights, momentum = state[: len(self._names)], state[len(self._names) :]
        rate, decay = self._task.learning_rate, self._task.weight_decay
        inputs = x.index_select(0, rows.flatten()).view(*rows.shape, *x.shape[1:])
        targets = y.index_select(0, rows.flatten()).view(*rows.shape, *y.shape[1:])
        with torch.enable_grad():
            leaves = [part.detach().requires_grad_() for part in weights]
            losses = vmap(self._loss)(leaves, inputs, targets, share)
            gradients = torch.autograd.grad(losses.sum(), leaves)
        for part, gradient, push in zip(weights, gradients, momentum, strict=True):
            if decay:
                part.mul_(1 - rate * decay)
            part.sub_(gradient, alpha=rate).sub_(push, alpha=rate)
        return losses.detach()

    def _loss(self, weights: list[Tensor], x: Tensor, y: Tensor, share: Tensor) -> Tensor:
        """The weighted mean loss of one model."""
        outputs = self._outputs(self._module, weights, x)
        if self._task.loss is not None:
            return self._task.loss(outputs, y)  # type: ignore[no-any-return]
        if y.is_floating_point():
            each = (outputs - y.reshape(outputs.shape)).square()
        else:
            each = nn.functional.cross_entropy(outputs, y, reduction="none")
        return (each.reshape(len(share), -1).mean(1) * share).sum()

    def _outputs(self, module: nn.Module, weights: list[Tensor], x: Tensor) -> Tensor:
        """The forward pass of one model with these weights."""
        named = dict(zip(self._names, weights, strict=True))
        return functional_call(module, named, (x,))  # type: ignore[no-any-return]

    def _program(self, size: int) -> Callable[..., Tensor]:
        """The step function for a stack of `size` models, compiled on first use."""
        if size not in self._programs:
            width = self._task.batch_size
            example = (
                torch.zeros(size, width, dtype=torch.int64),
                torch.full((size, width), 1 / width),
                *self._data,
                *(part.zero_() for part in (*self._allocate(size), *self._allocate(size))),
            )
            self._programs[size] = compile_step(self._step, example)
        return self._programs[size]

    def _program_size(self, models: int) -> int:
        """The smallest size that holds so many: `size`, or a half, a fourth of it, and so on."""
        size = self._size
        while size // 2 >= models:
            size //= 2
        return size

    def _allocate(self, n: int) -> list[Tensor]:
        """Uninitialised parameters of n models, each (n, ...).

        The memory is torch's, because the rounding of matrix products depends on alignment. Weights
        of linear layers are stored transposed, like their gradients, so updates are contiguous.
        """
        return [
            torch.empty(n, *reversed(shape)).mT if is_linear else torch.empty(n, *shape)
            for shape, is_linear in zip(self._shapes, self._is_linear, strict=True)
        ]

    def _stack_parameters(self, vectors: Sequence[Vector]) -> list[Tensor]:
        """Copy n flat vectors into stacked parameters, each (n, ...)."""
        parts, start = self._allocate(len(vectors)), 0
        for part, shape in zip(parts, self._shapes, strict=True):
            stop = start + shape.numel()
            np.stack([vector[start:stop].reshape(shape) for vector in vectors], out=part.numpy())
            start = stop
        return parts


# --- compiling ----------------------------------------------------------------------------------


class _Recorder(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Records each operation with its arguments and result, which keeps their ids unique."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.operations: list[tuple[Callable[..., Any], Any, Any]] = []

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # skipping it would import it, which takes longer than many a run

    def __torch_dispatch__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = function(*args, **(kwargs or {}))
        self.operations.append((function, (args, kwargs or {}), result))
        return result


def compile_step(
    function: Callable[..., Tensor], example: Sequence[Tensor]
) -> Callable[..., Tensor]:
    """Trace a function of tensors to TorchScript, for arguments shaped like the example.

    TorchScript cannot look into `vmap` and gradients, but it can follow the operations that these
    come down to. A function with an operation that it does not know is given back as it is.
    """
    with _Recorder() as recorder:
        result = function(*example)

    def replay(*arguments: Tensor) -> Tensor:
        known = {id(one): other for one, other in zip(example, arguments, strict=True)}

        def present(value: Any) -> Any:
            return known.get(id(value), value)

        for operation, given, gave in recorder.operations:
            args, kwargs = pytree.tree_map(present, given)
            now = operation(*args, **kwargs)
            known |= zip(map(id, pytree.tree_leaves(gave)), pytree.tree_leaves(now), strict=True)
        return known[id(result)]

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # deprecated, and nothing else frees Python's lock
        try:
            trace: Callable[..., Callable[..., Tensor]] = torch.jit.trace
            return trace(replay, example, check_trace=False)
        except RuntimeError:
            return function
