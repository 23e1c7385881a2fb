"""Puts hooks around one layer's forward pass, which its deep copies and its files do not have."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.nn.modules import module

_KEY = -1
"""`register_forward_hook` would give each hook another key, and compiled code checks those. Equal
blocks would then be compiled one by one, which fails beyond eight with `fullgraph=True`."""


def hook_around(layer: Any, before: Callable[..., Any], after: Callable[..., Any]) -> ExitStack:
    """Call these inside the script's own hooks, and `after` also on an error, until closed."""
    hooks = ExitStack()
    for table, entry in (
        (layer._forward_pre_hooks, before),
        (layer._forward_hooks, after),
        (layer._forward_hooks_always_called, True),
    ):
        table[_KEY] = entry
        hooks.callback(table.pop, _KEY, None)
        # A model that was pickled with the hooks would need p2pfl to load. The layer's own
        # `__getstate__` is no place for this, since a shallow clone would take it over.
        vars(table)["__reduce_ex__"] = partial(_without_ours, table)
        # TorchScript and fusing take hooks over by `values`, whereas a call goes through `items`
        vars(table)["values"] = partial(_values_without_ours, table)
        hooks.callback(vars(table).clear)
    put_first(layer)
    return hooks


def put_first(layer: Any) -> bool:
    """Have `after` run before the layer's other hooks; False if a global hook runs before it."""
    if is_hooked(layer):
        layer._forward_hooks.move_to_end(_KEY, last=False)
    return not module._global_forward_hooks


def is_hooked(layer: Any) -> bool:
    """Whether `after` will follow; a script may clear the hooks, and fusing moves them away."""
    return _KEY in layer._forward_hooks


def _without_ours(table: dict[int, Any], _protocol: int) -> tuple[Any, ...]:
    return OrderedDict, (), None, None, (one for one in table.items() if one[0] != _KEY)


def _values_without_ours(table: dict[int, Any]) -> list[Any]:
    return [hook for key, hook in table.items() if key != _KEY]
