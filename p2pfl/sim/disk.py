"""A simulated disk with a node's identity, checkpoints, kept models and documents."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from errno import ENOSPC
from pathlib import Path

from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.parameters import as_metadata
from p2pfl.core.replication.documents import Document
from p2pfl.core.results.listing import Listed, Listing, file_stem, model_id
from p2pfl.core.results.provenance import LATEST, MEAN
from p2pfl.errors import ConfigError, StateError
from p2pfl.node.training.kept_models import without_training
from p2pfl.ports import Checkpoint, StoredModel

_FOLDER = Path("simulated")
"""Stands for the state directory in messages."""


@dataclass(frozen=True, slots=True)
class File:
    """A model on a disk, and why it was written."""

    saved: Checkpoint
    layout: Layout
    reason: str = LATEST

    @property
    def id(self) -> str:
        """As in `Listed`."""
        return LATEST if self.reason == LATEST else model_id(self.saved.provenance)

    def listed(self) -> Listed:
        """Its entry in a listing."""
        saved = self.saved
        nbytes = saved.weights.nbytes + sum(array.nbytes for array in saved.learner.values())
        path = _FOLDER / (LATEST if self.reason == LATEST else file_stem(saved.provenance))
        return Listed(self.id, path, self.reason, saved.provenance, self.layout.digest, nbytes)

    def stored(self, name: str = MEAN) -> StoredModel:
        """A copy of it, as a real file would be read."""
        about = as_metadata(self.layout.facts)
        about["layout"] = self.layout.digest
        saved = replace(without_training(self.saved.as_model(name)), peers=self.saved.peers)
        return StoredModel(_FOLDER / self.id, self.layout, _copy(saved), about)


@dataclass(slots=True)
class Disk:
    """A simulated disk, which survives crashes and can fail.

    As on a real disk, checkpoints are atomic and the previous one is kept. A power cut during a
    write leaves the newest checkpoint unreadable.

    Attributes:
        incarnation: starts so far; written at each start, before anything else.
        node: the node's id, made at the first start.
        newest, previous: the last two checkpoints; `newest` is None after a torn write.
        newest_layout, previous_layout: theirs; None for one that no node has written.
        models: the kept models by the names of their files.
        documents, quota: as they were last saved.
        questions: the files of a site of a roster, by name.
        is_full: nothing can be written.
        is_torn: the next checkpoint is interrupted by a power cut, which calls `cut`.
        torn: number of interrupted writes.
    """

    incarnation: int = 0
    node: str = ""
    newest: Checkpoint | None = None
    previous: Checkpoint | None = None
    newest_layout: Layout | None = None
    previous_layout: Layout | None = None
    models: dict[str, File] = field(default_factory=dict)
    documents: Sequence[Document] = ()
    questions: dict[str, bytes] = field(default_factory=dict)
    is_full: bool = False
    is_torn: bool = False
    torn: int = 0
    cut: Callable[[], None] = field(default=lambda: None)
    quota: bytes | None = None

    def save(self, checkpoint: Checkpoint, layout: Layout | None = None) -> None:
        """Write a checkpoint.

        Raises:
            OSError: the disk is full; existing checkpoints are intact.
        """
        self._check_room()
        if self.newest is not None:
            self.previous, self.previous_layout = self.newest, self.newest_layout
        if self.is_torn:
            self.newest, self.is_torn, self.torn = None, False, self.torn + 1
            self.cut()
            return
        self.newest, self.newest_layout = _copy(checkpoint), layout

    def load(self) -> Checkpoint | None:
        """Return a copy of the newest readable checkpoint."""
        checkpoint = self.newest or self.previous
        return None if checkpoint is None else _copy(checkpoint)

    def keep(self, model: File) -> None:
        """Add a kept model; raises as `save`."""
        self._check_room()
        self.models[file_stem(model.saved.provenance)] = replace(model, saved=_copy(model.saved))

    def listing(self) -> Listing:
        """List the checkpoint and the kept models, as `p2pfl models` does."""
        models = [file.listed() for file in self._files().values()]
        return Listing(sorted(models, key=lambda model: -model.provenance.at))

    def choose(self, choice: str | None = None) -> StoredModel:
        """Load a model by its name or id; by default the swarm's result, as `p2pfl export` does.

        Raises:
            ConfigError: there is no such model.
        """
        listing = self.listing()
        listed = listing.find(choice or listing.default)
        if listed is None:
            raise ConfigError(f"the simulated disk has no model '{choice or LATEST}'")
        return self._files()[Path(listed.path).name].stored(choice or listing.default)

    def checkpoint(self) -> StoredModel | None:
        """Load the newest readable checkpoint that a node has written."""
        file = self._files().get(LATEST)
        return None if file is None else file.stored()

    def wipe(self) -> None:
        """Erase everything, the identity too."""
        self.incarnation, self.node = 0, ""
        self.forget_model()
        self.questions, self.quota = {}, None

    def set_aside(self, layout: Layout) -> Listed | None:
        """Erase a model of another layout, which a real node moves away; return its checkpoint."""
        latest = self.listing().latest
        if latest is None or latest.layout == layout.digest:
            return None
        self.forget_model()
        return latest

    def forget_model(self) -> None:
        """Erase all files that belong to the model."""
        self.newest = self.previous = None
        self.newest_layout = self.previous_layout = None
        self.models = {}
        self.documents = ()

    def _files(self) -> dict[str, File]:
        saved = self.newest or self.previous
        layout = self.newest_layout if self.newest else self.previous_layout
        if saved is None or layout is None:
            return self.models
        return {LATEST: File(saved, layout)} | self.models

    def _check_room(self) -> None:
        if self.is_full:
            raise OSError(ENOSPC, "No space left on device")


@dataclass(slots=True, eq=False)
class OpenDisk:
    """A disk as one node has opened it: its `Store` and its `ModelFiles`.

    Attributes:
        is_killed: returns whether the node's process was killed, and so writes nothing.
    """

    disk: Disk
    layout: Layout
    is_killed: Callable[[], bool]
    lock: AbstractContextManager[object] = field(default_factory=nullcontext)

    def save(self, saved: Checkpoint) -> None:
        """See `Disk.save`."""
        if not self.is_killed():
            self.disk.save(saved, self.layout)

    def resume(self) -> Checkpoint | None:
        """Load the checkpoint for the node.

        Raises:
            StateError: it is of another model.
        """
        latest = self.disk.listing().find(LATEST)
        if latest is not None and latest.reason == LATEST and latest.layout != self.layout.digest:
            raise StateError("the checkpoint on the simulated disk is of another model")
        return self.disk.load()

    def save_quota(self, data: bytes) -> None:
        """See `QuotaStore`."""
        self.disk._check_room()
        self.disk.quota = data

    def load_quota(self) -> bytes | None:
        """See `QuotaStore`."""
        return self.disk.quota

    def save_documents(self, documents: Sequence[Document]) -> None:
        """Replace the documents, unless the disk is full."""
        if not (self.is_killed() or self.disk.is_full):
            self.disk.documents = documents

    def listing(self) -> Listing:
        """See `Disk.listing`."""
        return self.disk.listing()

    def checkpoint(self) -> StoredModel | None:
        """See `Disk.checkpoint`."""
        return self.disk.checkpoint()

    def load(self, choice: str) -> StoredModel:
        """See `Disk.choose`."""
        return self.disk.choose(choice)

    def write(self, model: Checkpoint, reason: str) -> None:
        """See `Disk.keep`."""
        if not self.is_killed():
            self.disk.keep(File(model, self.layout, reason))

    def write_copy(self, found: StoredModel, reason: str) -> None:
        """Keep a model that was loaded from this disk."""
        if not self.is_killed():
            self.disk.keep(File(replace(found.saved, peers={}), found.layout, reason))

    def delete(self, model: Listed) -> None:
        """Delete a kept model, if it is still there."""
        if not self.is_killed():
            self.disk.models.pop(Path(model.path).name, None)

    def free_bytes(self) -> float:
        """A simulated disk is either full or endless."""
        return 0.0 if self.disk.is_full else math.inf


def _copy(checkpoint: Checkpoint) -> Checkpoint:
    """Copy all arrays, since the node updates them in place."""
    return replace(
        checkpoint,
        weights=checkpoint.weights.copy(),
        learner={name: array.copy() for name, array in checkpoint.learner.items()},
        momentum=None if checkpoint.momentum is None else checkpoint.momentum.copy(),
        previous=None if checkpoint.previous is None else checkpoint.previous.copy(),
        correction=None if checkpoint.correction is None else checkpoint.correction.copy(),
        mean=None if checkpoint.mean is None else checkpoint.mean.copy(),
    )
