"""Keeps norm layers in eval mode although the script calls `model.train()`.

The layers really are in that mode, since a model that is compiled already would miss a new hook.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from p2pfl.core.parameters import Vector
from p2pfl.learning.pytorch.bus import download
from p2pfl.learning.pytorch.norms import STATISTICS

_REMAINING_MAX = 0.5
"""If more remains of the marked statistics, too few batches have followed to stand alone."""


class SharedNorms:
    """The `NormLayers` of a torch module."""

    def __init__(self, buffers: Sequence[tuple[_NormBase, str]]) -> None:
        self._buffers = buffers
        self._layers = list(dict.fromkeys(layer for layer, _ in buffers))
        self._marked: list[tuple[Vector, int]] = []
        self._as_frozen: object = None

    @classmethod
    def among(cls, buffers: Sequence[tuple[nn.Module, str]]) -> SharedNorms | None:
        """Find the layers of the shared buffers; None unless eval mode is known to freeze all."""
        known = [(layer, name) for layer, name in buffers if isinstance(layer, _NormBase)]
        expected = {(layer, name) for layer, _ in known for name in STATISTICS}
        return cls(known) if known and set(buffers) == expected else None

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
        for layer in self._layers:
            # Lightning assigns the mode, without a call of `train`
            if layer.training or not isinstance(vars(layer).get("train"), _StayInEvalMode):
                vars(layer)["train"] = _StayInEvalMode(layer)
            layer.training = False
        self._as_frozen = self._state()

    def release(self) -> None:
        """See `NormLayers`."""
        self._as_frozen = None
        for layer in self._layers:
            if isinstance(vars(layer).get("train"), _StayInEvalMode):
                layer.training = vars(layer).pop("train").asked_mode or layer.training

    def _state(self) -> list[tuple[bool, int]]:
        pairs = ((layer, getattr(layer, name)) for layer in self._layers for name in STATISTICS)
        return [(layer.training, 0 if one.is_inference() else one._version) for layer, one in pairs]


class _StayInEvalMode:
    """Takes the place of one layer's method `train`."""

    def __init__(self, layer: nn.Module) -> None:
        self.asked_mode = layer.training
        self._layer = layer

    def __call__(self, mode: bool = True) -> nn.Module:
        type(self._layer).train(self._layer, mode)
        self.asked_mode, self._layer.training = mode, False
        return self._layer

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copied or pickled model the usual method, so that it loads without p2pfl."""
        return partial, (type(self._layer).train, self._layer)
