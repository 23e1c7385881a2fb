"""The models of a state directory: the latest checkpoint, and those kept in `models/`.

A kept model is a checkpoint file without training state, `models/ID.safetensors`. Its metadata say
why it was kept, so there is no index that a crash could damage, and reading is safe while a node
runs. The shared model is the newest that was taken while the swarm trained together.
"""

from __future__ import annotations

import logging
import shutil
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from threading import Lock

from p2pfl.core.results.listing import Listed, Listing, file_stem, with_newest_score
from p2pfl.core.results.provenance import (
    BEST,
    LATEST,
    MEAN,
    SEALED,
    SHARED,
    Provenance,
)
from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import Checkpoint, StoredModel
from p2pfl.storage import provenance_text
from p2pfl.storage.checkpoint_file import (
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
from p2pfl.storage.protection import has_roster
from p2pfl.support.atomic_write import TEMPORARY, atomic_write
from p2pfl.support.files import NO_PERMISSION, no_permission
from p2pfl.support.presence import is_dir
from p2pfl.support.system import make_folder

log = logging.getLogger(__name__)


def list_models(state_dir: Path) -> Listing:
    """List the models of a state directory, and the files whose header is damaged."""
    damaged: dict[str, str] = {}

    def listed(path: Path) -> Listed | None:
        try:
            return _listed(path)
        except FileNotFoundError, NotADirectoryError:
            pass
        except StateError as error:
            damaged[path.stem] = str(error)
        except PermissionError:
            damaged[path.stem] = no_permission(path)
        except OSError as error:
            damaged[path.stem] = f"{path} cannot be read: {error.strerror}"
        return None

    latest = listed(state_dir / NEWEST) or listed(state_dir / PREVIOUS)
    kept = map(listed, sorted((state_dir / MODELS).glob("[!.]*.safetensors")))
    models = [with_newest_score(model, latest) for model in (latest, *kept) if model is not None]
    return Listing(sorted(models, key=lambda model: -model.provenance.at), damaged)


def warn_of_damage(listing: Listing) -> None:
    """Name the files that a listing has left out."""
    for text in listing.damaged.values():
        _warn_once(text)


@cache
def _warn_once(damage: str) -> None:
    """A node and a server list their models again and again."""
    fix = "" if NO_PERMISSION in damage else ", so put back a copy or delete it"
    log.warning("%s; it is left out of the node's models%s", damage, fix)


def choose_model(state_dir: Path, choice: str | None = None) -> CheckpointFile:
    """Load a model of a state directory by its name or id; by default the swarm's result.

    Returns:
        The model with its provenance; `about[CHOSEN_AS]` is its name or id.

    Raises:
        ConfigError: there is no such model.
        StateError: its file is damaged, or that of a sealed model which may be the result.
    """
    if not is_dir(state_dir):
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
    if choice is None and (damage := listing.damaged_result()):
        fix = "" if NO_PERMISSION in damage else ", so put back a copy, or delete it to do without"
        raise StateError(
            f"{damage}; it may hold the result{fix}; "
            f"`p2pfl models {state_dir}` lists others for --model"
        )
    if listing.models:
        warn_of_damage(listing)
    if not listing.models or (model is not None and model.reason == LATEST):
        found = newest(state_dir, training=False)
        if found is None and has_roster(state_dir):
            raise ConfigError(
                f"{state_dir} has a roster, and keeps no checkpoints; `p2pfl questions` lists its "
                "trainings, and `p2pfl train NODE --question N --out FILE` writes the model of one"
            )
        if found is None:
            raise ConfigError(
                f"{state_dir} holds no checkpoint; wait until its node has written the first, "
                "or give the directory a node was started with"
            )
        return _chosen(found, name)
    if model is None:
        why = {
            SHARED: "its node has kept none from training with others",
            SEALED: "its node has sealed none; that takes two sites, or --members 1",
            BEST: "its node has kept none that was evaluated (a loop calls swarm.report)",
        }.get(name, "give sealed, mean, latest, shared, best, run-N or an id")
        raise ConfigError(
            f"{state_dir} has no model '{choice}': {why}; `p2pfl models {state_dir}` lists all"
        )
    try:
        found = _chosen(read(Path(model.path), training=False), name)
    except StateError as error:
        raise StateError(f"{error}; `p2pfl models {state_dir}` lists others for --model") from None
    provenance = replace(found.saved.provenance, score=model.provenance.score)
    return replace(found, saved=replace(found.saved, provenance=provenance))


def _chosen(found: CheckpointFile, name: str) -> CheckpointFile:
    saved = replace(found.saved, provenance=provenance_text.decode(found.about)).as_model(name)
    return replace(found, saved=saved, about={**found.about, CHOSEN_AS: name})


def is_picked_privately(found: CheckpointFile) -> bool:
    """Whether private test data picked this model, which no privacy budget covers."""
    score = found.saved.provenance.score
    return found.about.get(KEPT_AS) == BEST and score is not None and score.is_private


def _listed(path: Path) -> Listed:
    about = read_about(path)
    reason = about.get(KEPT_AS, LATEST)
    name = LATEST if reason == LATEST else path.stem.rpartition("-")[2]
    try:
        provenance, layout = provenance_text.decode(about), about["layout"]
    except ValueError, LookupError:
        raise StateError(f"{path} is damaged: its header is not as p2pfl writes it") from None
    return Listed(name, path, reason, provenance, layout, path.stat().st_size)


def model_path(state_dir: Path, provenance: Provenance) -> Path:
    """The file of a kept model."""
    return state_dir / MODELS / f"{file_stem(provenance)}.safetensors"


def keep_copy(state_dir: Path, found: CheckpointFile, model: Checkpoint, reason: str) -> None:
    """Add a model to the kept ones, with the layout and metadata of the file that it is from.

    Raises:
        OSError: it could not be written.
    """
    make_folder(state_dir / MODELS)
    with atomic_write(model_path(state_dir, model.provenance), private=True) as file:
        found.write_as(file, model, {KEPT_AS: reason})


class ModelDirectory:
    """The `ModelFiles` of a real node.

    Args:
        directory: the state directory, which this process has locked.
        checkpoints: writes the files.
        unsaved: a checkpoint that is newer than those on the disk.
    """

    def __init__(
        self, directory: Path, checkpoints: Checkpoints, unsaved: CheckpointFile | None = None
    ) -> None:
        self._unsaved = unsaved
        self.layout = checkpoints.layout
        self.lock: AbstractContextManager[object] = Lock()
        self._directory = directory
        self._checkpoints = checkpoints
        with suppress(OSError):
            for file in (directory / MODELS).glob(TEMPORARY):
                file.unlink()

    def listing(self) -> Listing:
        """See `list_models`."""
        return list_models(self._directory)

    def save(self, saved: Checkpoint) -> None:
        """See `Checkpoints.save`."""
        self._checkpoints.save(saved)

    def checkpoint(self) -> StoredModel | None:
        """See `newest`; an unsaved one is given once, so that its memory is freed."""
        unsaved, self._unsaved = self._unsaved, None
        found = unsaved or newest(self._directory, training=False)
        return None if found is None else _chosen(found, MEAN)

    def load(self, choice: str) -> StoredModel:
        """See `choose_model`."""
        return choose_model(self._directory, choice)

    def write(self, model: Checkpoint, reason: str) -> None:
        """Add a kept model."""
        self._make_folder()
        self._checkpoints.save_as(model_path(self._directory, model.provenance), model, reason)

    def write_copy(self, found: StoredModel, reason: str) -> None:
        """See `keep_copy`."""
        file = CheckpointFile(found.path, found.layout, found.saved, found.about)
        keep_copy(self._directory, file, replace(found.saved, peers={}), reason)

    def delete(self, model: Listed) -> None:
        """Delete a kept model, if it is there; on Windows an open one stays until the next time."""
        with suppress(PermissionError):
            Path(model.path).unlink(missing_ok=True)

    def free_bytes(self) -> float:
        """Of the disk that holds the kept models."""
        return shutil.disk_usage(self._make_folder()).free

    def _make_folder(self) -> Path:
        folder = self._directory / MODELS
        make_folder(folder)
        return folder
