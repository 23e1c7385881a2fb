"""Replaces methods of one layer, but of none of its copies.

Hooks would not do: a model that is compiled already misses a new one, and a pickled model would
need p2pfl to load.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn


class Overrides:
    """The methods are in place from `apply` to `remove`; a layer takes one such set at a time."""

    def __init__(self, layer: nn.Module, **methods: Callable[..., Any]) -> None:
        self._layer = layer
        self._hidden: dict[str, Any] = {}  # what the script had put in their place
        self._methods = methods | {
            "__getstate__": self._plain_state,
            "_replicate_for_data_parallel": self._plain_replica,
        }

    @property
    def is_applied(self) -> bool:
        """Whether the layer has these methods now."""
        return vars(self._layer).get("__getstate__") is self._methods["__getstate__"]

    def apply(self) -> None:
        """Put the methods in place."""
        if not self.is_applied:
            own = vars(self._layer)
            self._hidden = {name: own[name] for name in self._methods if name in own}
            own.update(self._methods)

    def remove(self) -> nn.Module:
        """Give the layer its own methods back, and return it."""
        if self.is_applied:
            self._restore(vars(self._layer))
        return self._layer

    def _restore(self, attributes: dict[str, Any]) -> None:
        for name in self._methods:
            attributes.pop(name, None)
        attributes.update(self._hidden)

    def _plain_state(self) -> dict[str, Any]:
        kind: Any = type(self._layer)
        self._restore(state := dict(kind.__getstate__(self._layer)))
        return state

    def _plain_replica(self) -> Any:
        kind: Any = type(self._layer)
        replica = kind._replicate_for_data_parallel(self._layer)
        self._restore(vars(replica))
        return replica
