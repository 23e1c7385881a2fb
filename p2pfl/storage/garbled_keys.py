"""Reads a key of a stored JSON file whose name is garbled.

Such a key would fall back to its default, which protects less. Its value is still there, though.
So an unknown key is taken for the missing one that it resembles. Other unknown keys stay as they
are, since a file with a further key must open.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any

log = logging.getLogger(__name__)

_ALIKE = 0.75
"""The similarity of two names of four letters that differ in one."""


def ungarbled(
    found: Mapping[str, Any], known: Collection[str], file: Path | None = None
) -> dict[str, Any]:
    """Return the entries with the `known` names of garbled keys; a warning names `file`, if any."""
    entries = dict(found)
    for key in [key for key in found if key not in known]:
        missing = [name for name in known if name not in entries]
        for name in get_close_matches(key, missing, n=1, cutoff=_ALIKE):
            entries[name] = entries.pop(key)
            if file is not None:
                log.warning("%s is damaged: its key %r is taken for %r", file, key, name)
    return entries
