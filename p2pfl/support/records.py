"""The bounded types of which sites' figures, summaries and specs are made, and how they travel.

Whatever arrives from a peer or a file is validated against these bounds. Texts are never
interpreted: whoever shows one makes it printable.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, ClassVar, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    SerializerFunctionWrapHandler,
    ValidationError,
    model_serializer,
)

from p2pfl.errors import WireError
from p2pfl.support.files import read_bounded

NUMBER_MAX = 1e100
"""Larger values count as this one, so that their squares stay finite."""

CELL_ROWS = 10
"""No published figure is of fewer rows."""

_UNPACKED_BYTES_MAX = 16 << 20

Text = Annotated[str, Field(max_length=1000)]
Count = Annotated[int, Field(ge=0, le=2**40)]
Number = Annotated[float, Field(ge=-NUMBER_MAX, le=NUMBER_MAX)]


class Record(BaseModel):
    """An immutable, validated value. Unknown keys are ignored: a later release may add some."""

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    def pack(self) -> bytes:
        """Serialise as compressed JSON."""
        return zlib.compress(self.model_dump_json().encode())

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Parse and validate untrusted bytes.

        Raises:
            WireError: they are not what `pack` makes, or out of bounds.
        """
        try:
            return cls.model_validate_json(
                zlib.decompressobj().decompress(data, _UNPACKED_BYTES_MAX)
            )
        except zlib.error:
            raise WireError("it is not compressed JSON") from None
        except ValidationError as error:
            first = error.errors()[0]
            where = ".".join(map(str, first["loc"]))[:80] or "it"
            raise WireError(f"{where}: {first['msg'][:120]}") from None


class StrictRecord(Record):
    """A record that refuses unknown keys, since they would change what it means."""

    model_config = ConfigDict(extra="forbid")


class Extended(Record):
    """A record with fields that release 0.3 lacks; while they are unused, its JSON is the same."""

    added: ClassVar[tuple[str, ...]]

    def without_added(self) -> Self:
        """The same with these fields at their defaults."""
        return self.model_copy(update=self._defaults())

    def _defaults(self) -> dict[str, Any]:
        return {name: type(self).model_fields[name].default for name in self.added}

    @model_serializer(mode="wrap")
    def _without_unused(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        unused = {name for name, value in self._defaults().items() if getattr(self, name) == value}
        return {name: value for name, value in serialize(self).items() if name not in unused}


def read_json[M: BaseModel](kind: type[M], path: Path) -> M | None:
    """Read a JSON file as a model; None if it is missing, unreadable or not of that kind."""
    try:
        return kind.model_validate_json(read_bounded(path))
    except OSError, ValidationError:
        return None


def require_distinct(what: str, keys: Iterable[str]) -> None:
    """For a validator: raises `ValueError` if a key occurs twice."""
    seen = set()
    for key in keys:
        if key in seen:
            raise ValueError(f"{what} have '{key}' twice")
        seen.add(key)
