"""Keeps norm layers in eval mode although the script calls `model.train()`.

The layers really are in that mode, since a model that is compiled already would miss a new hook.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm, _NormBase

from p2pfl.core.parameters import Vector
from p2pfl.learning.pytorch.bus import download
from p2pfl.learning.pytorch.corrected_norms import CorrectedNorms
from p2pfl.learning.pytorch.norms import STATISTICS
from p2pfl.learning.pytorch.overrides import Overrides

_REMAINING_MAX = 0.5
"""If more remains of the marked statistics, too few batches have followed to stand alone."""


class SharedNorms:
    """The `NormLayers` of a torch module."""

    def __init__(self, shared: Sequence[tuple[nn.Module, str]]) -> None:
        self._buffers = [(layer, name) for layer, name in shared if isinstance(layer, _NormBase)]
        self._layers = list(dict.fromkeys(layer for layer, _ in self._buffers))
        self.can_freeze = set(shared) == set(product(self._layers, STATISTICS))
        self._frozen = [_StayInEvalMode(layer) for layer in self._layers]
        batch_norms = [layer for layer in self._layers if isinstance(layer, _BatchNorm)]
        self.batch_norms = CorrectedNorms(batch_norms) if batch_norms else None
        self.places = _places_of(batch_norms, shared)
        self._marked: list[tuple[Vector, int]] = []
        self._as_frozen: object = None

    @classmethod
    def among(cls, buffers: Sequence[tuple[nn.Module, str]]) -> SharedNorms | None:
        """Find the layers of the shared buffers; None if none is a norm layer of torch's."""
        return cls(buffers) if any(isinstance(layer, _NormBase) for layer, _ in buffers) else None

    @property
    def warm_up_batches(self) -> float:
        """After so many batches, the initial values count for a twentieth of a moving average."""
        return 3 / min(layer.momentum or 1 for layer in self._layers)

    @property
    def is_untouched(self) -> bool:
        """See `NormLayers`."""
        return self._as_frozen == self._state()

    def mark(self) -> None:
        """See `NormLayers`."""
        self._marked = self._marked or self._read()

    def since_mark(self) -> Vector:
        """See `NormLayers`; this is Adam's bias correction, for a start that is not zero."""
        parts, present = [], self._read()
        for (layer, name), (now, count), (then, earlier) in zip(
            self._buffers, present, self._marked or present, strict=True
        ):
            left = (1 - (layer.momentum or 0)) ** max(count - earlier, 0)
            with np.errstate(invalid="ignore", over="ignore"):  # the training may have diverged
                values = (now - left * then) / (1 - left) if left < _REMAINING_MAX else now
                if name == "running_var":  # negative if something else has written it meanwhile
                    values = np.sqrt(np.where(values > 0, values, now))
            parts.append(values)
        return np.concatenate(parts)

    def _read(self) -> list[tuple[Vector, int]]:
        """Return a copy of each buffer, with the number of batches that its layer has counted."""
        arrays = download([getattr(layer, name).detach().float() for layer, name in self._buffers])
        counts = (int(layer.num_batches_tracked or 0) for layer, _ in self._buffers)
        return [(array.copy(), count) for array, count in zip(arrays, counts, strict=True)]

    def freeze(self) -> None:
        """See `NormLayers`."""
        for one in self._frozen:
            one.freeze()
        self._as_frozen = self._state()

    def release(self) -> None:
        """See `NormLayers`."""
        self._as_frozen = None
        for one in self._frozen:
            one.release()

    def _state(self) -> list[tuple[bool, int]]:
        pairs = ((layer, getattr(layer, name)) for layer in self._layers for name in STATISTICS)
        return [(layer.training, 0 if one.is_inference() else one._version) for layer, one in pairs]


def _places_of(layers: Sequence[Any], shared: Sequence[tuple[nn.Module, str]]) -> NDArray[np.intp]:
    """See `NormLayers.places`; `shared` has the buffers in the layout's order."""
    sizes = [getattr(layer, name).numel() for layer, name in shared]
    found = dict(zip(shared, np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1]), strict=True))
    rows = [
        [found.get((one, name), np.full(len(one.running_mean), -1)) for name in STATISTICS]
        for one in layers
    ]
    return np.concatenate([np.empty((2, 0), np.intp), *rows], axis=1)


class _StayInEvalMode:
    """Freezes one layer. A script that resets its statistics may fill them anew."""

    def __init__(self, layer: _NormBase) -> None:
        self._layer = layer
        self._asked_mode = layer.training
        self._overrides = Overrides(layer, train=self._train, reset_running_stats=self._reset)

    def freeze(self) -> None:
        # Lightning assigns the mode, without a call of `train`
        if self._layer.training or not self._overrides.is_applied:
            self._asked_mode = self._layer.training
        self._overrides.apply()
        self._layer.training = False

    def release(self) -> None:
        if self._overrides.is_applied:
            self._overrides.remove()
            self._layer.training |= self._asked_mode

    def _train(self, mode: bool = True) -> nn.Module:
        type(self._layer).train(self._layer, mode)
        self._asked_mode, self._layer.training = mode, False
        return self._layer

    def _reset(self) -> None:
        self.release()
        self._layer.reset_running_stats()
