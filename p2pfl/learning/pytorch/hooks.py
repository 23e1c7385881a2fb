"""Puts hooks around one layer's forward pass, which its deep copies and its files do not have."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from torch.nn.modules import module

_KEY = -1
"""`register_forward_hook` would give each hook another key, and compiled code checks those. Equal
blocks would then be compiled one by one, which fails beyond eight with `fullgraph=True`."""
_GLOBAL_KEY = -2
"""With `_KEY`, torch would take the layer's hook for called, and skip it after an error."""


def hook_around(layer: Any, before: Callable[..., Any], after: Callable[..., Any]) -> ExitStack:
    """Call these inside the script's own hooks, and `after` also on an error, until closed.

    Global hooks run before a layer's own. So while the script has any, `after` is also called ahead
    of those, with `is_global=True`.
    """
    hooks = ExitStack()
    hooks.callback(module._global_forward_hooks.pop, _GLOBAL_KEY, None)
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


def put_first(layer: Any) -> None:
    """Have `after` run before the script's hooks, even those that it has added since."""
    if not is_hooked(layer):
        return
    layer._forward_hooks.move_to_end(_KEY, last=False)
    global_hooks: Any = module._global_forward_hooks
    if global_hooks.keys() - {_GLOBAL_KEY}:
        global_hooks[_GLOBAL_KEY] = _ahead_of_global_hooks
        with suppress(KeyError):  # a member in another thread has just ended
            global_hooks.move_to_end(_GLOBAL_KEY, last=False)
    else:
        # a global hook slows down every module, and `torch.compile` warns of it
        global_hooks.pop(_GLOBAL_KEY, None)


def has_global_hooks() -> bool:
    """Whether some hook runs before a layer's own."""
    return len(module._global_forward_hooks) > 0


def _ahead_of_global_hooks(layer: Any, args: Any, output: Any) -> Any:
    if not is_hooked(layer):
        return None
    return layer._forward_hooks[_KEY](layer, args, output, is_global=True)


def is_hooked(layer: Any) -> bool:
    """Whether `after` will follow; a script may clear the hooks, and fusing moves them away."""
    return _KEY in layer._forward_hooks


def has_both_hooks(layer: Any) -> bool:
    """Whether neither `before` nor `after` has been cleared."""
    return is_hooked(layer) and _KEY in layer._forward_pre_hooks


def _without_ours(table: dict[int, Any], _protocol: int) -> tuple[Any, ...]:
    return OrderedDict, (), None, None, (one for one in table.items() if one[0] != _KEY)


def _values_without_ours(table: dict[int, Any]) -> list[Any]:
    return [hook for key, hook in table.items() if key != _KEY]
