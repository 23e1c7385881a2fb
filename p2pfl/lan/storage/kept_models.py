"""The models of a state directory: the latest checkpoint, and those kept in `models/`.

A kept model is a checkpoint file without training state, `models/ID.safetensors`. Its metadata say
why it was kept, so there is no index that a crash could damage, and reading is safe while a node
runs. The shared model is the newest that was taken while the swarm trained together.
"""

from __future__ import annotations

import errno
import logging
import math
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import blake2b
from pathlib import Path
from threading import Lock

from p2pfl.core.results.provenance import (
    BEST,
    LATEST,
    SHARED,
    Provenance,
    default_choice,
    supersedes,
)
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.storage import provenance_text
from p2pfl.lan.storage.checkpoint_file import (
    CHOSEN_AS,
    KEPT_AS,
    MODELS,
    NEWEST,
    PREVIOUS,
    CheckpointFile,
    Checkpoints,
    newest,
    read,
    read_about,
)
from p2pfl.ports import OPTIMIZER, Checkpoint
from p2pfl.support.atomic_write import TEMPORARY, atomic_write
from p2pfl.support.units import size_text

log = logging.getLogger(__name__)

_BUDGET_BYTES = 1e9
_BUDGET_MODELS = 3.5
"""The default budget is the larger of the two: room for the shared, the best and an earlier one."""
_MODELS_MAX = 24
_FREE_MODELS = 5
"""So much of the disk stays free for the next checkpoint, which has moments too."""


@dataclass(frozen=True, slots=True)
class Listed:
    """A model on the disk, known by its header.

    Attributes:
        id: six hex digits; `LATEST` for the checkpoint.
        reason: why it was written: `LATEST`, `SHARED`, `BEST` or `HISTORY`.
        layout: the digest of its model.
    """

    id: str
    path: Path
    reason: str
    provenance: Provenance
    layout: str
    nbytes: int


@dataclass(frozen=True, slots=True)
class Listing:
    """All models of a state directory, newest first."""

    models: Sequence[Listed]

    @property
    def latest(self) -> Listed | None:
        """The checkpoint; if a crash came before the first, the newest kept model."""
        others = [model for model in self.models if model.reason != BEST]
        checkpoints = [model for model in others if model.reason == LATEST]
        return next(iter(checkpoints or others or self.models), None)

    @property
    def shared(self) -> Listed | None:
        """The last model of the whole swarm; never one that was picked for its score."""
        shared = (m for m in self.fitting() if m.provenance.is_shared and m.reason != BEST)
        return next(shared, None)

    @property
    def best(self) -> Listed | None:
        """The best on the node's test data."""
        return next((model for model in self.fitting() if model.reason == BEST), None)

    @property
    def default(self) -> str:
        """The name of the swarm's result."""
        if self.latest is None:
            return LATEST
        shared, best = (model.provenance if model else None for model in (self.shared, self.best))
        return default_choice(self.latest.provenance, shared, best)

    def named(self) -> dict[str, Listed]:
        """The models that have a name."""
        found = {LATEST: self.latest, SHARED: self.shared, BEST: self.best}
        return {name: model for name, model in found.items() if model is not None}

    def find(self, choice: str) -> Listed | None:
        """The model of this name or id."""
        return (self.named() | {model.id: model for model in self.models}).get(choice.lower())

    def fitting(self) -> list[Listed]:
        """The models with the latest's layout; a table's can change as members agree on it."""
        latest = self.latest
        return [model for model in self.models if latest and model.layout == latest.layout]


def list_models(state_dir: Path) -> Listing:
    """List the models of a state directory; those with a damaged header are left out."""
    latest = _listed(state_dir / NEWEST) or _listed(state_dir / PREVIOUS)
    kept = map(_listed, sorted((state_dir / MODELS).glob("*.safetensors")))
    models = [model for model in (latest, *kept) if model is not None]
    return Listing(sorted(models, key=lambda model: -model.provenance.at))


