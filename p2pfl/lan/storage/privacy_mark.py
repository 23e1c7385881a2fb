"""The mark in a model file's metadata that says how this node's records entered the weights.

epsilon 3, delta 1e-05    only through private steps; it says nothing of other nodes' records
none                      without noise
unknown                   not known, as in every file of p2pfl 0.2, which has no mark
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path

from p2pfl.lan.storage.checkpoint_file import HEADER_BYTES_MAX, METADATA
from p2pfl.support.files import open_nonblocking

KEY = "privacy"
NONE = "none"
UNKNOWN = "unknown"

_PRIVATE = re.compile(r"epsilon (\d+(?:\.\d+)?), delta (\d+(?:\.\d+)?(?:e-\d+)?)")


def private(epsilon: float, delta: float) -> str:
    """The mark of weights with this guarantee."""
    from p2pfl.core.privacy.privacy import round_up  # only private nodes load the accountant

    return f"epsilon {round_up(epsilon):g}, delta {delta:g}"


def weakest(marks: Iterable[str]) -> str:
    """The mark of weights that descend from weights with all of these marks; at least one."""
    marks = set(marks)
    if NONE in marks:
        return NONE
    found = [match for mark in marks if (match := _PRIVATE.fullmatch(mark))]
    if len(found) < len(marks):
        return UNKNOWN
    return private(max(float(one[1]) for one in found), max(float(one[2]) for one in found))


def read(path: Path) -> str | None:
    """The mark of a safetensors file; None if its header cannot be read."""
    try:
        with open_nonblocking(path) as file:
            length = min(int.from_bytes(file.read(8), "little"), HEADER_BYTES_MAX)
            return str(json.loads(file.read(length))[METADATA].get(KEY, UNKNOWN))
    except (OSError, ValueError, TypeError, LookupError, AttributeError, RecursionError):
        return None
