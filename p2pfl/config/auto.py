"""Keys that may be `"auto"`: the node then chooses, and may depart from the usual value.

`momentum = "auto"` follows the size of the swarm, while `momentum = 0.9` holds for any size.
A key that is left out is `"auto"`. Its attribute is the usual value either way, so ask `is_auto`.
Comparisons, copies and dumps all keep the difference.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Self

from pydantic import (
    SerializationInfo,
    SerializerFunctionWrapHandler,
    model_serializer,
    model_validator,
)

from p2pfl.config.base import Frozen

AUTO = "auto"


class WithAuto(Frozen):
    """A table in which the `AUTO_KEYS` may be `"auto"`."""

    AUTO_KEYS: ClassVar[tuple[str, ...]] = ()

    def is_auto(self, key: str) -> bool:
        """Whether the node chooses this one of the `AUTO_KEYS`."""
        return key not in self.model_fields_set

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """As pydantic's, but `update` may hold `"auto"`, as a dump does."""
        given = dict(update or {})
        fields = type(self).model_fields
        usual = {key: fields[key].default for key in self.AUTO_KEYS if given.get(key) == AUTO}
        copied = super().model_copy(update=given | usual, deep=deep)
        copied.model_fields_set.difference_update(usual)
        return copied

    @model_validator(mode="before")
    @classmethod
    def _read_auto(cls, values: object) -> object:
        if not isinstance(values, Mapping):
            return values
        left = [key for key in cls.AUTO_KEYS if values.get(key) == AUTO]
        return {key: value for key, value in values.items() if key not in left}

    @model_serializer(mode="wrap")
    def _write_auto(self, dump: SerializerFunctionWrapHandler, info: SerializationInfo) -> Any:
        values = dump(self)
        for key in self.AUTO_KEYS:
            if self.is_auto(key):
                if key in values:
                    values[key] = AUTO
            elif _is_asked_for(key, info):  # `exclude_defaults` takes it for the default
                values[key] = getattr(self, key)
        return values

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, WithAuto)
            and super().__eq__(other)
            and all(self.is_auto(key) == other.is_auto(key) for key in self.AUTO_KEYS)
        )

    def __hash__(self) -> int:
        return hash(tuple(self.__dict__.values()))


def _is_asked_for(key: str, info: SerializationInfo) -> bool:
    return key not in (info.exclude or ()) and (info.include is None or key in info.include)
