"""Changes the model of a running device by replacing its node; a `Node` never changes its layout.

A `Follower` watches the node and names the next learner. The node then shuts down as usual, its
checkpoint is kept and converted, and a new node starts with the same id and port.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

from p2pfl.core.results.provenance import HISTORY, SHARED, UNKNOWN, Provenance
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.storage import provenance_text
from p2pfl.lan.storage.checkpoint_file import CheckpointFile, Checkpoints, newest
from p2pfl.lan.storage.kept_models import choose_model, keep_copy, model_path
from p2pfl.lan.worker import background
from p2pfl.node import Node
from p2pfl.ports import Checkpoint, Learner


class Follower(Protocol):
    """Decides which model a device trains."""

    async def next_learner(self, node: Node) -> Learner:
        """Watch a running node until it should be replaced by one with the returned learner."""
        ...

    def convert(self, found: CheckpointFile, learner: Learner) -> Checkpoint | None:
        """The checkpoint from which `learner` continues a model of another layout.

        Returns:
            None if that model is none of this follower's business.
        """
        ...


async def run_until_change(
    running: Coroutine[Any, Any, str], node: Node, follower: Follower
) -> str | Learner:
    """Await the reason why a node stopped, or stop it for the follower's next learner."""
    jobs: dict[str, Coroutine[Any, Any, str | Learner]]
    jobs = {"node": running, "follower": follower.next_learner(node)}
    async with background(**jobs) as tasks:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    return next(task.result() for task in tasks if not task.cancelled())


def convert_checkpoint(
    path: Path, checkpoints: Checkpoints, learner: Learner, follower: Follower
) -> None:
    """If the checkpoint of a locked state directory has another layout, keep it and convert it.

    The last shared model is converted too, or the result would be one that may have forgotten the
    members who have left.

    Raises:
        StateError: the directory cannot be read or written; its model is intact.
    """
    found = newest(path, training=False)
    if found is None or found.about["layout"] == learner.layout.digest:
        return
    saved = follower.convert(found, learner)
    if saved is None:
        return
    before = provenance_text.decode(found.about)
    provenance = _converted(before) if saved.age > 0 else UNKNOWN
    try:
        old = replace(found.saved, peers={}, provenance=before)
        keep_copy(path, found, old, SHARED if before.is_shared else HISTORY)
        if saved.age > 0 and not before.is_shared:
            _convert_shared(path, checkpoints, learner, follower)
        checkpoints.save(replace(saved, peers=found.saved.peers, provenance=provenance))
    except OSError as error:
        raise StateError(f"the new model cannot be saved in {path}: {error.strerror}") from None


def _convert_shared(
    path: Path, checkpoints: Checkpoints, learner: Learner, follower: Follower
) -> None:
    try:
        shared = choose_model(path, SHARED)
    except (ConfigError, StateError):
        return  # there is none, or it is damaged
    if (saved := follower.convert(shared, learner)) is not None:
        provenance = _converted(shared.saved.provenance)
        file = model_path(path, provenance)
        checkpoints.save_as(file, replace(saved, provenance=provenance), SHARED)


def _converted(provenance: Provenance) -> Provenance:
    """A moment later, since the time is part of a kept model's id."""
    return replace(provenance, at=provenance.at + 1e-3, score=None)
