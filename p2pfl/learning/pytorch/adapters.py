"""Adapters that `eval()` adds to their frozen weight and `train()` subtracts again, as in loralib.

If such an adapter is changed in between, `train()` subtracts what was never added, and the frozen
weight is ruined. So it is written, and its frozen weight saved, only in training mode.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from torch import nn


def may_merge(layer: nn.Module) -> bool:
    """Whether a layer has a `train` of its own, and both trained and frozen parameters."""
    if type(layer).train is nn.Module.train:
        return False
    return {parameter.requires_grad for parameter in layer.parameters()} == {True, False}


@contextmanager
def unmerged(adapters: Sequence[nn.Module]) -> Iterator[None]:
    """Put these layers into training mode for the block; parents must precede their children."""
    merged = [adapter for adapter in adapters if not adapter.training]
    modes = {layer: layer.training for adapter in merged for layer in adapter.modules()}
    try:
        for adapter in merged:
            if not adapter.training:
                adapter.train()
        yield
    finally:
        for layer, mode in modes.items():
            if layer.training != mode:
                layer.train(mode)
