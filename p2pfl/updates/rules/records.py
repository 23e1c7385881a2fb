"""Records as bytes: named tuples in msgpack, which their annotations validate."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import msgpack

from p2pfl.core.wire.fields import parsed
from p2pfl.errors import WireError

T = TypeVar("T")

LIST_MAX = 2048
"""Bounds every list, and so the streams of a run and the updates in one message."""


def pack(record: tuple[Any, ...]) -> bytes:
    """Serialise a record."""
    return bytes(msgpack.packb(record))


def unpacker(kind: type[T]) -> Callable[[bytes | memoryview], T]:
    """Return the function that parses untrusted bytes of `pack`, or raises `WireError`."""
    check, name = parsed(kind), kind.__name__.lower()

    def unpack(data: bytes | memoryview) -> T:
        try:
            values = msgpack.unpackb(data, max_array_len=LIST_MAX, max_map_len=0)
        except (ValueError, RecursionError, msgpack.UnpackException) as error:
            raise WireError(f"{name} is not msgpack: {type(error).__name__}") from None
        record: T = check(name, values)
        return record

    return unpack
