"""Validators for the fields of untrusted messages, as schemas of pydantic's core.

A validator takes a field's name and its decoded msgpack value. It returns the converted value or
raises a `WireError` with the abbreviated value and what was expected. `messages.py` attaches
validators to fields with `Annotated`. No value is coerced, except an integer to a float.
"""

from __future__ import annotations

import re
import reprlib
from collections.abc import Callable
from enum import StrEnum
from functools import cache, cached_property, lru_cache, partial
from ipaddress import AddressValueError, IPv4Address, IPv6Address
from typing import Any, get_type_hints

import msgpack
from pydantic_core import CoreSchema, SchemaValidator, ValidationError
from pydantic_core import core_schema as core

from p2pfl.core.codecs import CODECS
from p2pfl.errors import WireError
from p2pfl.support.text import printable

type Check = Callable[[str, Any], Any]
"""(field name, received value) -> validated value."""

_MAX_COUNT = 2**63 - 1
_ADDRESS_CHARS = 80
_PORT = re.compile(r"[1-9][0-9]{0,4}")
_ZONE = re.compile(r"%[A-Za-z0-9_.-]{1,32}\]")
REAL_MAX = 1e100
"""More than any distance of float32 vectors; sums and products of a few such numbers are finite."""

_BRIEF = reprlib.Repr()
"""Bounds the depth and length of the repr of untrusted values."""
_BRIEF.maxstring = _BRIEF.maxother = 60


def brief_repr(value: Any) -> str:
    """Return a repr of at most 60 characters, for error messages."""
    brief = _BRIEF.repr(value)
    return brief if len(brief) <= 60 else f"{brief[:57]}..."


class _Validator:
    """A `Check` that becomes a part of those around it, so a message takes one call of pydantic."""

    def __init__(self, *steps: CoreSchema) -> None:
        self.schema = core.chain_schema(list(steps))

    @cached_property
    def _compiled(self) -> SchemaValidator:
        return SchemaValidator(self.schema)

    def __call__(self, name: str, value: Any) -> Any:
        try:
            return self._compiled.validate_python(value)
        except ValidationError as error:
            first = error.errors(include_url=False)[0]
        path = ".".join([name, *(part for part in first["loc"] if isinstance(part, str))])
        raise WireError(f"{path} is {brief_repr(first['input'])}, expected {first['msg']}")


def _expect(wanted: str, *steps: CoreSchema) -> CoreSchema:
    """Join steps, and let an error in any of them say what is `wanted`."""
    schema = core.chain_schema(list(steps))
    return core.custom_error_schema(schema, "wire", custom_error_message=wanted)


def _then(convert: Callable[[Any], Any]) -> CoreSchema:
    return core.no_info_plain_validator_function(convert)


def _schema(check: Check, name: str = "item") -> CoreSchema:
    """Return a check as a step; a plain function raises its own `WireError`, with this name."""
    return check.schema if isinstance(check, _Validator) else _then(partial(check, name))


def _float(least: float) -> CoreSchema:
    return core.float_schema(ge=least, le=REAL_MAX, allow_inf_nan=False, strict=True)


_COUNT = core.int_schema(ge=0, le=_MAX_COUNT, strict=True)

count = _Validator(_expect("an integer from 0 to 2^63 - 1", _COUNT))
"""Accepts a non-negative integer, but not a bool."""
flag = _Validator(_expect("true or false", core.bool_schema(strict=True)))
real = _Validator(_expect(f"a finite number from 0 to {REAL_MAX:g}", _float(0)))
number = _Validator(_expect("a finite number", _float(-REAL_MAX)))
"""As `real`, but it may be negative."""


def count_to(power: int) -> Check:
    """Accept an integer from 0 to 2^`power`."""
    return _Validator(count.schema, _expect(f"at most 2^{power}", core.int_schema(le=2**power)))


def text(longest: int) -> Check:
    """Accept a string of at most `longest` characters."""
    short = core.str_schema(max_length=longest, strict=True)
    return _Validator(_expect(f"at most {longest} characters", short))


def label(longest: int) -> Check:
    """Accept display text; unprintable characters vary by Python version, so they are replaced."""
    return _Validator(_schema(text(longest)), _then(printable))


