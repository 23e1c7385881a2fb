"""Finds the member that an operator means by a name or a short id."""

from __future__ import annotations

from collections.abc import Mapping

from p2pfl.errors import ConfigError
from p2pfl.support.text import nfc, one_line
from p2pfl.support.units import list_text

SHORT_ID_DIGITS = 8
"""As in the table of members."""


def find_member(word: str, names: Mapping[str, str]) -> str:
    """Return the id of the one member that has this name, or an id that begins so.

    Args:
        names: by id.

    Raises:
        ConfigError: none fits, or several do.
    """
    digits = "".join(word.split()).replace("-", "").lower()
    found = sorted(
        node
        for node, name in names.items()
        if nfc(name) == nfc(word) or (len(digits) >= SHORT_ID_DIGITS and node.startswith(digits))
    )
    if len(found) == 1:
        return found[0]
    shown = sorted(f"{names[node]} ({node[:SHORT_ID_DIGITS]})" for node in found or names)
    listed, word = one_line(list_text(shown, 12)), one_line(word[:80])
    if found:
        raise ConfigError(f"'{word}' fits {listed}; give the id of one")
    raise ConfigError(f"this node knows no member '{word}'{listed and f', only {listed}'}")
