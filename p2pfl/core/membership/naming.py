"""Finds the member that an operator means by a name or a short id."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Mapping

from p2pfl.errors import ConfigError
from p2pfl.support.text import nfc, one_line
from p2pfl.support.units import list_text

SHORT_ID_DIGITS = 8
"""As in the table of members."""


def find_member(
    word: str,
    names: Mapping[str, str],
    likely: Container[str] = (),
    state_of: Callable[[str], str] | None = None,
) -> str:
    """Return the id of the one member that has this name, or an id that begins so.

    Args:
        names: by id.
        likely: if one of these ids fits, no others count.
        state_of: describes a member, so that the operator can choose among several.

    Raises:
        ConfigError: none fits, or several do.
    """
    digits = "".join(word.split()).replace("-", "").lower()
    found = sorted(
        node
        for node, name in names.items()
        if nfc(name) == nfc(word) or (len(digits) >= SHORT_ID_DIGITS and node.startswith(digits))
    )
    found = [node for node in found if node in likely] or found
    if len(found) == 1:
        return found[0]

    def described(node: str) -> str:
        state = f": {state_of(node)}" if found and state_of else ""
        return f"{names[node]} ({node[:SHORT_ID_DIGITS]}{state})"

    # all that fit are listed, since the operator needs the id of one
    listed = one_line(list_text(sorted(map(described, found or names)), len(found) or 12))
    word = one_line(word[:80])
    if found:
        raise ConfigError(f"'{word}' fits {listed}; give the id of one")
    raise ConfigError(f"this node knows no member '{word}'{listed and f', only {listed}'}")


def name_tag(swarm: str) -> str:
    """Return what a swarm with a key announces of its name; whoever guesses that can confirm it."""
    return hashlib.sha256(f"p2pfl name 1 {swarm}".encode()).hexdigest()[:16]
