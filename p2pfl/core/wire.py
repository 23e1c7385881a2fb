"""Messages to bytes and back (PROTOCOL section 8).

    body := u32 header length (little-endian) | header (msgpack) | payload

The header is one msgpack array: version, type, the packet's fields, the body's fields, codec and
size of the payload where the body has one, and, where anything of it rides, what nodes say of
themselves. The payload is the raw bytes of `Encoded`: it is received straight into a buffer and
sent from views, so this module never holds a copy of it.

Rules of the file: whatever the bytes, the result is a `Packet` or a `WireError` that says what was
expected; every length is checked before it is believed; the fields of a message, and their checks,
are those of its dataclass (`messages.py`).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, replace
from operator import attrgetter
from typing import Any, TypeAlias, get_args

import msgpack
import numpy as np

from p2pfl.core.codecs import CODECS, Bytes, Encoded
from p2pfl.core.fields import checks_of, codec_name, count, many, parsed, record, shown
from p2pfl.core.messages import (
    STATUS_BYTES_MAX,
    Body,
    CatchUp,
    Exchange,
    Flow,
    Model,
    ModelReply,
    NodeStatus,
    Packet,
    Reply,
    Request,
    Revocation,
    Rumour,
    SignedDigest,
    payload_of,
)
from p2pfl.errors import VersionError, WireError
from p2pfl.text import printable

VERSION = 5
LENGTH = struct.Struct("<I")
MAX_PAYLOAD_VALUES = 1 << 34
"""A bound on what a header may claim; the receiver's own layout is the real one."""

_MAX_STATUS_KEYS = _MAX_STATUS_ITEMS = 64
_MAX_KEY_CHARS, _MAX_TEXT_CHARS = 32, 160
_MAX_LIST = 256
"""Above every list of ours, so that its own check can name it; a list is allocated when its length
is read, and a header of nested ones must not claim hundreds of megabytes."""


_PACKET = checks_of(Packet)
_TOLD = many(parsed(NodeStatus), 9)
_KINDS: dict[str, type[Any]] = {
    kind.__name__.lower(): kind for kind in (*get_args(Request), *get_args(Reply))
}
_BODIES = {name: (kind, checks_of(kind)) for name, kind in _KINDS.items()}


def _taken(names: Iterable[str]) -> Callable[[Any], tuple[Any, ...]]:
    """Reads these fields; an enumeration's value is a string, which is how it is packed."""
    first, *more = names
    if more:
        return attrgetter(first, *more)
    return lambda said: (getattr(said, first),)


_fields_of_packet, _fields_of_rumour = _taken(_PACKET), _taken(checks_of(Rumour))
_fields_of_body = {kind: _taken(checks) for kind, (_, checks) in _BODIES.items()}
_fields_of_statement, _fields_of_revocation = (
    _taken(checks_of(SignedDigest)),
    _taken(checks_of(Revocation)),
)
_fields_of_status = _taken(checks_of(NodeStatus))
assert list(_PACKET)[-3:] == ["rumours", "digests", "revocations"]
_NAMES = {kind: name for name, kind in _KINDS.items()}
_WITH_PAYLOAD = {kind for kind in _KINDS.values() if "payload" in {f.name for f in fields(kind)}}


@dataclass(frozen=True, slots=True)
class Head:
    """A header that was read: a packet whose payload, if any, is still to come.

    Attributes:
        packet: its body's payload has no data yet.
        payload_bytes: exactly how many bytes follow.
    """

    packet: Packet
    payload_bytes: int

    def with_payload(self, data: Bytes) -> Packet:
        """The whole packet: `data` is (payload_bytes,) uint8, was checked, and is not copied."""
        body = self.packet.body
        if (
            not isinstance(body, Exchange | Flow | ModelReply | CatchUp | Model)
            or body.payload is None
        ):
            return self.packet
        encoded = replace(body.payload, data=data)
        return replace(self.packet, body=replace(body, payload=encoded))


def name_of(body: Body) -> str:
    """The body's name on the wire, as in `exchange`."""
    return _NAMES[type(body)]


def header(packet: Packet) -> bytes:
    """Everything but the payload, its length in front."""
    kind = name_of(packet.body)
    payload = payload_of(packet.body)
    *fields, rumours, digests, revocations = _fields_of_packet(packet)
    head: tuple[Any, ...] = (
        VERSION,
        kind,
        (
            *fields,
            [_fields_of_rumour(rumour) for rumour in rumours],
            [_fields_of_statement(statement) for statement in digests],
            [_fields_of_revocation(revocation) for revocation in revocations],
        ),
        _fields_of_body[kind](packet.body),
        (payload.codec, payload.size) if payload is not None else None,
    )
    if packet.statuses:
        head += ([_fields_of_status(status) for status in packet.statuses],)
    packed: bytes = msgpack.packb(head, use_bin_type=True)
    return LENGTH.pack(len(packed)) + packed


def encode(packet: Packet) -> bytes:
    """A whole small packet as one string of bytes."""
    payload = payload_of(packet.body)
    return header(packet) + (payload.data.tobytes() if payload is not None else b"")


