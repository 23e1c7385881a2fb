"""The mark in a model file's metadata that says how this node's records entered the weights.

epsilon 3, delta 1e-05    only through private steps; it says nothing of other nodes' records
Opacus                    only with the noise of Opacus, whose epsilon the script alone knows
Opacus in some steps      the same, but other steps had no noise, or are not known to have had it
none                      without noise
unknown                   not known, as in every file of p2pfl 0.2, which has no mark
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from p2pfl.errors import StateError
from p2pfl.storage.checkpoint_file import read_about

KEY = "privacy"
NONE = "none"
UNKNOWN = "unknown"
OPACUS = "Opacus"
PARTLY_OPACUS = "Opacus in some steps"

_PRIVATE = re.compile(r"epsilon (\d+(?:\.\d+)?), delta (\d+(?:\.\d+)?(?:e-\d+)?)")


def private(epsilon: float, delta: float) -> str:
    """The mark of weights with this guarantee."""
    from p2pfl.core.privacy.privacy import round_up  # only private nodes load the accountant

    return f"epsilon {round_up(epsilon):g}, delta {delta:g}"


def guarantee_of(mark: str) -> tuple[float, float] | None:
    """Return the epsilon and delta that a mark states, if it states any."""
    found = _PRIVATE.fullmatch(mark)
    return (float(found[1]), float(found[2])) if found else None


def weakest(marks: Iterable[str]) -> str:
    """The mark of weights that descend from weights with all of these marks; at least one."""
    marks = set(marks)
    if NONE in marks:
        return NONE
    found = [one for mark in marks if (one := guarantee_of(mark))]
    if len(found) < len(marks):
        return UNKNOWN
    return private(max(epsilon for epsilon, _ in found), max(delta for _, delta in found))


def read(path: Path) -> str | None:
    """The mark of a safetensors file; None if its header cannot be read."""
    with suppress(OSError, StateError):
        return read_about(path).get(KEY, UNKNOWN)
    return None
