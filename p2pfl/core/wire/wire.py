"""The wire format: serialisation and parsing of messages (PROTOCOL section 8).

    body := u32 header length (little-endian) | header (msgpack) | payload

The header is one msgpack array: version, type, packet fields, body fields, the payload's codec,
size and part or shapes (or nil), and optionally piggybacked node statuses and a map of extensions.
The payload is the raw bytes of `Encoded`, which transports receive into a buffer and send from
views, without copying.

Further parts and fields are ignored, so that later releases can add some. The sender's capabilities
travel as the status of `_NOBODY`.

Any input yields a `Packet` or a `WireError` that states what was expected. Every length is checked
before use. Fields and their validators come from the dataclasses in `messages.py`.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from operator import attrgetter
from typing import Any, get_args

import msgpack
import numpy as np

from p2pfl.core.codecs import (
    BYTES,
    LOW_RANK,
    LOW_RANK_FLOW,
    NEAR,
    TERNARY,
    Bytes,
    Encoded,
    codec_of,
)
from p2pfl.core.wire.fields import (
    brief_repr,
    checks_of,
    codec_name,
    count,
    fields_of,
    many,
    parsed,
    unpacked,
)
from p2pfl.core.wire.messages import (
    BITMAP,
    COPY_VALUES_MAX,
    SHAPES,
    STATUS_BYTES_MAX,
    UPDATES_BYTES_MAX,
    Body,
    CatchUp,
    Copied,
    CopyModel,
    Exchange,
    Flow,
    Holding,
    Model,
    ModelReply,
    NodeStatus,
    Packet,
    Piece,
    Reply,
    Request,
    Revocation,
    Rumour,
    SharedUpdates,
    ShareUpdates,
    SignedDigest,
    payload_of,
)
from p2pfl.errors import RuleError, UnknownMessageError, VersionError, WireError
from p2pfl.support.frozen import replaced
from p2pfl.support.text import printable

VERSION = 8
LENGTH = struct.Struct("<I")
MAX_PAYLOAD_VALUES = 1 << 34
"""A bound on what a header may claim; the receiver's own layout is the real one."""

_USUAL_HEADER_BYTES = 512
_MAX_STATUS_ITEMS = 64
_MAX_KEY_CHARS, _MAX_TEXT_CHARS = 32, 160
_MAX_LIST = 256
"""Bounds what msgpack allocates for nested lists. It exceeds every field's own limit, so that the
field's validator reports the error."""


_PACKET = fields_of(Packet)
_MAX_STATUSES = 9
_STATUSES = many(parsed(NodeStatus), _MAX_STATUSES)
_NOBODY = "00000000"
_CAPABILITIES_KEY = "can"
REQUESTS = tuple(kind.__name__.lower() for kind in get_args(Request))
"""The names of all requests on the wire."""
_KINDS: dict[str, type[Any]] = {
    kind.__name__.lower(): kind for kind in (*get_args(Request), *get_args(Reply))
}
_BODIES = {name: (kind, fields_of(kind)) for name, kind in _KINDS.items()}


def _getter(names: Iterable[str]) -> Callable[[Any], tuple[Any, ...]]:
    """Return a function that reads these attributes as a tuple."""
    if not (names := list(names)):
        return lambda message: ()
    first, *more = names
    if more:
        return attrgetter(first, *more)
    return lambda message: (getattr(message, first),)


_FIELDS = {
    kind: _getter(checks_of(kind))
    for kind in (
        Packet,
        Rumour,
        SignedDigest,
        Revocation,
        NodeStatus,
        Holding,
        Piece,
        *_KINDS.values(),
    )
}
assert list(checks_of(Packet))[-3:] == ["rumours", "digests", "revocations"]
_NAMES = {kind: name for name, kind in _KINDS.items()}
_WithPayload = (
    Exchange
    | Flow
    | ModelReply
    | CatchUp
    | Model
    | CopyModel
    | Copied
    | ShareUpdates
    | SharedUpdates
)
_WITH_PAYLOAD = frozenset(get_args(_WithPayload))
_FIXED_CODECS = {
    "copymodel": ("float32", COPY_VALUES_MAX),
    "copied": ("float32", COPY_VALUES_MAX),
    "shareupdates": (BYTES, UPDATES_BYTES_MAX),
    "sharedupdates": (BYTES, UPDATES_BYTES_MAX),
}
"""The messages whose payload has one codec, and its largest size."""