def header_length(prefix: bytes, longest: int) -> int:
    """How long the header is, from the first four bytes.

    Raises:
        WireError: longer than `longest` bytes, or empty.
    """
    if len(prefix) < LENGTH.size:
        raise WireError(f"message has {len(prefix)} bytes, expected at least {LENGTH.size}")
    (length,) = LENGTH.unpack(prefix[: LENGTH.size])
    if not 0 < length <= longest:
        raise WireError(f"header has {length} bytes, expected 1 to {longest}")
    return int(length)


def decode_header(packed: bytes) -> Head:
    """Read a header (without its length).

    Raises:
        WireError: anything but a complete, well-formed header of this version.
    """
    try:
        head = msgpack.unpackb(
            packed, raw=False, strict_map_key=True, max_array_len=_MAX_LIST, max_map_len=0
        )
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise WireError(f"header is not msgpack: {str(error) or type(error).__name__}") from None
    if not isinstance(head, list) or not head:
        raise WireError(f"header is {shown(head)}, expected a list")
    if type(head[0]) is not int or head[0] != VERSION:
        raise VersionError(f"version is {shown(head[0])}, expected {VERSION}")
    if len(head) not in (5, 6):
        raise WireError(f"header has {len(head)} parts, expected 5 or 6")
    _, kind, packet, body, shape, *statuses = head
    if not isinstance(kind, str) or kind not in _BODIES:
        raise WireError(f"type is {shown(kind)}, expected one of {', '.join(_BODIES)}")
    cls, checks = _BODIES[kind]
    values = record(kind, body, checks)
    payload_bytes = 0
    if cls in _WITH_PAYLOAD:
        payload = _payload(kind, shape)
        payload_bytes = 0 if payload is None else payload.nbytes
        values["payload"] = payload
    elif shape is not None:
        raise WireError(f"{kind} has a payload, expected none")
    riding = record("packet", packet, _PACKET)
    if statuses:
        riding["statuses"] = _TOLD("packet.statuses", statuses[0])
    return Head(Packet(**riding, body=cls(**values)), payload_bytes)


def decode(message: bytes) -> Packet:
    """Read one whole packet; the payload is copied.

    Raises:
        WireError: whatever is wrong with the bytes.
    """
    length = header_length(message, len(message))
    end = LENGTH.size + length
    head = decode_header(message[LENGTH.size : end])
    if len(message) != end + head.payload_bytes:
        raise WireError(f"payload has {len(message) - end} bytes, expected {head.payload_bytes}")
    data = np.frombuffer(message, np.uint8, offset=end).copy()
    check_finite(head, data)
    return head.with_payload(data)


def check_finite(head: Head, data: Bytes) -> None:
    """Check payload bytes as they arrive: `data` starts and ends at blocks of the codec.

    Raises:
        WireError: a value is not finite.
    """
    awaited = payload_of(head.packet.body)
    if awaited is not None and data.size and not CODECS[awaited.codec].finite(data):
        raise WireError("payload has a value that is not finite")


def _payload(kind: str, shape: Any) -> Encoded | None:
    if shape is None:
        if kind == "model":
            return None
        raise WireError(f"{kind} has no payload")
    if not isinstance(shape, list) or len(shape) != 2:
        raise WireError(f"payload is {shown(shape)}, expected [codec, size]")
    codec, size = codec_name("codec", shape[0]), count("size", shape[1])
    if not 0 < size <= MAX_PAYLOAD_VALUES:
        raise WireError(f"size is {size}, expected 1 to {MAX_PAYLOAD_VALUES}")
    return Encoded(codec, size, np.empty(0, np.uint8))


# --- what a node says of itself -----------------------------------------------------------------

Value: TypeAlias = bool | int | float | str | list[Any] | None


def pack_values(values: Mapping[str, Value]) -> bytes:
    """The state of a node as it travels; what does not fit is left out, the last keys first."""
    plain = _checked(values)
    while len(data := msgpack.packb(plain, use_single_float=True)) > STATUS_BYTES_MAX:
        plain.popitem()
    return bytes(data)


def unpack_values(data: bytes) -> dict[str, Value]:
    """What a node says of itself, whatever the bytes: all values are plain, finite and short.

    A key that we do not know is kept; a value that is nothing of that kind is None.
    """
    most = _MAX_STATUS_ITEMS
    try:
        found = msgpack.unpackb(data, raw=False, max_array_len=most, max_map_len=most)
    except (ValueError, RecursionError, msgpack.UnpackException):
        return {}
    return _checked(found) if isinstance(found, dict) else {}


def _checked(values: Mapping[str, Any]) -> dict[str, Value]:
    plain: dict[str, Value] = {}
    for key, value in values.items():
        if isinstance(key, str) and len(key) <= _MAX_KEY_CHARS and key.isprintable():
            plain[key] = [*map(_scalar, value)] if isinstance(value, list) else _scalar(value)
    return plain


def _scalar(value: Any) -> bool | int | float | str | None:
    if isinstance(value, str):
        return printable(value[:_MAX_TEXT_CHARS])
    if isinstance(value, float):
        # as many digits as a float32 has, which is what travels
        return float(f"{value:.7g}") if math.isfinite(value) else None
    return value if isinstance(value, int) and abs(value) < 1 << 63 else None