@lru_cache(1024)
def _bare_address(text: str) -> str:
    """Return a valid address without its zone; else nothing."""
    bare = _ZONE.sub("]", text)
    host, _, port = bare.rpartition(":")
    return bare if _PORT.fullmatch(port) and int(port) <= 65_535 and _is_canonical(host) else ""


def _is_canonical(host: str) -> bool:
    try:
        if not host.startswith("["):
            return str(IPv4Address(host)) == host
        ip = IPv6Address(host[1:-1])
    except AddressValueError:
        return False
    return not ip.scope_id and ip.ipv4_mapped is None and f"[{ip}]" == host


address = _Validator(
    _expect(
        "IP:port as in 10.0.0.5:4000",
        _schema(text(_ADDRESS_CHARS)),
        _then(_bare_address),
        core.str_schema(min_length=1),
    )
)
"""Accepts a canonical `IP:port`; a name would cause a lookup, and other text would reach logs.

An IPv6 zone (`%eth0`) is local to the sender and is removed.
"""


def matches(pattern: str) -> Check:
    """Accept a string that fully matches `pattern`."""
    return _Validator(_expect(pattern, core.str_schema(pattern=f"^(?:{pattern})$", strict=True)))


def one_of(kind: type[StrEnum]) -> Check:
    """Accept the value of a member of an enumeration."""
    return _Validator(
        _expect(f"one of {', '.join(kind)}", core.str_schema(strict=True), _then(kind))
    )


def codec_name(name: str, value: Any) -> str:
    """Accept the name of a registered codec."""
    if not isinstance(value, str) or value not in CODECS:
        raise WireError(f"{name} is {brief_repr(value)}, expected one of {', '.join(CODECS)}")
    return value


def raw(*lengths: int) -> Check:
    """Accept bytes of one of the given lengths."""
    each = [core.bytes_schema(min_length=one, max_length=one, strict=True) for one in lengths]
    return _Validator(
        _expect(f"{' or '.join(map(str, lengths))} bytes", core.union_schema([*each]))
    )


def packed(longest: int) -> Check:
    """Accept at most `longest` opaque bytes."""
    short = core.bytes_schema(max_length=longest, strict=True)
    return _Validator(_expect(f"at most {longest} bytes", short))


def optional(inner: Check) -> Check:
    """Accept None or a value that `inner` accepts."""
    return _Validator(core.nullable_schema(_schema(inner)))


def many(inner: Check, most: int) -> Check:
    """Accept a list of at most `most` values that `inner` accepts, as a tuple."""
    return _Validator(
        _expect(f"a list of at most {most}", core.list_schema(max_length=most, strict=True)),
        core.tuple_schema([_schema(inner)], variadic_item_index=0, fail_fast=True),
    )


ADDED = object()
"""Marks the last fields of a dataclass that earlier releases do not send; they need a default."""


@cache  # evaluating annotations is slow, and builds the validators of all nested records
def _annotations_of(kind: Any) -> dict[str, tuple[Any, ...]]:
    hints = get_type_hints(kind, include_extras=True)
    return {
        name: hint.__metadata__ for name, hint in hints.items() if hasattr(hint, "__metadata__")
    }


def checks_of(kind: type) -> dict[str, Check]:
    """Return the validators of a dataclass in field order, skipping fields that have none."""
    return {name: found[0] for name, found in _annotations_of(kind).items()}


def fields_of(kind: type) -> Check:
    """Accept a list of the fields of dataclass `kind`, as a dict; further ones are ignored."""
    checks = checks_of(kind)
    required = sum(ADDED not in found for found in _annotations_of(kind).values())
    named = {
        name: core.typed_dict_field(_schema(one, name), required=False)
        for name, one in checks.items()
    }
    return _Validator(
        _expect(f"{required} fields", core.list_schema(min_length=required, strict=True)),
        _then(lambda values: dict(zip(checks, values, strict=False))),
        core.typed_dict_schema(named),
    )


def parsed(kind: type) -> Check:
    """Accept a list of the fields of dataclass `kind`, as an instance."""
    return _Validator(_schema(fields_of(kind)), _then(lambda values: kind(**values)))


def unpacked(name: str, data: bytes | memoryview, **limits: int) -> Any:
    """Decode untrusted msgpack within msgpack's `limits`, or raise a `WireError` about `name`."""
    try:
        return msgpack.unpackb(data, **limits)
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise WireError(f"{name} is not msgpack: {type(error).__name__}") from None
