"""Lends parameters as one flat tensor of float32, on their device, between two steps.

What 16 bits round away is kept as a *rest*. Otherwise a small update would be lost, and the member
would send its negative. Parameters in float32 need no rest, so their flat copy lives only while
the memory of a step's activations is free.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.model.products import Product
from p2pfl.learning.data.loader import as_tensor

_WORK_COPIES = 4
"""Of the largest parameter in float32."""


class FlatParameters:
    """Of parameters that `can_be_flat`; use it outside of inference mode.

    Args:
        rest: (d,) float32, what their type has rounded away so far.
    """

    def __init__(self, parameters: Sequence[Tensor], rest: Vector | None) -> None:
        self.device = parameters[0].device
        self._parameters = parameters
        self._shapes = [one.shape for one in parameters]
        self._sizes = [one.numel() for one in parameters]
        self._is_exact = all(one.dtype == torch.float32 for one in parameters)
        self.size = sum(self._sizes)
        self._rest = None if rest is None else as_tensor(rest[: self.size]).to(self.device)

    def add_rest_to(self, values: Vector) -> None:
        """Change (d,) float32 in place."""
        if self._rest is not None:
            values[: self.size] += self._rest.cpu().numpy()

    @contextmanager
    def lent(self) -> Iterator[Tensor]:
        """Give the parameters plus the rest; changes stay, unless the block fails."""
        flat, views = self._gathered()
        yield flat
        self._write(views)
        if not self._is_exact:
            self._keep_rest(flat, views)

    def write(self, values: Tensor) -> None:
        """Overwrite the parameters with (d,) float32, and leave the rest."""
        self._write(self._views(values))

    def set_offset_aside(self, target: Tensor) -> None:
        """Set the parameters to (d,) float32; the rest takes the offset, so the sum stays."""
        flat, views = self._gathered()
        self.write(target)
        self._keep_rest(flat, views)

    def add_offset_back(self) -> None:
        """Move as much of the rest into the parameters as their type can hold."""
        if self._rest is not None:
            with self.lent():
                pass

    @torch.no_grad()
    def _gathered(self) -> tuple[Tensor, list[Tensor]]:
        flat, self._rest = self._rest, None
        if flat is None:
            flat = torch.empty(self.size, dtype=torch.float32, device=self.device)
            torch._foreach_copy_(views := self._views(flat), [*self._parameters])
        else:
            torch._foreach_add_(views := self._views(flat), [*self._parameters])
        return flat, views

    @torch.no_grad()
    def _write(self, views: list[Tensor]) -> None:
        torch._foreach_copy_([*self._parameters], views)

    @torch.no_grad()
    def _keep_rest(self, flat: Tensor, views: list[Tensor]) -> None:
        torch._foreach_sub_(views, [*self._parameters])
        self._rest = flat

    def _views(self, flat: Tensor) -> list[Tensor]:
        parts = flat.split_with_sizes(self._sizes)
        return [part.view(shape) for part, shape in zip(parts, self._shapes, strict=True)]


def can_be_flat(parameters: Sequence[Tensor]) -> bool:
    """Whether they lie on one device, and float32 holds them."""
    device = parameters[0].device
    return all(one.device == device and one.element_size() <= 4 for one in parameters)


def needed_bytes(parameters: Sequence[Tensor]) -> int:
    """Return what their device needs for a mirror, the rest, and a copy of them."""
    size, work = sum(one.numel() for one in parameters), max(one.numel() for one in parameters)
    is_exact = all(one.dtype == torch.float32 for one in parameters)
    copy = (
        0 if is_exact else sum(one.nbytes for one in parameters)
    )  # else it takes the rest's place
    return 4 * (2 * size + _WORK_COPIES * work) + copy


def add_product(product: Product, values: Vector) -> None:
    """As `Product.add_to`, in half the time: numpy cannot add a product without storing it."""
    left = torch.from_numpy(product.left * product.steps[:, None])
    right = torch.from_numpy(product.right.astype(np.float32))
    torch.from_numpy(values).view(product.matrix.rows, -1).addmm_(left.T, right)
