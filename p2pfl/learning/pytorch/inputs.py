"""Calls a module on an application's inputs, which have the forms of a batch without its targets.

Two forms do not say what they mean. A tuple of arrays may be several arguments, the rows of one,
or one argument. Whole numbers in a list or a data frame may be indices or features. The module
decides: the first reading that it accepts counts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice, product
from typing import Any

import numpy as np
from torch import Tensor, nn

from p2pfl.errors import TaskError
from p2pfl.learning.data.loader import TARGET_KEYS, as_tensor
from p2pfl.learning.pytorch.loss import arguments_of, call_by_names

_READINGS_MAX = 16


def call_on(module: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> Any:
    """Return what the module gives; if it accepts no reading, raise its error for the first."""
    first: Exception | None = None
    for call in islice(_calls(module, inputs, named), _READINGS_MAX):
        try:
            return call()
        except (RuntimeError, TypeError, ValueError, IndexError, AttributeError) as error:
            first = first or error
    assert first is not None
    raise first


def _calls(
    module: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]
) -> Iterator[Callable[[], Any]]:
    if not (inputs or named):
        raise TaskError("predict() needs a batch of inputs")
    alone = inputs[0] if len(inputs) == 1 and not named else None
    arguments = arguments_of(module)
    if isinstance(alone, Mapping):
        given = {k: one for k, one in alone.items() if k in arguments or k not in TARGET_KEYS}
        for chosen in [given, alone] if 0 < len(given) < len(alone) else [alone]:
            for reading in _readings(chosen):
                yield partial(call_by_names, module, arguments, reading, "predict()", None)
        return
    forms = [inputs]
    if type(alone) is tuple and len(alone) > 1 and _has_arrays(alone):
        forms.insert(len(alone) > len(arguments), alone)  # first, if there are so many arguments
    for form in forms:
        for *positional, keywords in product(*map(_readings, (*form, named))):
            yield partial(module, *positional, **keywords)


def _readings(value: Any) -> list[Any]:
    """Return what an input may mean, the likeliest first; what holds no numbers passes as it is."""
    if isinstance(value, Tensor):
        return [value.float() if value.is_floating_point() else value]
    if isinstance(value, Mapping):
        each = product(*map(_readings, value.values()))
        return [dict(zip(value, one, strict=True)) for one in islice(each, _READINGS_MAX)]
    is_plain = type(value) in (list, tuple)
    if not (is_plain or hasattr(value, "__array__")):
        return [value]
    found, is_frame = [], hasattr(value, "iloc")
    try:
        array = np.asarray(value)
    except ValueError:  # its items have unequal shapes
        array = np.asarray(None)
    if array.dtype.kind in "biuf":
        found = _readings(as_tensor(array))
        if (is_plain or is_frame) and array.dtype.kind != "f":
            found.append(found[0].float())
    if is_plain and _has_arrays(value):
        found.append(type(value)(_readings(item)[0] for item in value))
    return found or [value]


def _has_arrays(items: list[Any] | tuple[Any, ...]) -> bool:
    return all(getattr(item, "ndim", 0) for item in items)
