"""The second moments of a torch optimizer, for `core/update/moments.py`.

Any optimizer that keeps `exp_avg_sq` and `exp_avg` in the shape of its parameters has them: Adam,
AdamW, NAdam, RAdam and their like. Those of private parameters are never read.

The network's thread reads moments in the CPU's memory directly. It must not touch an accelerator,
so the thread that trains encodes the moments there, and publishes a copy of one byte a value.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cache, cached_property
from itertools import accumulate, chain, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.codecs import Bytes
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.update.moments import SharedMoments, decode, encode
from p2pfl.learning.pytorch import bus
from p2pfl.learning.pytorch.weights import ModuleWeights

_UNREAD_UPDATES_MAX = 32
"""A copy that nobody reads is renewed only so often, for the first peer that comes."""
_VALUES_AT_ONCE = 1 << 22


class _Piece(NamedTuple):
    """The values of one parameter within a slice: their place in it, and views of their moments."""

    at: slice
    first: Tensor
    second: Tensor
    bias_correction: float


class AdamMoments:
    """The `SecondMoments` of these parameters, which begin the layout.

    Args:
        optimizers: returns the present ones; of two with a parameter, the later counts.
    """

    def __init__(
        self, optimizers: Callable[[], Sequence[Any]], parameters: Sequence[Tensor]
    ) -> None:
        self._optimizers = optimizers
        self._parameters = parameters
        self._ends = list(accumulate(parameter.numel() for parameter in parameters))
        self._published: Bytes | None = None
        self._updates_until_copy = 0

    def read(self, at: slice) -> Vector:
        """Return the bias-corrected moments; NaN for parameters that have none."""
        self._updates_until_copy = 0
        if (codes := self._published) is None:
            out = np.full(at.stop - at.start, np.nan, np.float32)
        else:
            out = decode(codes[at])
            out = np.pad(out, (0, at.stop - at.start - len(out)), constant_values=np.nan)
        for piece in self._pieces(at, only_cpu=True):
            out[piece.at] = piece.second.float().numpy() / piece.bias_correction
        return out

    def publish(self) -> None:
        """Renew the copy of an accelerator's moments, if it was read; call it between steps."""
        self._updates_until_copy -= 1
        if self._updates_until_copy > 0 or all(one.is_cpu for one in self._parameters):
            return
        self._updates_until_copy = _UNREAD_UPDATES_MAX
        codes = np.zeros(self._ends[-1], np.uint8)
        for at in chunks(len(codes), _VALUES_AT_ONCE):
            for piece in self._pieces(at):
                codes[at][piece.at] = _download(piece.second.float() / piece.bias_correction)
        self._published = codes

    def average(self, at: slice, theirs: Vector) -> None:
        """Average, but lower no moment so far that the next step would exceed the learning rate."""
        for place, first, second, bias_correction in self._pieces(at):
            own = second.float()
            mean = _upload(theirs[place], own.device) * bias_correction
            mean.add_(own).mul_(0.5)
            least = first.float().square().mul_(bias_correction).minimum(own)
            mean = mean.maximum(least).to(second.dtype)
            is_whole = mean.is_cpu and mean.sum().isfinite()  # far faster than the masks
            second.copy_(mean if is_whole else mean.where(mean.isfinite(), second))

    def means(self) -> Vector:
        """Return the bias-corrected means of rows and columns, as Adafactor keeps them."""
        out = np.full(self._places[-1][-1].stop, np.nan, np.float32)
        parts = [
            (second.mean(axis, dtype=torch.float32), bias_correction, place)
            for second, bias_correction, places in self._matrices()
            for axis, place in zip((1, 0), places, strict=True)
        ]
        means = bus.download([mean for mean, _, _ in parts])
        for mean, (_, bias_correction, place) in zip(means, parts, strict=True):
            out[place] = mean / bias_correction
        return out

    def mix_means(self, theirs: Vector, share: float) -> None:
        """Leave out the arrays of which the peer knows nothing."""
        if theirs.size != self._places[-1][-1].stop:
            return
        known, factors = [], np.nan_to_num(theirs)
        for second, bias_correction, (rows, columns) in self._matrices():
            if np.isfinite(theirs[rows]).all():
                factors[rows] *= bias_correction / theirs[rows].mean()
                known.append((second, rows, columns))
        on = cache(torch.from_numpy(factors).to)
        for second, rows, columns in known:
            own = on(second.device, second.dtype)
            second.addr_(own[rows], own[columns], beta=1 - share, alpha=share)

    @cached_property
    def _places(self) -> list[tuple[slice, slice]]:
        """Of each parameter's rows and columns among the `means`."""
        rows = [len(one) if one.ndim and one.numel() else 1 for one in self._parameters]
        sizes = ((n, one.numel() // n) for n, one in zip(rows, self._parameters, strict=True))
        spans = [slice(*ends) for ends in pairwise(accumulate(chain(*sizes), initial=0))]
        return list(zip(spans[::2], spans[1::2], strict=True))

    def _matrices(self) -> Iterator[tuple[Tensor, float, tuple[slice, slice]]]:
        for piece in self._pieces(slice(0, self._ends[-1]), counts=self._counts()):
            if piece.second.numel():
                rows, columns = self._places[bisect_right(self._ends, piece.at.start)]
                matrix = piece.second.view(rows.stop - rows.start, -1)
                yield matrix, piece.bias_correction, (rows, columns)

    def _counts(self) -> dict[int, float]:
        """The counts of steps that a fused optimizer keeps on its accelerator, by their ids."""
        states = chain(*(getattr(one, "state", {}).values() for one in self._optimizers()))
        counts = [state.get("step") for state in states if isinstance(state, dict)]
        far = [one for one in counts if isinstance(one, Tensor) and not one.is_cpu]
        return {id(one): count.item() for one, count in zip(far, bus.download(far), strict=True)}

    def _pieces(
        self, at: slice, *, only_cpu: bool = False, counts: dict[int, float] | None = None
    ) -> Iterator[_Piece]:
        owners = {
            id(parameter): (optimizer, group)
            for optimizer in self._optimizers()
            for group in optimizer.param_groups
            for parameter in group["params"]
        }
        for index in range(bisect_right(self._ends, at.start), len(self._parameters)):
            parameter = self._parameters[index]
            begin = self._ends[index] - parameter.numel()
            if begin >= at.stop:
                return
            optimizer, group = owners.get(id(parameter), (None, {}))
            state = getattr(optimizer, "state", {}).get(parameter, {})
            first = state.get("exp_avg")
            second = state.get("exp_avg_sq")
            if not (_is_dense(first, parameter) and _is_dense(second, parameter)):
                continue
            if only_cpu and not second.is_cpu:
                continue
            count = state.get("step", group.get("step", 0))
            steps = float((counts or {}).get(id(count), count))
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
    moments = AdamMoments(optimizers, weights.parameters())
    return SharedMoments(moments, weights.layout.size, moments.publish)


@cache
def _values_of_codes(device: torch.device) -> Tensor:
    return torch.from_numpy(decode(np.arange(256, dtype=np.uint8))).to(device)


def _download(moments: Tensor) -> Bytes:
    """`encode` on the moments' device."""
    values = _values_of_codes(moments.device)[1:]
    codes = torch.bucketize(moments, (values[:-1] + values[1:]) / 2, right=True) + 1
    return (codes * moments.isfinite()).to(torch.uint8).cpu().numpy()


def _upload(moments: Vector, device: torch.device) -> Tensor:
    """Put a peer's moments on a device; an accelerator gets their codes, which lose nothing."""
    if device.type == "cpu":
        return torch.from_numpy(moments)
    return _values_of_codes(device)[torch.from_numpy(encode(moments)).to(device).long()]


def _is_dense(moment: Any, parameter: Tensor) -> bool:
    """False for factored and quantized moments, and for memory formats such as channels last."""
    return (
        type(moment) is Tensor
        and moment.shape == parameter.shape
        and moment.is_floating_point()
        and moment.is_contiguous()
    )
