"""Dataclasses whose immutability is checked by mypy instead of at run time.

`dataclass(frozen=True)` sets each field through `object.__setattr__`, which makes construction
several times slower. That matters for messages and events: one exchange creates a dozen.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def frozen(cls: type[T]) -> type[T]:
    """Make a hashable dataclass with slots; assigning to a field is a type error."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
