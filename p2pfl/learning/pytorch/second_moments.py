"""The second moments of a torch optimizer, for `core/update/moments.py`.

Any optimizer that keeps `exp_avg_sq` and `exp_avg` in the shape of its parameters has them: Adam,
AdamW, NAdam, RAdam and their like. Those of private parameters are never read.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.parameters import Vector
from p2pfl.core.update.moments import SharedMoments
from p2pfl.learning.pytorch.weights import ModuleWeights


class _Piece(NamedTuple):
    """The values of one parameter within a slice: their place in it, and views of their moments."""

    at: slice
    first: Tensor
    second: Tensor
    bias_correction: float


class AdamMoments:
    """The `SecondMoments` of these parameters, which begin the layout.

    Args:
        optimizers: returns the optimizers, which a learner may replace.
    """

    def __init__(
        self, optimizers: Callable[[], Sequence[Any]], parameters: Sequence[Tensor]
    ) -> None:
        self._optimizers = optimizers
        self._parameters = parameters
        self._ends = list(accumulate(parameter.numel() for parameter in parameters))
        self._owners = {
            id(parameter): (number, index)
            for number, optimizer in enumerate(optimizers())
            for index, group in enumerate(optimizer.param_groups)
            for parameter in group["params"]
        }

    def read(self, at: slice) -> Vector:
        """Return the bias-corrected moments; NaN for parameters that have none."""
        out = np.full(at.stop - at.start, np.nan, np.float32)
        for piece in self._pieces(at):
            out[piece.at] = piece.second.float().cpu().numpy() / piece.bias_correction
        return out

    def average(self, at: slice, theirs: Vector) -> None:
        """Average, but lower no moment so far that the next step would exceed the learning rate."""
        for place, first, second, bias_correction in self._pieces(at):
            own = second.float()
            mean = torch.from_numpy(theirs[place]).to(own.device) * bias_correction
            mean.add_(own).mul_(0.5)
            least = first.float().square().mul_(bias_correction).minimum(own)
            mean = mean.maximum(least).to(second.dtype)
            second.copy_(mean.where(mean.isfinite(), second))

    def _pieces(self, at: slice) -> Iterator[_Piece]:
        optimizers = self._optimizers()
        for index in range(bisect_right(self._ends, at.start), len(self._parameters)):
            parameter = self._parameters[index]
            begin = self._ends[index] - parameter.numel()
            if begin >= at.stop:
                return
            # a parameter that is added later gets a group at the end
            number, group_index = self._owners.get(id(parameter), (0, -1))
            optimizer = optimizers[number]
            state = getattr(optimizer, "state", {}).get(parameter, {})
            first = state.get("exp_avg")
            second = state.get("exp_avg_sq")
            if not (_is_dense(first, parameter) and _is_dense(second, parameter)):
                continue
            group = optimizer.param_groups[group_index]
            steps = float(state.get("step", group.get("step", 0)))
            if not steps or "betas" not in group:
                continue
            low = max(at.start, begin)
            high = min(at.stop, self._ends[index])
            inside = slice(low - begin, high - begin)
            yield _Piece(
                slice(low - at.start, high - at.start),
                first.detach().view(-1)[inside],
                second.detach().view(-1)[inside],
                1 - float(group["betas"][1]) ** steps,
            )


def shared_moments(
    optimizers: Callable[[], Sequence[Any]], weights: ModuleWeights
) -> SharedMoments | None:
    """Return what shares the moments of these weights; None unless an optimizer is Adam's kin."""
    if not any("betas" in group for one in optimizers() for group in one.param_groups):
        return None
    return SharedMoments(AdamMoments(optimizers, weights.parameters()), weights.layout.size)


def _is_dense(moment: Any, parameter: Tensor) -> bool:
    """False for factored and quantized moments, and for memory formats such as channels last."""
    return (
        type(moment) is Tensor
        and moment.shape == parameter.shape
        and moment.is_floating_point()
        and moment.is_contiguous()
    )
