"""The kinds of documents. Each subject declares its own, beside the record that it holds.

A node stores and forwards documents of any name. A kind adds what those who read or publish one
need to know: how its content is parsed, and whether it says anything about its author's rows.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from p2pfl.errors import ConfigError


@dataclass(frozen=True)
class DocumentKind[T]:
    """What the documents of one name hold.

    Attributes:
        name: lower-case letters, digits and `-`; at most 16.
        parse: reads the bytes of another node, and raises `WireError` if they are not valid.
        tells_of_data: others can learn something about the author's rows from it. A site with a
            roster withdraws such documents, since it promises to send nothing but masked sums.
    """

    name: str
    parse: Callable[[bytes], T]
    tells_of_data: bool


KINDS: dict[str, DocumentKind[Any]] = {}
"""The kinds that the modules imported so far have declared, by name."""


def declare[T](name: str, parse: Callable[[bytes], T], *, tells_of_data: bool) -> DocumentKind[T]:
    """Register a kind of document and return it.

    Raises:
        ConfigError: the name is not allowed, or another kind has it.
    """
    check_name(name)
    if name in KINDS:
        raise ConfigError(f"a kind of document named '{name}' is declared already")
    kind = KINDS[name] = DocumentKind(name, parse, tells_of_data)
    return kind


def check_name(name: str) -> None:
    """Raise `ConfigError` for a name with which peers would refuse all of a node's documents."""
    if not re.fullmatch("[a-z0-9-]{1,16}", name):
        raise ConfigError(
            f"a document cannot be named '{name}'; use 1 to 16 lower-case letters, digits and -"
        )


def may_tell_of_data(name: str) -> bool:
    """Whether documents of this name may tell of rows, as those of an unknown kind may."""
    return name not in KINDS or KINDS[name].tells_of_data
