"""Converts between tensors of any type and layout and the numpy arrays of a checkpoint."""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.parameters.sparse import INDICES, SHAPE, VALUES, shape_of
from p2pfl.learning.data.loader import as_tensor
from p2pfl.ports import State
from p2pfl.support.pages import page_out

_NUMPY_FLOATS = (torch.float16, torch.float32, torch.float64)


def is_dense(tensor: Tensor) -> bool:
    """Whether a tensor has none of the sparse layouts."""
    return tensor.layout == torch.strided


def is_quantized(tensor: Tensor) -> bool:
    """Whether it wraps tensors of codes and scales, as torchao's do; those know few operators."""
    return hasattr(tensor, "__tensor_flatten__")


def is_viewable(tensor: Tensor) -> bool:
    """Whether `as_array` shares this tensor's memory."""
    return tensor.is_cpu and is_dense(tensor) and _stored_type(tensor) == tensor.dtype


def as_array(tensor: Tensor) -> NDArray[Any]:
    """A dense tensor as an array, sharing CPU memory; bfloat16 and float8 become float32."""
    if is_quantized(tensor):  # NF4 has a name of its own for this
        tensor = getattr(tensor, "get_original_weight", tensor.dequantize)()
    return tensor.detach().cpu().to(_stored_type(tensor)).resolve_conj().numpy()


def _stored_type(tensor: Tensor) -> torch.dtype:
    if tensor.is_complex():
        return torch.complex64  # the only one in safetensors
    is_foreign = tensor.is_floating_point() and tensor.dtype not in _NUMPY_FLOATS
    return torch.float32 if is_foreign else tensor.dtype


def to_arrays(name: str, tensor: Tensor) -> dict[str, NDArray[Any]]:
    """The arrays that store a tensor, as in `parameters/sparse.py`; they may share its memory."""
    if is_dense(tensor):
        return {name: as_array(tensor)}
    entries = _coordinates(tensor)
    return {
        name + INDICES: as_array(entries.indices()),
        name + VALUES: as_array(entries.values()),
        name + SHAPE: np.array(tensor.shape, np.int64),
    }


def copied_arrays(name: str, tensor: Tensor) -> dict[str, NDArray[Any]]:
    """As `to_arrays`, in memory of their own.

    Torch cannot resize a tensor that numpy has ever viewed, and quantisation's observers need that.
    """
    if is_viewable(tensor) and not is_quantized(tensor):
        return to_arrays(name, tensor.detach().clone(memory_format=torch.contiguous_format))
    return {key: array.copy() for key, array in to_arrays(name, tensor).items()}


def from_arrays(arrays: State, name: str) -> Tensor:
    """The tensor that `to_arrays` stored, on the CPU and in memory of its own."""
    if name in arrays:
        page_out(arrays[name])  # with those that were copied before it
        return as_tensor(arrays[name]).clone()
    indices, values = (as_tensor(arrays[name + part]).clone() for part in (INDICES, VALUES))
    shape = shape_of(arrays, name)
    return torch.sparse_coo_tensor(indices, values, shape, check_invariants=True).coalesce()


def converted(tensor: Tensor, like: Tensor) -> Tensor:
    """A tensor in the layout and type, and on the device, of another."""
    if is_dense(like):
        tensor = tensor.to_dense()
    elif like.layout in (torch.sparse_bsr, torch.sparse_bsc):
        tensor = tensor.to_sparse(layout=like.layout, blocksize=like.values().shape[1:3])
    elif tensor.layout != like.layout:
        tensor = tensor.to_sparse(layout=like.layout)
    return tensor.to(like)


def bytes_of(tensor: Tensor) -> Tensor:
    """The bytes of a tensor's values, and of a sparse one's indices: (n,) uint8, on its device."""
    if is_quantized(tensor):
        names, _ = cast(Any, tensor).__tensor_flatten__()
        return torch.cat([bytes_of(getattr(tensor, name)) for name in names])
    if is_dense(tensor):
        values = tensor.detach().contiguous()  # which leaves a single value any stride
        return values.as_strided([values.numel()], [1]).view(torch.uint8)
    entries = _coordinates(tensor)
    return torch.cat([bytes_of(entries.indices()), bytes_of(entries.values())])


def _coordinates(tensor: Tensor) -> Tensor:
    tensor = tensor.detach()
    return (tensor if tensor.is_sparse else tensor.to_sparse(layout=torch.sparse_coo)).coalesce()


def overwrite(tensor: Tensor, values: Tensor) -> None:
    """Copy values into a tensor, also into one that was made under `torch.inference_mode()`."""
    if tensor.is_inference():
        with torch.inference_mode():
            tensor.copy_(values)
    else:
        tensor.copy_(values)
