"""How a member without data learns which model its swarm trains, where no invitation says so.

A node that it refuses for its layout repeats the probe with the size of its model in an extension;
the packet has the digest. A member that was started first has the layout `NO_MODEL` until then.
"""

from __future__ import annotations

from dataclasses import replace

from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import NO_MODEL as NO_MODEL
from p2pfl.core.wire.messages import Packet, Reason, Refused

VALUES_MAX = 1 << 28
"""A peer's word reserves at most a gigabyte; a larger model needs an invitation."""

_EXTENSION = "values"
_BYTES = 8


def asks_for_introduction(reply: Packet) -> bool:
    """Whether a member without data refuses a node for its layout."""
    is_refusal = isinstance(reply.body, Refused) and reply.body.reason is Reason.LAYOUT
    return is_refusal and bool(reply.capabilities & Capability.NO_DATA.value)


def with_size(packet: Packet, values: int) -> Packet:
    """The packet as an introduction of its sender's model."""
    return replace(packet, extensions={_EXTENSION: values.to_bytes(_BYTES, "little")})


def introduced(packet: Packet) -> tuple[str, int] | None:
    """The digest and size of the model that a packet introduces; None if it introduces none."""
    data = packet.extensions.get(_EXTENSION, b"")
    values = int.from_bytes(data, "little") if len(data) == _BYTES else 0
    return (packet.layout, values) if values and packet.layout != NO_MODEL else None
