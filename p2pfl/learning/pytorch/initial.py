"""Makes what `model()` draws equal on all nodes of a swarm."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from p2pfl.learning.pytorch.device import seeded
from p2pfl.learning.seeding import numpy_seeded


@contextmanager
def common_draws(seed: int, *, is_exact: bool = False) -> Iterator[None]:
    """Seed torch inside the block, and numpy's global generator unless the task has seeded it.

    Other generators cannot be reached; what they draw is compared instead, see `settings.py`.

    Args:
        seed: of the swarm.
        is_exact: uniform values must be equal bit for bit, as a frozen `lora_A` is hashed.
    """
    with ExitStack() as stack:
        stack.enter_context(numpy_seeded(seed))
        if is_exact and not _rounds_once():
            stack.enter_context(_FusedUniform())  # type: ignore[no-untyped-call]
        stack.enter_context(seeded(seed))
        torch.manual_seed(seed)  # reaches every accelerator too, without starting one
        yield


def _fused(unit: Tensor, low: float, high: float) -> Tensor:
    """Scale float32 values from [0, 1) to [low, high) with one rounding; float64 is exact here."""
    start, end = torch.tensor([low, high], dtype=torch.float32, device="cpu").unbind()
    return (unit.double() * (end - start).double() + start.double()).float()


def _rounds_once() -> bool:
    """Whether this processor's kernel for `uniform_` fuses its multiplication and addition."""

    def drawn(low: float, high: float) -> Tensor:
        values = torch.empty(256, dtype=torch.float32, device="cpu")
        return values.uniform_(low, high, generator=torch.Generator().manual_seed(0))

    return torch.equal(drawn(-0.3, 0.3), _fused(drawn(0, 1), -0.3, 0.3))


class _FusedUniform(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Gives `uniform_` the results that it has on processors with fused multiply-add."""

    def __torch_dispatch__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        options = kwargs or {}
        is_uniform = func is torch.ops.aten.uniform_.default
        if not (is_uniform and args[0].is_cpu and args[0].dtype == torch.float32):
            return func(*args, **options)
        tensor, *bounds = args
        low = bounds[0] if bounds else 0.0
        high = bounds[1] if len(bounds) > 1 else 1.0
        return tensor.copy_(_fused(func(tensor, 0.0, 1.0, **options), low, high))