def choose_model(state_dir: Path, choice: str | None = None) -> CheckpointFile:
    """Load a model of a state directory: `latest`, `shared`, `best`, an id, or the swarm's result.

    Returns:
        The model with its provenance; `about[CHOSEN_AS]` is its name or id.

    Raises:
        ConfigError: there is no such model.
        StateError: its file is damaged.
    """
    if not state_dir.is_dir():
        raise ConfigError(
            f"there is no state directory {state_dir}, and no node of that name here; give the "
            "directory that a node prints at its start"
        )
    try:
        return _choose(state_dir, choice)
    except FileNotFoundError:  # a running node has replaced it meanwhile
        return _choose(state_dir, choice)


def _choose(state_dir: Path, choice: str | None) -> CheckpointFile:
    listing = list_models(state_dir)
    name = (choice or listing.default).lower()
    model = listing.find(name)
    if not listing.models or (model is not None and model.reason == LATEST):
        found = newest(state_dir, training=False)
        if found is None:
            raise ConfigError(
                f"{state_dir} holds no checkpoint; wait until its node has written the first, "
                "or give the directory a node was started with"
            )
        return _chosen(found, name)
    if model is None:
        why = {
            SHARED: "its node has kept none from training with others",
            BEST: "its node has kept none that was evaluated (a loop calls swarm.report)",
        }.get(name, "give latest, shared, best or an id")
        raise ConfigError(
            f"{state_dir} has no model '{choice}': {why}; `p2pfl models {state_dir}` lists all"
        )
    try:
        return _chosen(read(model.path, training=False), name)
    except StateError as error:
        raise StateError(f"{error}; `p2pfl models {state_dir}` lists others for --model") from None


def _chosen(found: CheckpointFile, name: str) -> CheckpointFile:
    saved = replace(found.saved, provenance=provenance_text.decode(found.about))
    return replace(found, saved=saved, about={**found.about, CHOSEN_AS: name})


def is_picked_privately(found: CheckpointFile) -> bool:
    """Whether private test data picked this model, which no privacy budget covers."""
    score = found.saved.provenance.score
    return found.about.get(KEPT_AS) == BEST and score is not None and score.is_private


def _listed(path: Path) -> Listed | None:
    try:
        about = read_about(path)
        reason = about.get(KEPT_AS, LATEST)
        name = LATEST if reason == LATEST else path.stem
        provenance = provenance_text.decode(about)
        return Listed(name, path, reason, provenance, about["layout"], path.stat().st_size)
    except (OSError, StateError, ValueError, LookupError):
        return None


def model_id(provenance: Provenance) -> str:
    """The id of a kept model."""
    return blake2b(f"{provenance.at!r} {provenance.age}".encode(), digest_size=3).hexdigest()


def model_path(state_dir: Path, provenance: Provenance) -> Path:
    """The file of a kept model."""
    return state_dir / MODELS / f"{model_id(provenance)}.safetensors"


def keep_copy(state_dir: Path, found: CheckpointFile, model: Checkpoint, reason: str) -> None:
    """Add a model to the kept ones, with the layout and metadata of the file that it is from.

    Raises:
        OSError: it could not be written.
    """
    (state_dir / MODELS).mkdir(mode=0o700, exist_ok=True)
    with atomic_write(model_path(state_dir, model.provenance), private=True) as file:
        found.write_as(file, model, {KEPT_AS: reason})


