"""Vectorised training of many copies of one torch module.

`torch.func.vmap` makes of a module's step one over a stack of models. Its operations are recorded
once and compiled to one program of TorchScript, which is as fast as stacked arithmetic written by
hand and leaves Python's global lock to the event loop from the first step of a batch to its last.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from p2pfl.core.parameters import Vector, chunks
from p2pfl.learning.data.loader import tensors_of
from p2pfl.learning.simulated.jobs import STACK_MIN, Job, add_flows, step_ranges
from p2pfl.learning.task_type import Task
from p2pfl.learning.validation import Arrays


def can_be_stacked(module: nn.Module) -> bool:
    """Whether a module has neither state besides its weights nor frozen ones."""
    return not list(module.buffers()) and all(p.requires_grad for p in module.parameters())


class TorchStack:
    """A `batched.Stack` for torch modules without random layers or buffers.

    Args:
        task, module, train, test: loss, model and data.
        size: models at once, at most.
    """

    def __init__(
        self, task: Task, module: nn.Module, train: Arrays, test: Arrays, size: int
    ) -> None:
        self._task, self._size = task, size
        self._module = copy.deepcopy(module).requires_grad_(False)
        self._eval_module = copy.deepcopy(self._module).eval()
        named = dict(self._module.named_parameters())
        self._names, self._shapes = list(named), [list(p.shape) for p in named.values()]
        self._data, self._test = tensors_of(train), tensors_of(test)
        self._program = cache(self._compile)

    def train(self, jobs: Sequence[Job]) -> None:
        """Run the jobs, which are sorted by descending number of steps."""
        torch.set_num_threads(1)  # of this thread: the matrices are small
        filled = [*jobs, *[jobs[0]] * (self._program_size(len(jobs)) - len(jobs))]
        rows = np.zeros((len(jobs[0].rows), len(filled), self._task.batch_size), np.int64)
        share = np.zeros(rows.shape[1:], np.float32)
        for at, job in enumerate(filled):
            steps, batch = job.rows.shape
            rows[:steps, at, :batch], share[at, :batch] = job.rows, 1 / batch
        weights = _stacked([job.weights for job in filled])
        momentum = _stacked([job.momentum for job in filled])
        losses = np.empty(rows.shape[:2], np.float32)
        for begin, end, n in step_ranges(jobs):
            add_flows(jobs, weights, begin)
            size = self._program_size(n)
            given = rows[begin:end, :size], share[:size], weights[:size], momentum[:size]
            with torch.jit.optimized_execution(False):  # type: ignore[attr-defined]
                ended, lost = self._program(size)(*map(torch.from_numpy, given), *self._data)
            weights, losses[begin:end, :size] = ended.numpy(), lost.numpy()
            for at, job in enumerate(jobs[:n]):
                if len(job.rows) == end:
                    job.ended, job.losses = weights[at], losses[:end, at]

    def scores(self, weights: NDArray[np.float32]) -> NDArray[np.float64]:
        """Test loss and accuracy of each row of a classifier's (n, d) weights: (n, 2)."""
        x, y = self._test

        @vmap
        def score(own: list[Tensor]) -> Tensor:
            outputs = self._outputs(self._eval_module, own, x)
            losses = outputs.logsumexp(1) - outputs.gather(1, y[:, None])[:, 0]
            return torch.stack([losses.double(), (outputs.argmax(1) == y).double()]).mean(1)

        with torch.no_grad():
            parts = [
                score(self._split(torch.tensor(weights[at])))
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
        rate, decay = self._task.rate, self._task.weight_decay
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

    def _compile(self, size: int) -> Callable[..., tuple[Tensor, Tensor]]:
        """The training loop for a stack of `size` models."""
        width = self._task.batch_size
        flat = torch.zeros(size, sum(map(math.prod, self._shapes)))
        example = [
            torch.zeros(size, width, dtype=torch.int64),
            torch.full((size, width), 1 / width),
            *self._data,
            *self._split(flat),
            *self._split(flat),
        ]
        return _compile_loop(self._step, example, self._split, flat)

    def _program_size(self, models: int) -> int:
        """The smallest size that holds so many: `size`, or a half, a fourth of it, and so on."""
        size = self._size
        while size // 2 >= models:
            size //= 2
        return size

    def _split(self, flat: Tensor) -> list[Tensor]:
        """Copy (n, d) weights into stacked parameters, each (n, ...).

        The memory is torch's, because the rounding of matrix products depends on alignment.
        """
        parts = flat.split_with_sizes([math.prod(shape) for shape in self._shapes], 1)
        shaped = (part.view(-1, *shape) for part, shape in zip(parts, self._shapes, strict=True))
        return [part.clone(memory_format=torch.contiguous_format) for part in shaped]


def _stacked(vectors: Sequence[Vector]) -> NDArray[np.float32]:
    """`np.stack`, which would release Python's lock, and wait for it, once per vector."""
    joined = bytearray().join(vector.data for vector in vectors)
    return np.frombuffer(joined, np.float32).reshape(len(vectors), -1)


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


def _compile_loop(
    eager_step: Callable[..., Tensor],
    example: list[Tensor],
    eager_split: Callable[[Tensor], list[Tensor]],
    flat: Tensor,
) -> Callable[..., tuple[Tensor, Tensor]]:
    """Compile the loop over steps; it stays Python if TorchScript is gone or lacks an operation.

    Args:
        eager_step, example: `TorchStack._step`, and arguments of the right shapes.
        eager_split, flat: `TorchStack._split`, and such an argument.
    """
    replay, jit = _record(eager_step, example), cast(Any, torch.jit)
    step, split = replay, eager_split

    def loop(
        rows: Tensor, share: Tensor, start: Tensor, momentum: Tensor, x: Tensor, y: Tensor
    ) -> tuple[Tensor, Tensor]:
        weights = split(start)
        state = weights + split(momentum)
        losses = [step([batch, share, x, y] + state) for batch in rows.unbind()]  # noqa: RUF005
        ended = [part.reshape(len(start), -1) for part in weights]
        return torch.cat(ended, 1), torch.stack(losses)

    # deprecated, and nothing else frees Python's lock
    with warnings.catch_warnings(action="ignore"), suppress(RuntimeError, OSError, AttributeError):
        trace, script = jit._trace.trace, jit._script.script  # torch 2.16 has them only here
        step = trace(replay, (example,), check_trace=False)
        split = trace(eager_split, flat, check_trace=False)
        return script(loop)  # type: ignore[no-any-return]
    return loop


def _record(
    function: Callable[..., Tensor], example: list[Tensor]
) -> Callable[[list[Tensor]], Tensor]:
    """Reduce a function to its elementary operations: TorchScript cannot trace `vmap` or autograd.

    A gradient that is a matrix product is accumulated straight into its weights, and never stored.
    """
    with _Recorder() as recorder:
        result = function(*example)
    aten, changing = torch.ops.aten, {tensor.data_ptr() for tensor in example}
    products = {
        (gave.data_ptr(), gave.mT.shape, gave.mT.stride()): args
        for operation, (args, _), gave in recorder.operations
        if operation is aten.bmm.default and changing.isdisjoint(a.data_ptr() for a in args)
    }

    def fused(operation: Any, args: Any, kwargs: Any) -> tuple[Any, Any]:
        if operation is aten.sub_.Tensor and args[0].data_ptr() in changing:
            factors = products.get((args[1].data_ptr(), args[1].shape, args[1].stride()))
            if factors is not None:
                return _subtract_product, ((args[0], *factors), kwargs)
        return operation, (args, kwargs)

    program: list[Any] = [
        (*fused(operation, *given), gave) for operation, given, gave in recorder.operations
    ]

    def replay(arguments: list[Tensor]) -> Tensor:
        known = {id(one): other for one, other in zip(example, arguments, strict=True)}
        for operation, given, gave in program:
            args, kwargs = pytree.tree_map(lambda value: known.get(id(value), value), given)
            now = pytree.tree_leaves(operation(*args, **kwargs))
            known.update(zip(map(id, pytree.tree_leaves(gave)), now, strict=True))
        return known[id(result)]

    return replay


def _subtract_product(weights: Tensor, left: Tensor, right: Tensor, alpha: float = 1) -> Tensor:
    """weights -= alpha (left right)^T, for each model."""
    return weights.baddbmm_(right.mT, left.mT, alpha=-alpha)
