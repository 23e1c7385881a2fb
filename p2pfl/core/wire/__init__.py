"""The messages and their bytes; `wire.py` has the format."""

from p2pfl.core.wire.wire import (
    LENGTH,
    MAX_PAYLOAD_VALUES,
    REQUESTS,
    VERSION,
    Head,
    Value,
    check_finite,
    decode,
    decode_header,
    encode,
    header,
    header_length,
    name_of,
    pack_values,
    unpack_values,
)

__all__ = [
    "LENGTH",
    "MAX_PAYLOAD_VALUES",
    "REQUESTS",
    "VERSION",
    "Head",
    "Value",
    "check_finite",
    "decode",
    "decode_header",
    "encode",
    "header",
    "header_length",
    "name_of",
    "pack_values",
    "unpack_values",
]
