"""The passes of `epochs/rules/local/pieces.py` over parameters on an accelerator, or in 16 bits.

A *mirror* of the common model lies beside them and gets the same updates, so only those cross the
bus. Nothing relies on its bits, since the exact model stays on the host. What 16 bits round away is
kept as a *rest*. Otherwise a small update would be lost, and the member would send its negative.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.parameters import Vector, chunks
from p2pfl.epochs.rules.local.factors import Sketch
from p2pfl.epochs.rules.local.pieces import overlaps
from p2pfl.epochs.rules.model.common import NO_MOVE, UNIT, Move
from p2pfl.epochs.rules.model.products import Factor, MatrixPlace, Product
from p2pfl.learning.data.loader import as_tensor
from p2pfl.learning.pytorch.arrays import overwrite
from p2pfl.learning.pytorch.bus import download, free_bytes, upload

_SEARCHED_AT_ONCE = 1 << 24
"""This bounds the memory, and float32 holds such places exactly."""
_WORK_COPIES = 4
"""Of the largest parameter in float32."""


class _Term(NamedTuple):
    """What one move adds to one parameter: (places, values), or (left, steps, right)."""

    tensors: list[Tensor]
    times: float

    def add_to(self, flat: Tensor, times: float) -> None:
        match self.tensors:
            case at, values:
                flat.index_add_(0, at.long(), values * times)
            case left, steps, right:
                matrix = flat.view(left.shape[1], right.shape[1])
                matrix.addmm_(left.T.float() * steps, right.float(), alpha=times)

    def add_as_common(self, flat: Tensor) -> None:
        """Round as `CommonModel` does, which gives its bits for weights below 4."""
        match self.tensors:
            case at, _:
                flat[at.long()] = flat[at.long()].div_(UNIT).round_().mul_(UNIT)
            case _:
                flat.div_(UNIT).round_().mul_(UNIT)
        self.add_to(flat, 1.0)


class Mirrored:
    """The `TrainedWeights` of parameters that `can_mirror`; use it outside of inference mode.

    Args:
        rest: (d,) float32, what their type has rounded away so far.
    """

    def __init__(self, parameters: Sequence[Tensor], rest: Vector | None) -> None:
        self._parameters = parameters
        self._device = parameters[0].device
        self._sizes = [one.numel() for one in parameters]
        self._starts = [0, *accumulate(self._sizes)]
        self.size = self._starts[-1]
        self._mirror: list[Tensor] | None = None
        self._rests: dict[int, Tensor] = {}
        if rest is not None:
            self._rests = dict(enumerate(self._uploaded(rest)))

    @property
    def has_mirror(self) -> bool:
        """False on the CPU, and until the next update after `forget_common`."""
        return self._mirror is not None

    def forget_common(self) -> None:
        """Take note that the common model may change by something other than updates."""
        self._mirror = None

    def add_rest_to(self, values: Vector) -> None:
        """Change (d,) float32 in place."""
        for index, rest in self._rests.items():
            values[self._starts[index] : self._starts[index + 1]] += rest.cpu().numpy()

    def write_common(self, moves: Sequence[Move]) -> None:
        """Overwrite the parameters with the mirror plus these moves."""
        assert self._mirror is not None
        for parameter, flat in zip(self._parameters, self._plus(self._mirror, moves), strict=True):
            overwrite(parameter.detach(), flat.view(parameter.shape))

    def _plus(self, common: Sequence[Tensor], moves: Sequence[Move]) -> Iterator[Tensor]:
        terms = self._terms([(move, 1.0) for move in moves])
        for index, values in enumerate(common):
            flat = values.clone()
            for term in terms.get(index, ()):
                term.add_as_common(flat)
            yield flat

    def set_offset_aside(self, common: Vector, pending: Move, moves: Sequence[Move]) -> None:
        """Set the parameters to the common model; the rest takes the offset, so z is unchanged."""
        if self._mirror is None:
            targets = self._plus(self._uploaded(common), [pending])
        else:
            targets = self._plus(self._mirror, moves)
        for index, target in enumerate(targets):
            parameter, z = self._parameters[index].detach(), self._read(index).clone()
            parameter.copy_(target.view(parameter.shape))
            self._rests[index] = z.sub_(parameter.reshape(-1))

    def add_offset_back(self) -> None:
        """Move as much of the rest into the parameters as their type can hold."""
        for index in list(self._rests):
            self._write(index, self._read(index))

    def add(self, *moves: Move, own: Move = NO_MOVE, times: float = 0.0) -> None:
        """See `TrainedWeights`."""
        for index, terms in self._terms([(own, times), *((move, 1.0) for move in moves)]).items():
            flat = self._read(index)
            for term in terms:
                term.add_to(flat, term.times)
                if self._mirror is not None:
                    term.add_as_common(self._mirror[index])
            self._write(index, flat)

    def add_dense(self, values: Vector) -> None:
        """See `TrainedWeights`."""
        self.forget_common()
        for index, part in enumerate(self._uploaded(values)):
            self._write(index, self._read(index).add_(part))

    def norms(self, common: Vector) -> tuple[float, float]:
        """See `TrainedWeights`."""
        norm, mirror = torch.linalg.vector_norm, self._mirror_of(common)
        moved = [norm(self._read(index) - theirs) for index, theirs in enumerate(mirror)]
        movement, weights = download([norm(torch.stack(x)) for x in (moved, [*map(norm, mirror)])])
        return float(movement), float(weights)

    def sample(self, common: Vector, spans: Sequence[slice], stride: int, offset: int) -> Vector:
        """See `TrainedWeights`."""
        mirror, parts = self._mirror_of(common), []
        for index, inside, at in overlaps(self._starts, spans):
            places = slice(inside.start + (offset - at.start) % stride, inside.stop, stride)
            parts.append(self._read(index, places) - mirror[index][places])
        return np.concatenate(download(parts))

    def above(self, common: Vector, spans: Sequence[slice], threshold: float) -> Move:
        """See `TrainedWeights`."""
        mirror, places, moves = self._mirror_of(common), [], []
        for group in _groups(spans):
            parts = overlaps(self._starts, group)
            moved = torch.cat([self._read(index, at) - mirror[index][at] for index, at, _ in parts])
            found = (moved.abs() < threshold).logical_not_().nonzero()[:, 0]
            within, values = download([found.float(), moved[found]])
            ends = np.cumsum([at.stop - at.start for at in group])
            shifts = np.array([at.stop for at in group]) - ends
            places.append(within.astype(np.int64) + shifts[np.searchsorted(ends, within, "right")])
            moves.append(values)
        return Move(np.concatenate(places), np.concatenate(moves))

    def sketches(self, common: Vector, probes: Mapping[MatrixPlace, Factor]) -> list[Sketch]:
        """See `TrainedWeights`."""
        mirror = self._mirror_of(common)
        parts: list[Tensor] = []
        for matrix, right in zip(probes, upload([*probes.values()], self._device), strict=True):
            index = self._index_of(matrix)
            moved = (self._read(index) - mirror[index]).view(matrix.rows, matrix.columns)
            # the program's autocast leaves products in place alone
            image = moved.new_zeros(len(right), matrix.rows).addmm_(right.float(), moved.T)
            parts += image, moved.new_zeros(right.shape).addmm_(image, moved)
        arrays = download(parts)
        return list(map(Sketch, arrays[::2], arrays[1::2], strict=False))

    def _terms(self, moves: Sequence[tuple[Move, float]]) -> dict[int, list[_Term]]:
        """Put moves on the device, and sort them by parameter."""
        parts: list[tuple[int, float, Sequence[NDArray[Any]]]] = []
        for move, times in moves:
            parts += [(self._index_of(one.matrix), times, one[1:]) for one in move.products]
            for index, (first, last) in enumerate(pairwise(np.searchsorted(move.at, self._starts))):
                if first < last:
                    at = (move.at[first:last] - self._starts[index]).astype(np.int32)
                    parts.append((index, times, (at, move.values[first:last])))
        tensors = iter(upload([one for *_, arrays in parts for one in arrays], self._device))
        terms: dict[int, list[_Term]] = {}
        for index, times, arrays in parts:
            terms.setdefault(index, []).append(_Term([next(tensors) for _ in arrays], times))
        return terms

    def _read(self, index: int, at: slice = slice(None)) -> Tensor:
        """Return flat float32, in the parameter's own memory where that can be."""
        flat = self._parameters[index].detach().reshape(-1)[at].float()
        return flat + self._rests[index][at] if index in self._rests else flat

    def _write(self, index: int, flat: Tensor) -> None:
        parameter = self._parameters[index].detach()
        if flat.data_ptr() != parameter.data_ptr():
            parameter.copy_(flat.view(parameter.shape))
        self._rests.pop(index, None)
        if parameter.dtype != torch.float32:
            self._rests[index] = flat.sub_(parameter.reshape(-1))

    def _mirror_of(self, common: Vector) -> list[Tensor]:
        if self._device.type == "cpu":
            return self._uploaded(common)  # views of the model itself
        if self._mirror is None:
            self._mirror = self._uploaded(common)
        return self._mirror

    def _uploaded(self, values: Vector) -> list[Tensor]:
        parts = as_tensor(values[: self.size]).split_with_sizes(self._sizes)
        return [one.to(self._device) for one in parts]

    def _index_of(self, matrix: MatrixPlace) -> int:
        return next(overlaps(self._starts, [matrix.span]))[0]


