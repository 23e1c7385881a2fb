"""How a member without data that was started first learns which model its swarm trains.

Until then it has the layout `NO_MODEL`. A node that it refuses for that repeats its probe with the
size of its model in an extension; the packet has the digest.
"""

from __future__ import annotations

from dataclasses import replace

from p2pfl.core.capabilities import Capability
from p2pfl.core.messages import Packet

NO_MODEL = "0" * 16
VALUES_MAX = 1 << 28
"""A peer's word reserves at most a gigabyte; a larger model needs an invitation."""

_EXTENSION = "values"
_BYTES = 8


def awaits_model(reply: Packet) -> bool:
    """Whether the sender is a member without data that does not know the model yet."""
    return reply.layout == NO_MODEL and bool(reply.capabilities & Capability.NO_DATA.value)


def with_size(packet: Packet, values: int) -> Packet:
    """The packet as an introduction of its sender's model."""
    return replace(packet, extensions={_EXTENSION: values.to_bytes(_BYTES, "little")})


def introduced(packet: Packet) -> tuple[str, int] | None:
    """The digest and size of the model that a packet introduces; None if it introduces none."""
    data = packet.extensions.get(_EXTENSION, b"")
    values = int.from_bytes(data, "little") if len(data) == _BYTES else 0
    return (packet.layout, values) if values and packet.layout != NO_MODEL else None
