"""Records as bytes: named tuples in msgpack, which their annotations validate."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

import msgpack

from p2pfl.core.results import seal
from p2pfl.core.wire.fields import ADDED, raw

LIST_MAX = 2048
"""Bounds every list, and so the streams of a run and the updates in one message."""

Proof = Annotated[bytes, raw(0, 96), ADDED]
"""A signature of `authorship.py`; empty in an open swarm."""


def pack(record: tuple[Any, ...]) -> bytes:
    """Serialise a record."""
    return bytes(msgpack.packb(record))


def unpacker[T](kind: type[T]) -> Callable[[bytes | memoryview], T]:
    """Return the function that parses untrusted bytes of `pack`, or raises `WireError`."""
    return seal.unpacker(kind, LIST_MAX)