def can_mirror(parameters: Sequence[Tensor]) -> bool:
    """Whether they lie on one device, and float32 holds them."""
    device = parameters[0].device
    return all(one.device == device and one.element_size() <= 4 for one in parameters)


def lacking_bytes(parameters: Sequence[Tensor]) -> float:
    """Return how much more their device would need for the mirror, the rest, and a copy of them."""
    values = [one.numel() * (1 if one.dtype == torch.float32 else 2) for one in parameters]
    work = _WORK_COPIES * max(one.numel() for one in parameters)
    needed = 4 * (sum(values) + work) + sum(one.nbytes for one in parameters)
    return max(needed - free_bytes(parameters[0].device), 0)


def add_product(product: Product, values: Vector) -> None:
    """As `Product.add_to`, in half the time: numpy cannot add a product without storing it."""
    left = torch.from_numpy(product.left * product.steps[:, None])
    right = torch.from_numpy(product.right.astype(np.float32))
    torch.from_numpy(values).view(product.matrix.rows, -1).addmm_(left.T, right)


def _groups(spans: Sequence[slice]) -> Iterator[list[slice]]:
    group: list[slice] = []
    size = 0
    for span in spans:
        for at in chunks(span.stop - span.start, _SEARCHED_AT_ONCE):
            if size + at.stop - at.start > _SEARCHED_AT_ONCE:
                yield group
                group, size = [], 0
            group.append(slice(span.start + at.start, span.start + at.stop))
            size += at.stop - at.start
    yield group