class KeptModels:
    """The `ModelStore` of a real node.

    Args:
        directory: the state directory, which this process has locked.
        checkpoints: writes the files.
        budget_bytes: for all kept models; None is 1 GB, or more for a large model.
        wall: returns Unix seconds.
    """

    def __init__(
        self,
        directory: Path,
        checkpoints: Checkpoints,
        budget_bytes: float | None = None,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.is_enabled = budget_bytes != 0
        self._directory = directory
        self._checkpoints = checkpoints
        self._budget_bytes = budget_bytes
        self._wall = wall
        self._lock = Lock()
        self._has_warned = False
        self._now = max((m.provenance.at for m in list_models(directory).models), default=0.0)
        with suppress(OSError):
            for file in (directory / MODELS).glob(TEMPORARY):
                file.unlink()

    def now(self) -> float:
        """Unix seconds that always grow, even if the device's clock is set back."""
        self._now = max(self._wall(), self._now + 1e-6)
        return self._now

    def listing(self) -> Listing:
        """The models that fit this node."""
        models = list_models(self._directory).models
        return Listing([m for m in models if m.layout == self._checkpoints.layout.digest])

    def earlier(self, saved: Checkpoint) -> tuple[Checkpoint | None, Provenance | None]:
        """Return the shared model and describe the best, as `ModelStore.earlier` says."""
        if not self.is_enabled:
            return None, None
        listing = self.listing()
        best = listing.best.provenance if listing.best else None
        kept = Listing([model for model in listing.models if model.reason != LATEST]).shared
        if kept is None or supersedes(saved.provenance, kept.provenance):
            if not saved.provenance.is_shared:
                return None, best
            return _without_training(replace(saved, weights=saved.weights.copy())), best
        try:
            return read(kept.path).saved, best
        except (OSError, StateError) as error:
            log.warning("the last shared model is lost: %s", error)
            return None, best

    def load(self, choice: str) -> Checkpoint:
        """Load a model; see `choose_model`."""
        return choose_model(self._directory, choice).saved

    def keep(self, model: Checkpoint, reason: str) -> None:
        """Write a model, and delete those for which there is no room any more.

        Raises:
            OSError: it could not be written.
        """
        model = _without_training(model)
        nbytes = model.weights.nbytes + sum(array.nbytes for array in model.learner.values())
        budget = self._budget_bytes
        if budget is None:
            budget = max(_BUDGET_BYTES, _BUDGET_MODELS * nbytes)
        if nbytes > budget:
            if self.is_enabled and not self._has_warned:
                log.warning(
                    "only the latest model is kept: one takes %s, and kept_models_bytes is %s",
                    size_text(nbytes),
                    size_text(budget),
                )
            self._has_warned = True
            return
        folder = self._directory / MODELS
        with self._lock:
            folder.mkdir(mode=0o700, exist_ok=True)
            if reason != SHARED and shutil.disk_usage(folder).free < _FREE_MODELS * nbytes:
                raise OSError(errno.ENOSPC, "the rest of the disk is left to checkpoints")
            self._checkpoints.save_as(model_path(self._directory, model.provenance), model, reason)
            for surplus in _surplus(list_models(self._directory), budget, self.now()):
                surplus.path.unlink(missing_ok=True)


def _without_training(saved: Checkpoint) -> Checkpoint:
    own = {name: array for name, array in saved.learner.items() if not name.startswith(OPTIMIZER)}
    return replace(saved, momentum=None, previous=None, correction=None, peers={}, learner=own)


def _surplus(listing: Listing, budget_bytes: float, now: float) -> list[Listed]:
    """Choose the kept models to delete: beaten ones, then history, then the best."""
    kept = Listing([model for model in listing.models if model.reason != LATEST])
    fitting = Listing([model for model in listing.fitting() if model.reason != LATEST])
    essential = [model for model in (fitting.shared, fitting.best) if model is not None]
    others = [model for model in kept.models if model not in essential]
    history = [model for model in others if not _is_beaten(model, fitting.best)]

    def is_too_much() -> bool:
        models = [*essential, *history]
        return len(models) > _MODELS_MAX or sum(m.nbytes for m in models) > budget_bytes

    while is_too_much():
        if history:
            history.remove(_least_missed(history, now))
        else:
            essential.pop()
    return [model for model in kept.models if model not in essential and model not in history]


def _is_beaten(model: Listed, best: Listed | None) -> bool:
    """Whether this was the best model, and another now is on the same test data."""
    ours, theirs = model.provenance.score, best.provenance.score if best else None
    return model.reason == BEST and ours is not None and bool(theirs and theirs.is_comparable(ours))


def _least_missed(history: Sequence[Listed], now: float) -> Listed:
    """The model, of those newest first, whose loss leaves the smallest gap on a log scale of time.

    So the history thins out with age. Its two ends stay for as long as there are others.
    """
    if len(history) < 3:
        return history[0]
    ago = [math.log1p(max(now - model.provenance.at, 0.0)) for model in history]
    return history[min(range(1, len(ago) - 1), key=lambda at: ago[at + 1] - ago[at - 1])]
