"""Records as bytes: named tuples in msgpack, which their annotations validate."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import msgpack

from p2pfl.core.results import seal

T = TypeVar("T")

LIST_MAX = 2048
"""Bounds every list, and so the streams of a run and the updates in one message."""


def pack(record: tuple[Any, ...]) -> bytes:
    """Serialise a record."""
    return bytes(msgpack.packb(record))


def unpacker(kind: type[T]) -> Callable[[bytes | memoryview], T]:
    """Return the function that parses untrusted bytes of `pack`, or raises `WireError`."""
    return seal.unpacker(kind, LIST_MAX)
