"""What a run by epochs needs to know of a learner's optimizers, and where it looks for that.

Sizes come from the last layer and from a small sample of the weights, so that they cost little
beside a step, and little crosses an accelerator's bus.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import count
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector

_ARRAYS, _VALUES = 8, 128


class Steps(NamedTuple):
    """The largest sizes among some steps; 0 where an optimizer has no such thing.

    Attributes:
        length: by how much a step moves a weight, going by its rate; infinite if unknown.
        gradient: the norm of the last matrix's gradient.
        error: that of the last bias, which does not grow with the layer's inputs.
        is_new: that layer is another than in the steps before.
    """

    length: float = 0.0
    gradient: float = 0.0
    error: float = 0.0
    is_new: bool = False


class OptimizerWatch(Protocol):
    """Follows the optimizers that train the shared weights.

    Attributes:
        is_on: it does nothing until a run sets this.
        decay_factor: on their decoupled weight decay, from the next step on.
        is_adaptive: their steps keep their length however large the gradients are; None if unknown.
        unshared: the name of such an optimizer whose scaling members cannot share; else empty.
    """

    is_on: bool
    decay_factor: float
    is_adaptive: bool | None
    unshared: str

    def take(self) -> Steps | None:
        """Return the sizes since the previous call; None if no step was seen."""
        ...

    def reset(self) -> None:
        """Have the optimizers forget all gradients so far."""
        ...


def sampled(shapes: Sequence[Sequence[int]]) -> list[int]:
    """Choose some of these arrays, from the first matrix to the last."""
    filled = [at for at, shape in enumerate(shapes) if math.prod(shape)]
    found = [at for at in filled if len(shapes[at]) > 1] or filled
    if len(found) <= _ARRAYS:
        return found
    return [found[turn * (len(found) - 1) // (_ARRAYS - 1)] for turn in range(_ARRAYS)]


@cache
def stride_for(size: int) -> int:
    """Return the stride of an array's sample, which does not keep to a few of its columns."""
    return next(one for one in count(-(-size // _VALUES)) if math.gcd(one, size) == 1)


def sample_size(size: int) -> int:
    """Return how many values the sample of such an array has."""
    return -(-size // stride_for(size))


def sample_of_arrays(arrays: Iterable[NDArray[Any]]) -> Vector:
    """Return some values of each."""
    return np.concatenate([one.flat[:: stride_for(one.size)].astype(np.float32) for one in arrays])
