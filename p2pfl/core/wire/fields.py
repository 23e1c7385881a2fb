"""Validators for the fields of untrusted messages.

A validator takes a field's name and its decoded msgpack value. It returns the converted value or
raises a `WireError` with the abbreviated value and what was expected. `messages.py` attaches
validators to fields with `Annotated`.
"""

from __future__ import annotations

import re
import reprlib
from collections.abc import Callable
from enum import StrEnum
from functools import cache, lru_cache
from ipaddress import AddressValueError, IPv4Address, IPv6Address
from typing import Any, get_type_hints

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


def count(name: str, value: Any) -> int:
    """Accept a non-negative integer, but not a bool."""
    if type(value) is not int or not 0 <= value <= _MAX_COUNT:
        raise WireError(f"{name} is {brief_repr(value)}, expected an integer from 0 to 2^63 - 1")
    return value


def flag(name: str, value: Any) -> bool:
    """Accept true or false."""
    if type(value) is not bool:
        raise WireError(f"{name} is {brief_repr(value)}, expected true or false")
    return value


def count_to(power: int) -> Check:
    """Accept an integer from 0 to 2^`power`."""

    def check(name: str, value: Any) -> int:
        if count(name, value) > 2**power:
            raise WireError(f"{name} is {brief_repr(value)}, expected at most 2^{power}")
        return int(value)

    return check


def real(name: str, value: Any) -> float:
    """Accept a number from 0 to `REAL_MAX`."""
    if type(value) not in (int, float) or not 0 <= value <= REAL_MAX:
        wanted = f"a finite number from 0 to {REAL_MAX:g}"
        raise WireError(f"{name} is {brief_repr(value)}, expected {wanted}")
    return float(value)


def number(name: str, value: Any) -> float:
    """Accept a number from -`REAL_MAX` to `REAL_MAX`."""
    if type(value) not in (int, float) or not abs(value) <= REAL_MAX:
        raise WireError(f"{name} is {brief_repr(value)}, expected a finite number")
    return float(value)


def text(longest: int) -> Check:
    """Accept a string of at most `longest` characters."""

    def check(name: str, value: Any) -> str:
        if not isinstance(value, str) or len(value) > longest:
            raise WireError(f"{name} is {brief_repr(value)}, expected at most {longest} characters")
        return value

    return check


def label(longest: int) -> Check:
    """Accept display text; unprintable characters vary by Python version, so they are replaced."""
    short = text(longest)

    def check(name: str, value: Any) -> str:
        return printable(short(name, value))

    return check


def address(name: str, value: Any) -> str:
    """Accept a canonical `IP:port`; a name would cause a lookup, and other text would reach
    logs.

    An IPv6 zone (`%eth0`) is local to the sender and is removed.
    """
    if isinstance(value, str) and len(value) <= _ADDRESS_CHARS and (bare := _bare_address(value)):
        return bare
    raise WireError(f"{name} is {brief_repr(value)}, expected IP:port as in 10.0.0.5:4000")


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


def matches(pattern: str) -> Check:
    """Accept a string that fully matches `pattern`."""
    compiled = re.compile(pattern)

    def check(name: str, value: Any) -> str:
        if not isinstance(value, str) or not compiled.fullmatch(value):
            raise WireError(f"{name} is {brief_repr(value)}, expected {pattern}")
        return value

    return check


def one_of(kind: type[StrEnum]) -> Check:
    """Accept the value of a member of an enumeration."""
    known = {member.value: member for member in kind}

    def check(name: str, value: Any) -> Any:
        if not isinstance(value, str) or value not in known:
            raise WireError(f"{name} is {brief_repr(value)}, expected one of {', '.join(known)}")
        return known[value]

    return check


def codec_name(name: str, value: Any) -> str:
    """Accept the name of a registered codec."""
    if not isinstance(value, str) or value not in CODECS:
        raise WireError(f"{name} is {brief_repr(value)}, expected one of {', '.join(CODECS)}")
    return value


def raw(*lengths: int) -> Check:
    """Accept bytes of one of the given lengths."""

    def check(name: str, value: Any) -> bytes:
        if type(value) is not bytes or len(value) not in lengths:
            wanted = " or ".join(map(str, lengths))
            raise WireError(f"{name} is {brief_repr(value)}, expected {wanted} bytes")
        return value

    return check


def packed(longest: int) -> Check:
    """Accept at most `longest` opaque bytes."""

    def check(name: str, value: Any) -> bytes:
        if type(value) is not bytes or len(value) > longest:
            raise WireError(f"{name} is {brief_repr(value)}, expected at most {longest} bytes")
        return value

    return check


def optional(inner: Check) -> Check:
    """Accept None or a value that `inner` accepts."""
    return lambda name, value: None if value is None else inner(name, value)


def many(inner: Check, most: int) -> Check:
    """Accept a list of at most `most` values that `inner` accepts, as a tuple."""

    def check(name: str, value: Any) -> tuple[Any, ...]:
        if not isinstance(value, list) or len(value) > most:
            raise WireError(f"{name} is {brief_repr(value)}, expected a list of at most {most}")
        return tuple(inner(name, item) for item in value)

    return check


ADDED = object()
"""Marks the last fields of a dataclass that earlier releases do not send; they need a default."""


def record(
    name: str, values: Any, checks: dict[str, Check], required: int | None = None
) -> dict[str, Any]:
    """Validate a list of positional fields and return them by name; further ones are ignored.

    Args:
        required: how many fields it must have; by default all.

    Raises:
        WireError: it is not a list of at least that length, or a field is invalid.
    """
    required = len(checks) if required is None else required
    if not isinstance(values, list) or len(values) < required:
        raise WireError(f"{name} is {brief_repr(values)}, expected {required} fields")
    return {
        field: check(f"{name}.{field}", value)
        for (field, check), value in zip(checks.items(), values, strict=False)
    }


@cache  # evaluating annotations is slow, and builds the validators of all nested records
def _annotations_of(kind: Any) -> dict[str, tuple[Any, ...]]:
    hints = get_type_hints(kind, include_extras=True)
    return {
        name: hint.__metadata__ for name, hint in hints.items() if hasattr(hint, "__metadata__")
    }


def checks_of(kind: type) -> dict[str, Check]:
    """Return the validators of a dataclass in field order, skipping fields that have none."""
    return {name: found[0] for name, found in _annotations_of(kind).items()}


def required_of(kind: type) -> int:
    """Return how many fields of a dataclass every release sends."""
    return sum(ADDED not in found for found in _annotations_of(kind).values())


def parsed(kind: type) -> Check:
    """Accept a list of the fields of dataclass `kind`, as an instance."""
    checks = checks_of(kind)
    required = required_of(kind)
    return lambda name, value: kind(**record(name, value, checks, required))