@dataclass(frozen=True, slots=True)
class Head:
    """A parsed header whose payload, if any, has not been read yet.

    Attributes:
        packet: its body's payload has no data yet.
        payload_bytes: exactly how many bytes follow.
    """

    packet: Packet
    payload_bytes: int

    def with_payload(self, data: Bytes) -> Packet:
        """Return the packet with validated `data`, (payload_bytes,) uint8, without copying it."""
        body = self.packet.body
        if not isinstance(body, _WithPayload) or body.payload is None:
            return self.packet
        encoded = replaced(body.payload, data=data)
        return replaced(self.packet, body=replaced(body, payload=encoded))


def name_of(body: Body) -> str:
    """The body's name on the wire, as in `exchange`."""
    return _NAMES[type(body)]


def header(packet: Packet) -> bytes:
    """Serialise the length-prefixed header."""
    kind = type(packet.body)
    payload = payload_of(packet.body)
    part = payload and (payload.part or payload.shapes)
    *fields, rumours, digests, revocations = _FIELDS[Packet](packet)
    head: tuple[Any, ...] = (
        VERSION,
        _NAMES[kind],
        (
            *fields,
            [*map(_FIELDS[Rumour], rumours)],
            digests and [*map(_FIELDS[SignedDigest], digests)],
            revocations and [*map(_FIELDS[Revocation], revocations)],
        ),
        _FIELDS[kind](packet.body),
        payload and (payload.codec, payload.size, part)[: 3 if part else 2],
    )
    statuses = [*map(_FIELDS[NodeStatus], packet.statuses)]
    if packet.capabilities:
        statuses[_MAX_STATUSES - 1 :] = [_announcement(packet.capabilities)]
    if packet.extensions:
        head += (statuses, dict(packet.extensions))
    elif statuses:
        head += (statuses,)
    packed: bytes = msgpack.Packer(buf_size=_USUAL_HEADER_BYTES, default=_nested).pack(head)
    return LENGTH.pack(len(packed)) + packed


def _nested(value: object) -> tuple[Any, ...]:
    """The fields of a dataclass within a body."""
    return _FIELDS[type(value)](value)


@lru_cache(maxsize=8)
def _announcement(capabilities: int) -> tuple[Any, ...]:
    """The fields of the status that announces capabilities."""
    values = pack_values({_CAPABILITIES_KEY: capabilities})
    return _FIELDS[NodeStatus](NodeStatus(_NOBODY, 0, 0, 0, values))


@lru_cache(maxsize=8)
def _announced(values: bytes) -> int:
    """The capabilities in the values of that status; 0 if there are none."""
    found = unpack_values(values).get(_CAPABILITIES_KEY)
    return found if type(found) is int and found > 0 else 0


def encode(packet: Packet) -> bytes:
    """Serialise a whole packet; copies the payload, so it is meant for small ones."""
    payload = payload_of(packet.body)
    return header(packet) + (payload.data.tobytes() if payload is not None else b"")


def header_length(prefix: bytes, longest: int) -> int:
    """Parse the header's length from the first four bytes.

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
        UnknownMessageError: its type is not one of this release.
    """
    head = unpacked("header", packed, max_array_len=_MAX_LIST, max_map_len=_MAX_LIST)
    if not isinstance(head, list) or not head:
        raise WireError(f"header is {brief_repr(head)}, expected a list")
    if type(head[0]) is not int or head[0] != VERSION:
        raise VersionError(f"version is {brief_repr(head[0])}, expected {VERSION}")
    if len(head) < 5:
        raise WireError(f"header has {len(head)} parts, expected at least 5")
    _, kind, packet, body, shape, *optional = head
    if not isinstance(kind, str) or kind not in _BODIES:
        failure = UnknownMessageError if isinstance(kind, str) else WireError
        raise failure(f"type is {brief_repr(kind)}, expected one of {', '.join(_BODIES)}")
    cls, check = _BODIES[kind]
    values = check(kind, body)
    payload_bytes = 0
    if cls in _WITH_PAYLOAD:
        payload = _payload(kind, shape)
        payload_bytes = 0 if payload is None else payload.nbytes
        values["payload"] = payload
    elif shape is not None:
        raise WireError(f"{kind} has a payload, expected none")
    envelope = _PACKET("packet", packet)
    envelope["capabilities"] = 0
    if optional:
        statuses = _STATUSES("packet.statuses", optional[0])
        if statuses and statuses[-1].node == _NOBODY:
            envelope["capabilities"] = _announced(statuses[-1].values)
            statuses = statuses[:-1]
        envelope["statuses"] = statuses
    if len(optional) > 1 and isinstance(optional[1], dict):
        envelope["extensions"] = {
            name: value
            for name, value in optional[1].items()
            if isinstance(name, str) and isinstance(value, bytes)
        }
    return Head(Packet(**envelope, body=cls(**values)), payload_bytes)


