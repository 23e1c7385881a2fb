"""What gossip and runs by epochs need of a learner's norm layers, to correct or freeze them."""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector

_SLOPE_MAX = 10
"""The pooled variance follows that of a batch, but not if the batch has next to none of it."""
FREEZING_MAY_HELP = (
    "If they have separate classes or unlike sensors, train.freeze_batchnorm = true may score "
    "higher, but it can ruin a run with raw inputs, a deep network or a high learning rate; "
    "compare both"
)
BYPASSED = (
    "the members' BatchNorm statistics differ, but a layer runs where it cannot be corrected, as "
    "in TorchScript, torch.func, a compiled subclass or a kernel of its own, so the result may "
    "score poorly; try train.freeze_batchnorm = true, unless that layer only belongs to an "
    "averaged copy. Neither reaches a CUDA graph that the script captures, so use torch.compile"
)


def correction_towards(mean: NDArray[Any], variance: NDArray[Any], own: NDArray[Any]) -> Vector:
    """Return the rows of `BatchNorms.correct_by`; all arguments are (channels,).

    Args:
        mean, variance: the pooled ones, where the own batches have a mean of 0 and a variance of 1.
        own: the deviations of those batches.
    """
    scale, slope = variance**-0.5, np.minimum(variance, _SLOPE_MAX)
    intercept = np.nan_to_num((variance - slope) * own**2)
    return np.array([-mean * scale, scale, slope, intercept], np.float32)


class BatchNorms(Protocol):
    """The layers that normalise by their batch in training, with so many `channels` each."""

    channels: list[int]
    is_bypassed: bool
    """`take_statistics` has found that a layer trains without the correction that was set."""
    momentum_min: float
    """While corrected, the running statistics take at least this share of each batch's."""

    def apply(self) -> None:
        """Measure their batches until `take_statistics`, and correct them after `correct_by`."""

    def suspend(self) -> None:
        """Undo `apply` for a while, and keep the measurements and the correction."""

    def remove(self) -> None:
        """As `suspend`, and leave nothing on the layers."""

    def take_statistics(self) -> Vector:
        """Return their inputs' means and deviations since the last call, (2, all channels)."""

    def correct_by(self, correction: Vector) -> None:
        """Set the correction, (4, all channels); before the first call, the layers are only read.

        Its rows are the shift and the scale of the normalised batches, and the slope and the
        intercept that lead from a batch's variance to the pooled one.
        """


class NormLayers(Protocol):
    """The layers whose running statistics are shared."""

    @property
    def batch_norms(self) -> BatchNorms | None:
        """Those of them that can be corrected."""

    @property
    def places(self) -> NDArray[np.intp]:
        """Where their means and deviations lie in the shared statistics, (2, channels), else -1."""

    @property
    def can_freeze(self) -> bool:
        """Whether eval mode is known to freeze all shared buffers."""

    @property
    def warm_up_batches(self) -> float:
        """After so many batches, the statistics have nearly forgotten their initial values."""

    @property
    def is_untouched(self) -> bool:
        """Whether the layers are frozen, and nothing has written their statistics since."""

    def mark(self) -> None:
        """Remember the present statistics for `since_mark`; only the first call counts."""

    def since_mark(self) -> Vector:
        """Return the statistics without what remains of the marked ones, in the layout's order."""

    def freeze(self) -> None:
        """Have them normalise by their present statistics in training too, and keep those."""

    def release(self) -> None:
        """Put them into the mode that the program has last asked for."""
