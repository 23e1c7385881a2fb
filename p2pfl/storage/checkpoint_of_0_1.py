"""Torch checkpoints of 0.1, whose vector held other tensors than today's.

0.1 put every parameter into it, frozen ones too, and running statistics only with `buffers =
"average"`. Today it holds the trained parameters and the statistics, variances as their roots.
"""

from __future__ import annotations

import logging
import shutil
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.core.parameters import SQRT, Layout, Vector
from p2pfl.errors import StateError
from p2pfl.ports import MODEL
from p2pfl.storage.checkpoint_file import CheckpointFile, newest

if TYPE_CHECKING:
    from p2pfl.ports import Learner, Store

log = logging.getLogger(__name__)

ORIGINAL = "checkpoint-0.1.safetensors"
"""The name under which a converted checkpoint is kept as it was."""

_STATISTICS = ("running_mean", "running_var")


def is_convertible(found: CheckpointFile, layout: Layout) -> bool:
    """Whether 0.1 wrote this checkpoint for the model that has this layout today."""
    if not found.about.get("p2pfl", "").startswith("0.1."):
        return False
    old = {entry.name: entry.shape for entry in found.layout.entries}
    for entry in layout.entries:
        name = entry.name.removesuffix(SQRT)
        if old.pop(name, entry.shape if name.endswith(_STATISTICS) else None) != entry.shape:
            return False
    return not old or "frozen base" in layout.facts


def upgrade_checkpoint(directory: Path, learner: Learner, store: Store) -> None:
    """Save a locked directory's checkpoint anew, if it is one of 0.1 that needs it.

    Raises:
        StateError: it has values that the model lacks, or the directory cannot be written.
    """
    found = newest(directory)
    layout = learner.layout
    if not found or found.about["layout"] == layout.digest or not is_convertible(found, layout):
        return
    old = found.saved
    initial = learner.initial()
    converted = replace(
        old,
        weights=_rearranged(old.weights, found.layout, layout, initial),
        learner=_changed_frozen_values(found, learner),
        momentum=None,
        previous=None,
    )
    if old.momentum is not None:
        zeros = np.zeros_like(initial)
        momentum = _rearranged(old.momentum, found.layout, layout, zeros, keeps_statistics=False)
        converted = replace(converted, momentum=momentum)
    if old.previous is not None:
        previous = _rearranged(old.previous, found.layout, layout, initial)
        converted = replace(converted, previous=previous)
    try:
        shutil.copy(found.path, directory / ORIGINAL)
        store.save(converted)
    except OSError as error:
        raise StateError(f"{found.path} of p2pfl 0.1 cannot be converted: {error}") from None
    log.warning("%s of p2pfl 0.1 is converted; the original is %s", found.path, ORIGINAL)


def _rearranged(
    vector: Vector, old: Layout, new: Layout, start: Vector, *, keeps_statistics: bool = True
) -> Vector:
    """A vector in the new layout; what the old one lacks is taken from `start`."""
    arrays = old.views(vector)
    result = start.copy()
    for entry, view in new.views(result).items():
        name = entry.removesuffix(SQRT)
        if name in arrays and (keeps_statistics or not name.endswith(_STATISTICS)):
            view[...] = np.sqrt(arrays[name].clip(0)) if entry.endswith(SQRT) else arrays[name]
    return result


def _changed_frozen_values(found: CheckpointFile, learner: Learner) -> dict[str, Vector]:
    """The saved frozen values that differ from the model's, as a learner's state.

    Raises:
        StateError: the model has no such value.
    """
    shared = {entry.name.removesuffix(SQRT) for entry in learner.layout.entries}
    frozen = learner.frozen()
    changed = {}
    for name, array in found.layout.views(found.saved.weights).items():
        if name in shared:
            continue
        if name not in frozen or frozen[name].shape != array.shape:
            raise StateError(
                f"{found.path} has '{name}' of shape {array.shape}, and this node's model has not; "
                "undo that change to continue from it, or start anew with another --state-dir; to "
                'keep the weights that fit, see "Change the model" in docs/operate.md'
            )
        if not np.array_equal(frozen[name], array):
            changed[MODEL + name] = array
    return changed
