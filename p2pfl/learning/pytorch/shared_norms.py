"""Keeps norm layers in eval mode although the script calls `model.train()`.

The layers really are in that mode, since a model that is compiled already would miss a new hook.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from p2pfl.learning.pytorch.norms import STATISTICS


class SharedNorms:
    """The `NormLayers` of a torch module."""

    def __init__(self, layers: Sequence[_NormBase]) -> None:
        self._layers = layers
        self._as_frozen: object = None

    @classmethod
    def among(cls, buffers: Sequence[tuple[nn.Module, str]]) -> SharedNorms | None:
        """Find the layers of the shared buffers; None unless eval mode is known to freeze all."""
        layers = dict.fromkeys(layer for layer, _ in buffers if isinstance(layer, _NormBase))
        expected = {(layer, name) for layer in layers for name in STATISTICS}
        return cls(list(layers)) if layers and set(buffers) == expected else None

    @property
    def warm_up_batches(self) -> float:
        """After so many batches, the initial values count for a twentieth of a moving average."""
        return 3 / min(layer.momentum or 1 for layer in self._layers)

    @property
    def is_untouched(self) -> bool:
        """See `NormLayers`."""
        return self._as_frozen == self._state()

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
