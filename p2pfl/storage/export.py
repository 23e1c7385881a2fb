"""The export of a trained model from a state directory, as `.safetensors` or `.npz`."""

from __future__ import annotations

import json
import logging
import zipfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from os.path import realpath
from pathlib import Path
from typing import BinaryIO

import numpy as np

from p2pfl.core.parameters.sparse import densified
from p2pfl.errors import ConfigError
from p2pfl.ports import (
    MODEL,
    TIED,
    Checkpoint,
    State,
    own_prefixes,
    renamed,
    unpack_json,
    with_prefix,
)
from p2pfl.storage import privacy_mark, provenance_text, sealed_arrays
from p2pfl.storage.checkpoint_file import (
    FROZEN,
    KEPT_AS,
    METADATA,
    MODELS,
    NEWEST,
    PREVIOUS,
    CheckpointFile,
    read_frozen,
    write,
)
from p2pfl.storage.kept_models import choose_model
from p2pfl.support.atomic_write import atomic_write, write_private

log = logging.getLogger(__name__)


def export(
    state_dir: Path,
    out: Path,
    *,
    model: str | None = None,
    overwrite: bool = False,
    check: Callable[[CheckpointFile], None] | None = None,
    change: Callable[[CheckpointFile], Checkpoint] | None = None,
) -> CheckpointFile:
    """Export a model of a state directory, with its parameter names and shapes.

    A node may be running in the state directory, and the output is written atomically. It has the
    shared, private and frozen values. The metadata (swarm, layout, age, classes, ...) goes into the
    safetensors header, or as JSON into the array `__metadata__` of an `.npz`.

    Args:
        state_dir: the node's state directory.
        out: ends in `.safetensors` or `.npz`.
        model: `latest`, `shared`, `best` or an id; None is the swarm's result.
        overwrite: whether an existing `out` may be replaced.
        check: may refuse the chosen model before anything is written.
        change: gives the model to write in place of the checkpoint's.

    Returns:
        The exported checkpoint.

    Raises:
        ConfigError: the suffix is unknown, there is no such model, or `out` cannot be written.
        StateError: every checkpoint is damaged.
    """
    if out.suffix.lower() not in (".safetensors", ".npz"):
        raise ConfigError(
            f"cannot tell the format of {out}; it must end in .safetensors or .npz, or for the "
            "model of a table in .onnx"
        )
    try:
        if out.is_dir() or (out.exists() and not overwrite):
            fix = "give another name" if out.is_dir() else "give another name, or --overwrite"
            raise ConfigError(f"{out} exists; {fix}")
        # unlike Path.resolve, realpath tolerates symlink loops
        own = [realpath(state_dir / name) for name in (NEWEST, PREVIOUS, FROZEN, MODELS)]
        if realpath(out) in own or realpath(out.parent) in own:
            raise ConfigError(f"{out} is one of the node's own checkpoints; give another name")
        if not out.parent.is_dir():
            raise ConfigError(f"there is no directory {out.parent} to write {out.name} to; make it")
        found = choose_model(state_dir, model)
        if check is not None:
            check(found)
        if change is not None:
            found = fine_tuned(found, change(found))
        arrays = whole_model(state_dir, found)
        about = export_metadata(found)
        with atomic_write(out, private=True) as file:
            if out.suffix.lower() == ".npz":
                _write_npz(file, arrays, about)
            else:
                # PyTorch model loaders require the format "pt"; the data is the same
                write(file, arrays, {"format": "pt", **about})
    except OSError as error:
        raise ConfigError(f"cannot export {state_dir} to {out}: {error.strerror}") from error
    return found


def fine_tuned(found: CheckpointFile, saved: Checkpoint) -> CheckpointFile:
    """The file with weights that were trained further, without noise."""
    of_seal = provenance_text.seal_entries(found.saved.provenance)
    about = {name: text for name, text in found.about.items() if name not in of_seal}
    saved = replace(saved, provenance=replace(saved.provenance, sealed=None))
    return replace(found, saved=saved, about={**about, privacy_mark.KEY: privacy_mark.NONE})


def export_metadata(found: CheckpointFile) -> dict[str, str]:
    """Return what an exported model says of itself: no addresses, and no private score."""
    ours = ("blake2b", "format", "peers", "is_last", KEPT_AS, provenance_text.KEY)
    about = {name: text for name, text in found.about.items() if name not in ours}
    about.setdefault(privacy_mark.KEY, privacy_mark.UNKNOWN)
    about |= sealed_arrays.entries(found)
    return about | provenance_text.for_export(found.saved.provenance)


def write_provenance(folder: Path, found: CheckpointFile) -> None:
    """Add the metadata of a model to the folder that another library has saved it in.

    Raises:
        ConfigError: it cannot be written.
    """
    try:
        about = {"format": "p2pfl-provenance-1", **export_metadata(found)}
        write_private(folder / "p2pfl.json", json.dumps(about, indent=2))
    except OSError as error:
        raise ConfigError(f"cannot write to {folder}: {error.strerror}") from None


def whole_model(state_dir: Path, found: CheckpointFile) -> State:
    """Return the shared, private, frozen and tied arrays of a model, by the module's own keys.

    Raises:
        OSError, StateError: the frozen arrays cannot be read.
    """
    if found.layout.is_opaque:
        raise ConfigError(
            f"{state_dir} belongs to a member without data, which knows the weights but not their "
            "names and shapes; export from a node that trains"
        )
    state = found.saved.learner
    frozen = state_dir / FROZEN
    arrays = found.layout.arrays(found.saved.weights) | with_prefix(state, MODEL)
    if base := found.about.get("frozen_base"):
        try:
            arrays = {**read_frozen(frozen, found.about["layout"]), **arrays}
        except FileNotFoundError:
            log.warning("the frozen base (%s) is left out: load the file with strict=False", base)
    arrays = densified(arrays)
    tied = unpack_json(state[TIED]) if TIED in state else {}
    arrays |= {name: arrays[first] for name, first in tied.items() if first in arrays}
    return renamed(arrays, own_prefixes(state))


def _write_npz(file: BinaryIO, arrays: State, about: Mapping[str, str]) -> None:
    # not numpy.savez: it takes names as keyword arguments, and a parameter may be called `file`
    with zipfile.ZipFile(file, "w", zipfile.ZIP_STORED) as archive:
        for name, array in {**arrays, METADATA: np.array(json.dumps(about))}.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, np.asarray(array), allow_pickle=False)