def decode(message: bytes) -> Packet:
    """Read one whole packet; the payload is copied.

    Raises:
        WireError: the message is malformed.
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
    payload = payload_of(head.packet.body)
    try:
        if payload is not None and data.size and not codec_of(payload.codec).finite(data):
            raise WireError("payload has a value that is not finite")
    except RuleError as error:  # a peer may send any bytes
        raise WireError(str(error)) from error


def _payload(kind: str, shape: Any) -> Encoded | None:
    if shape is None:
        if kind in ("model", "copymodel", "copied"):
            return None
        raise WireError(f"{kind} has no payload")
    if not isinstance(shape, list) or len(shape) < 2:
        raise WireError(f"payload is {brief_repr(shape)}, expected [codec, size]")
    codec, size, rest = shape[0], count("size", shape[1]), shape[2:]
    no_data = np.empty(0, np.uint8)
    if kind in _FIXED_CODECS:
        only, most = _FIXED_CODECS[kind]
        if codec != only or not 0 < size <= most:
            raise WireError(f"payload is {brief_repr(shape)}, expected 1 to {most} {only}")
        return Encoded(only, size, no_data)
    if not 0 < size <= MAX_PAYLOAD_VALUES:
        raise WireError(f"size is {size}, expected 1 to {MAX_PAYLOAD_VALUES}")
    if (kind, codec) in (("exchange", LOW_RANK), ("flow", LOW_RANK_FLOW)):
        return Encoded(codec, size, no_data, shapes=SHAPES("shapes", rest[0]) if rest else b"")
    if (kind, codec) not in (("exchange", NEAR), ("flow", TERNARY)):
        codec_name("codec", codec)
    return Encoded(codec, size, no_data, BITMAP("part", rest[0]) if rest else b"")


# --- node status values --------------------------------------------------------------------------

type Value = bool | int | float | str | list[Any] | None


def pack_values(values: Mapping[str, Value]) -> bytes:
    """Serialise a node's status values, dropping the last keys until they fit."""
    plain = _sanitize(values)
    while len(data := msgpack.packb(plain, use_single_float=True)) > STATUS_BYTES_MAX:
        plain.popitem()
    return bytes(data)


def unpack_values(data: bytes, *, only: str = "") -> dict[str, Value]:
    """Parse untrusted status values into plain, finite and short ones; never raises.

    Unknown keys are kept; invalid values become None. `only` names the one key that is wanted.
    """
    most = _MAX_STATUS_ITEMS
    try:
        found = msgpack.unpackb(data, raw=False, max_array_len=most, max_map_len=most)
    except ValueError, RecursionError, msgpack.UnpackException:
        return {}
    if not isinstance(found, dict):
        return {}
    return _sanitize({only: found.get(only)} if only else found)


def _sanitize(values: Mapping[str, Any]) -> dict[str, Value]:
    plain: dict[str, Value] = {}
    for key, value in values.items():
        if isinstance(key, str) and len(key) <= _MAX_KEY_CHARS and key.isprintable():
            plain[key] = [*map(_scalar, value)] if isinstance(value, list) else _scalar(value)
    return plain


def _scalar(value: Any) -> bool | int | float | str | None:
    if isinstance(value, str):
        return printable(value[:_MAX_TEXT_CHARS])
    if isinstance(value, float):
        # floats are sent as float32, which has seven digits
        return float(f"{value:.7g}") if math.isfinite(value) else None
    return value if isinstance(value, int) and abs(value) < 1 << 63 else None
