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

from p2pfl.compat.outputs import with_old_fields
from p2pfl.core.sparse import densified
from p2pfl.errors import ConfigError
from p2pfl.lan.storage.atomic_write import atomic_write
from p2pfl.lan.storage.checkpoint_file import (
    FROZEN,
    METADATA,
    NEWEST,
    PREVIOUS,
    CheckpointFile,
    newest,
    read_frozen,
    write,
)
from p2pfl.ports import MODEL, TIED, Checkpoint, State, unpack_json, with_prefix

log = logging.getLogger(__name__)


def export(
    state_dir: Path,
    out: Path,
    *,
    overwrite: bool = False,
    change: Callable[[CheckpointFile], Checkpoint] | None = None,
) -> CheckpointFile:
    """Export the model of the newest valid checkpoint, with its parameter names and shapes.

    A node may be running in the state directory, and the output is written atomically. It has the
    shared, private and frozen values. The metadata (swarm, layout, age, classes, ...) goes into the
    safetensors header, or as JSON into the array `__metadata__` of an `.npz`.

    Args:
        state_dir: the node's state directory.
        out: ends in `.safetensors` or `.npz`.
        overwrite: whether an existing `out` may be replaced.
        change: gives the model to write in place of the checkpoint's.

    Returns:
        The exported checkpoint.

    Raises:
        ConfigError: the suffix is unknown, there is no checkpoint, or `out` cannot be written.
        StateError: every checkpoint is damaged.
    """
    if out.suffix.lower() not in (".safetensors", ".npz"):
        raise ConfigError(f"cannot tell the format of {out}; it must end in .safetensors or .npz")
    try:
        if out.is_dir() or (out.exists() and not overwrite):
            fix = "give another name" if out.is_dir() else "give another name, or --overwrite"
            raise ConfigError(f"{out} exists; {fix}")
        # unlike Path.resolve, realpath tolerates symlink loops
        if realpath(out) in (realpath(state_dir / name) for name in (NEWEST, PREVIOUS)):
            raise ConfigError(f"{out} is one of the node's own checkpoints; give another name")
        if not out.parent.is_dir():
            raise ConfigError(f"there is no directory {out.parent} to write {out.name} to; make it")
        found = trained(state_dir)
        if change is not None:
            found = replace(found, saved=change(found))
        arrays = _whole_model(found)
        ours = ("blake2b", "format", "peers", "is_last")
        about = {name: text for name, text in found.about.items() if name not in ours}
        about = with_old_fields(about)
        with atomic_write(out) as file:
            if out.suffix.lower() == ".npz":
                _write_npz(file, arrays, about)
            else:
                # PyTorch model loaders require the format "pt"; the data is the same
                write(file, arrays, {"format": "pt", **about})
    except OSError as error:
        raise ConfigError(f"cannot export {state_dir} to {out}: {error.strerror}") from error
    return found


def trained(state_dir: Path) -> CheckpointFile:
    """Load the model of a state directory's newest valid checkpoint.

    Raises:
        ConfigError: there is none.
    """
    if not state_dir.is_dir():
        raise ConfigError(
            f"there is no state directory {state_dir}; give the one a node was started with"
        )
    found = newest(state_dir, training=False)
    if found is None:
        raise ConfigError(
            f"{state_dir} holds no checkpoint; wait until its node has written the first, "
            "or give the directory a node was started with"
        )
    return found


def _whole_model(found: CheckpointFile) -> State:
    state, frozen = found.saved.learner, found.path.with_name(FROZEN)
    arrays = found.layout.arrays(found.saved.weights) | with_prefix(state, MODEL)
    if base := found.about.get("frozen_base"):
        try:
            arrays = {**read_frozen(frozen, found.about["layout"]), **arrays}
        except FileNotFoundError:
            log.warning("the frozen base (%s) is left out: load the file with strict=False", base)
    arrays = densified(arrays)
    tied = unpack_json(state[TIED]) if TIED in state else {}
    return arrays | {name: arrays[first] for name, first in tied.items() if first in arrays}


def _write_npz(file: BinaryIO, arrays: State, about: Mapping[str, str]) -> None:
    # not numpy.savez: it takes names as keyword arguments, and a parameter may be called `file`
    with zipfile.ZipFile(file, "w", zipfile.ZIP_STORED) as archive:
        for name, array in {**arrays, METADATA: np.array(json.dumps(about))}.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, np.asarray(array), allow_pickle=False)
