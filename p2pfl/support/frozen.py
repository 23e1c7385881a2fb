"""Dataclasses whose immutability is checked by mypy instead of at run time.

`dataclass(frozen=True)` sets each field through `object.__setattr__`, which makes construction
several times slower. That matters for messages and events: one exchange creates a dozen.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from functools import cache
from operator import attrgetter
from typing import Any, dataclass_transform


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def frozen[T](cls: type[T]) -> type[T]:
    """Make a hashable dataclass with slots; assigning to a field is a type error."""
    return dataclass(slots=True, unsafe_hash=True)(cls)


def replaced[T](record: T, **changes: Any) -> T:
    """A fast `dataclasses.replace`, for a `frozen` class."""
    kind: Any = type(record)
    copy: T = kind(*_values_of(kind)(record))
    for name, value in changes.items():
        setattr(copy, name, value)
    return copy


@cache
def _values_of(kind: Any) -> Callable[[Any], tuple[Any, ...]]:
    names = [one.name for one in fields(kind)]
    return attrgetter(*names) if len(names) > 1 else lambda record: (getattr(record, names[0]),)
