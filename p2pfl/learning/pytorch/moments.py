"""An optimizer's moments as the arrays of a checkpoint, and back.

Checkpoints are written by another thread, which must not touch the tensors: on Apple's MPS, work
from two threads at once can abort the process.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.learning.pytorch.arrays import (
    from_arrays,
    is_dense,
    is_quantized,
    is_viewable,
    overwrite,
    to_arrays,
)
from p2pfl.learning.validation import describe
from p2pfl.ports import OPTIMIZER, State, pack_json, unpack_json, with_prefix

log = logging.getLogger(__name__)


class Moments:
    """Hands an optimizer's moments from the thread that trains to the one that saves.

    Moments in CPU memory are not copied, so a checkpoint during training may mix those of adjacent
    steps. Others, such as an accelerator's, are copied once for each checkpoint, between two steps.

    Attributes:
        is_stale: `read` gives moments from before the latest `capture`.
    """

    def __init__(self) -> None:
        self.is_stale = False
        self._is_wanted = True
        self._warn_once = cache(log.warning)
        self._arrays: State = {}
        self._viewed: object = None

    def capture(self, optimizer: Any, *, must_copy: bool = False) -> None:
        """Note the moments; call it between two steps, while no other thread computes."""
        if not getattr(optimizer, "state", None):
            self._arrays = {}
            self._viewed = None
            self.is_stale = self._is_wanted = False  # those of a first step are not worth a copy
            return
        tensors: list[Tensor] = []
        index = [_signature(optimizer), encode(optimizer.state_dict()["state"], tensors)]
        if any(map(is_quantized, tensors)):
            self._give_up(optimizer)
            return
        is_viewed = all(map(is_viewable, tensors))
        self.is_stale = not (is_viewed or must_copy or self._is_wanted)
        viewed = (index, [tensor.data_ptr() for tensor in tensors]) if is_viewed else None
        if self.is_stale or (is_viewed and viewed == self._viewed):
            return
        self._viewed = viewed
        arrays = {f"{OPTIMIZER}index": pack_json(index)}
        for number, tensor in enumerate(tensors):
            arrays |= to_arrays(f"{OPTIMIZER}{number}", tensor)
        self._arrays = arrays
        self._is_wanted = False

    def _give_up(self, optimizer: Any) -> None:
        """Restored as floats, quantized moments would take the memory that they are to save."""
        self._arrays, self._viewed, self.is_stale = {}, None, False
        self._warn_once(
            "the moments of %s are quantized, so they are neither shared nor saved; to keep "
            "them over a restart, save the optimizer yourself",
            type(optimizer).__name__,
        )

    def read(self) -> State:
        """The captured moments; any thread may call it. The next `capture` renews a copy."""
        self._is_wanted = self.is_stale
        return self._arrays

    @staticmethod
    def clear_non_finite(optimizer: Any) -> None:
        """Set the moments that are not finite to 0, after the weights were rolled back."""
        for moments in getattr(optimizer, "state", {}).values():
            if any(map(is_quantized, moments.values())):
                moments.clear()  # the next step makes them anew
            for moment in moments.values():
                if isinstance(moment, Tensor):
                    values = moment if is_dense(moment) else moment._values()
                    values.nan_to_num_(0.0, 0.0, 0.0)


def restore_moments(optimizer: Any, state: State) -> None:
    """Load saved moments, if they fit.

    The optimizer keeps its groups, and the tensors of the moments that it has already. A script or
    its CUDA graph may hold them, or a rate that is a tensor, and torch would put copies in place.
    """
    arrays = with_prefix(state, OPTIMIZER)
    if not arrays:
        return
    signature, moments = unpack_json(arrays["index"])
    name, groups = _signature(optimizer)
    # release 0.12 named only the wrapper of Opacus
    fits = signature in ([name, groups], [name.partition(" of ")[0], groups])
    if not fits or not all(np.isfinite(a).all() for a in arrays.values()):
        log.warning("the saved moments do not fit %s: it starts anew", describe(optimizer))
        return
    # bfloat16 is stored as float32 and must be cast back, which newer torch wants to be told
    preserve_dtype = getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)
    own_groups, held = [*optimizer.param_groups], dict(getattr(optimizer, "state", {}))
    with preserve_dtype(False):
        optimizer.load_state_dict(optimizer.state_dict() | {"state": decode(moments, arrays)})
    optimizer.param_groups[:] = own_groups  # in place, since a wrapper may share the list
    for parameter, loaded in getattr(optimizer, "state", {}).items():
        if isinstance(parameter, Tensor) and isinstance(loaded, dict):
            for key, moment in loaded.items():
                loaded[key] = _placed(moment, held.get(parameter, {}).get(key), parameter)


def _placed(moment: Any, earlier: Any, parameter: Tensor) -> Any:
    """Return a loaded moment in the memory of the earlier one, or else in its parameter's format.

    A fused optimizer pairs the values of both by their addresses, also in channels last.
    """
    if not _is_plain(moment):
        return moment
    if _is_plain(earlier) and _kind(earlier) == _kind(moment):
        overwrite(earlier.detach(), moment)
        return earlier
    if moment.shape == parameter.shape and moment.stride() != parameter.stride():
        return torch.empty_like(parameter, dtype=moment.dtype, device=moment.device).copy_(moment)
    return moment


def _is_plain(value: Any) -> bool:
    return type(value) is Tensor and is_dense(value)


def _kind(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.shape, tensor.dtype, tensor.device


def _signature(optimizer: Any) -> list[Any]:
    """What decides which moments there are: the class, the options in use, and the shapes."""
    groups = [
        [bool(group.get(option)) for option in ("amsgrad", "centered", "momentum")]
        + [list(parameter.shape) for parameter in group["params"]]
        for group in optimizer.param_groups
    ]
    optimizer = getattr(optimizer, "optimizer", optimizer)
    name = type(optimizer).__name__
    if hasattr(optimizer, "original_optimizer"):
        name += f" of {type(optimizer.original_optimizer).__name__}"
    return [name, groups]


def encode(value: Any, tensors: list[Tensor] | None) -> Any:
    """Convert a state dict to JSON values, with numbers in place of the `tensors` it appends.

    Entries of other types, such as functions, are configuration and are left out.
    """
    if isinstance(value, Tensor) and tensors is not None:
        tensors.append(value)
        return {"tensor": len(tensors) - 1}
    if isinstance(value, Tensor | np.generic):
        return value.tolist()
    if isinstance(value, dict):
        return {"dict": [[k, encode(v, tensors)] for k, v in value.items() if _is_data(v)]}
    if isinstance(value, list | tuple):
        return [encode(item, tensors) for item in value]
    return value


def _is_data(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_is_data, value))
    return type(value) is dict or isinstance(value, Tensor | np.generic | int | float | str | None)


def decode(value: Any, arrays: State) -> Any:
    """The state dict that `encode` gave, with its tensors from the `arrays` of their numbers."""
    match value:
        case {"tensor": number}:
            return from_arrays(arrays, str(number))
        case {"dict": items}:
            return {key: decode(item, arrays) for key, item in items}
        case list():
            return [decode(item, arrays) for item in value]
    return value
