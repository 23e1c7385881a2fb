"""The sentences about a seal, which are the same wherever it is shown."""

from __future__ import annotations

from p2pfl.core.results.seal import Seal
from p2pfl.support.units import list_text, size_text

SPENT = (
    "these data have spent their privacy budget; a next run needs a larger epsilon, or only new "
    "records under another name (that of their table, or privacy.data)"
)
MAY_BE_SUPERSEDED = "the run may have ended elsewhere with another model"
"""Begins the fact `short` in the seal of members that were cut off from the others."""


def is_own_copy(seal: Seal) -> bool:
    """Whether its signers have ended apart from members that may have the run's real result."""
    return seal.short.startswith(MAY_BE_SUPERSEDED)


def model_of(seal: Seal) -> str:
    """Name a sealed model by its id and by those who trained it."""
    if is_own_copy(seal):
        return f"only the copy {seal.model_id} of {list_text(sorted(seal.signers.values()))}"
    names = list_text(sorted(set(seal.trainers.values())))
    if seal.retired:
        names += f" (retired: {list_text(seal.retired)})"
    return f"model {seal.model_id} of {names}" if names else f"the untrained model {seal.model_id}"


def limit_text(limited_by: str, bytes_sent: int) -> str:
    """Say of a member of a run by epochs what it has sent, and what has limited it."""
    why = {
        "line": "the line limited its updates",
        "rounds": "waited for the others in each round",
        "distance": "its distance from the others set its pace",
    }.get(limited_by, "the processor set its pace")
    return f"sent {size_text(bytes_sent)}, and {why}"


def ending(final: Seal) -> str:
    """Say how a run has ended. A partial end never has the words of a complete one."""
    why = final.candidate.ending
    if final.is_partial:
        return f"the result is partial, as {final.shortfall}; it is {model_of(final)}: {why}"
    return f"the run has ended with {model_of(final)}: {why}"
