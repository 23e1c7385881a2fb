"""Reads and writes a module's running statistics alone, in one transfer."""

from __future__ import annotations

import numpy as np

from p2pfl.core.parameters import SQRT, Layout, Vector
from p2pfl.learning.pytorch.arrays import overwrite
from p2pfl.learning.pytorch.bus import download, upload
from p2pfl.learning.pytorch.weights import ModuleWeights


def read_statistics(weights: ModuleWeights) -> Vector:
    """Return the values that follow the parameters in the layout."""
    layout = _layout(weights)
    names = [entry.name for entry in layout.entries]
    arrays = download([weights[name.removesuffix(SQRT)].detach().float() for name in names])
    named = zip(names, arrays, strict=True)
    return layout.flatten({name: np.sqrt(a) if name.endswith(SQRT) else a for name, a in named})


def write_statistics(weights: ModuleWeights, values: Vector) -> None:
    """Set what `read_statistics` returns."""
    arrays = _layout(weights).arrays(values)
    tensors = upload([*arrays.values()], weights.parameters()[0].device)
    for name, tensor in zip(arrays, tensors, strict=True):
        overwrite(weights[name], tensor)


def _layout(weights: ModuleWeights) -> Layout:
    return Layout(weights.layout.entries[len(weights.parameters()) :])
