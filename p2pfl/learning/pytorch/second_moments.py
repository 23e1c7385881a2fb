"""The second moments of a torch optimizer, for `core/update/moments.py`.

Any optimizer that keeps `exp_avg_sq` and `exp_avg` in the shape of its parameters has them: Adam,
AdamW, NAdam, RAdam and their like. Those of private parameters are never read. They stay on their
device, and only their means cross the bus.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.parameters import Vector
from p2pfl.core.update.moments import SharedMoments, Tile, split
from p2pfl.learning.pytorch import bus
from p2pfl.learning.pytorch.weights import ModuleWeights


class _Piece(NamedTuple):
    """The moments of the tile at this place in a list; `rows` is a view of those that it is in."""

    place: int
    rows: Tensor
    columns: slice
    bias_correction: float

    def matrix(self) -> Tensor:
        """Return the rows, each flat; that is a copy in a memory format such as channels last."""
        return self.rows.reshape(len(self.rows), -1)


class AdamMoments:
    """The `SecondMoments` of these parameters.

    Args:
        optimizers: returns the present ones; of two with a parameter, the later counts.
    """

    def __init__(
        self, optimizers: Callable[[], Sequence[Any]], parameters: Sequence[Tensor]
    ) -> None:
        self._optimizers = optimizers
        self._parameters = parameters

    def means(self, tiles: Sequence[Tile]) -> Vector:
        """Return the bias-corrected means; NaN for parameters that have no moments."""
        out = np.full(sum(tile.size for tile in tiles), np.nan, np.float32)
        parts, pieces = split(out, tiles), list(self._pieces(tiles))
        seconds = (one.matrix()[:, one.columns] for one in pieces)
        sums = bus.download(
            [one.sum(axis, dtype=torch.float32) for one in seconds for axis in (1, 0)]
        )
        for piece, rows, columns in zip(pieces, sums[::2], sums[1::2], strict=True):
            parts[piece.place][: rows.size] = rows / (columns.size * piece.bias_correction)
            parts[piece.place][rows.size :] = columns / (rows.size * piece.bias_correction)
        return out

    def mix(self, tiles: Sequence[Tile], factors: Vector, shares: Sequence[float]) -> None:
        """Leave out the parameters that have no moments."""
        pieces = list(self._pieces(tiles))
        sizes = [n for tile in tiles for n in (tile.height, tile.size - tile.height)]
        kinds = {(one.rows.device, one.rows.dtype) for one in pieces}
        on = {kind: torch.split(torch.from_numpy(factors).to(*kind), sizes) for kind in kinds}
        for piece in pieces:
            place, matrix = piece.place, piece.matrix()
            rows, columns = on[matrix.device, matrix.dtype][2 * place : 2 * place + 2]
            share, second = shares[place], matrix[:, piece.columns]
            second.addr_(rows, columns, beta=1 - share, alpha=share * piece.bias_correction)
            if matrix.data_ptr() != piece.rows.data_ptr():
                piece.rows.copy_(matrix.view(piece.rows.shape))

    def _pieces(self, tiles: Sequence[Tile]) -> Iterator[_Piece]:
        owners = {
            id(parameter): (optimizer, group)
            for optimizer in self._optimizers()
            for group in optimizer.param_groups
            for parameter in group["params"]
        }
        found = []
        for place, tile in enumerate(tiles):
            parameter = self._parameters[tile.array]
            optimizer, group = owners.get(id(parameter), (None, {}))
            state = getattr(optimizer, "state", {}).get(parameter, {})
            first, second = state.get("exp_avg"), state.get("exp_avg_sq")
            is_dense = _is_dense(first, parameter) and _is_dense(second, parameter)
            if is_dense and second.numel() and "betas" in group:
                rows = (second.detach() if second.ndim else second.detach()[None])[tile.rows]
                count = state.get("step", group.get("step", 0))
                found.append((place, rows, group["betas"][1], count))
        # a fused optimizer counts its steps on the accelerator, where each read would wait
        far = [count for *_, count in found if isinstance(count, Tensor) and not count.is_cpu]
        counts = {id(one): count.item() for one, count in zip(far, bus.download(far), strict=True)}
        for place, rows, beta, count in found:
            if steps := float(counts.get(id(count), count)):
                yield _Piece(place, rows, tiles[place].columns, 1 - float(beta) ** steps)


def shared_moments(
    optimizers: Callable[[], Sequence[Any]], weights: ModuleWeights
) -> SharedMoments | None:
    """Return what shares the moments of these weights; None unless an optimizer is Adam's kin."""
    if not any("betas" in group for one in optimizers() for group in one.param_groups):
        return None
    parameters = weights.parameters()
    return SharedMoments(AdamMoments(optimizers, parameters), [one.shape for one in parameters])


def _is_dense(moment: Any, parameter: Tensor) -> bool:
    """False for factored and quantized moments."""
    return (
        type(moment) is Tensor
        and moment.shape == parameter.shape
        and moment.is_floating_point()
        and moment.layout == torch.strided
    )
