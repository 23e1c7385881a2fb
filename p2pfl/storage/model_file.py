"""Reads a trained model back: from an exported file, a checkpoint or a state directory."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

import numpy as np

from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import MODEL, State, own_prefixes, renamed, with_prefix
from p2pfl.storage import checkpoint_file, sealed_arrays, state_files
from p2pfl.storage.checkpoint_file import METADATA, CheckpointFile
from p2pfl.storage.kept_models import choose_model
from p2pfl.support.presence import is_dir, is_file

_UNPACKED_BYTES_MAX = 1 << 30

LOOP_STARTS = "starts"
"""Entry of the learner's state: digests of the weights with which the program has joined, and a
sample of the first ones."""


@dataclass(frozen=True)
class SavedModel:
    """A model's arrays by name, its metadata, and its checkpoint if a state directory chose one."""

    arrays: State
    about: Mapping[str, str]
    chosen: CheckpointFile | None = None


def read_stored(path: Path, choice: str | None = None, *, saves_first: bool = True) -> SavedModel:
    """Read a model; a node that runs in a state directory saves first.

    Args:
        choice: among the models of a state directory, as in `choose_model`.
        saves_first: False takes what is on the disk, and leaves a running node alone.

    Raises:
        ConfigError: there is no model, it is damaged, or the node cannot save it.
    """
    if is_dir(path):
        if saves_first:
            state_files.request_export(path, choice)
        found = choose_model(path, choice)
        return SavedModel(*_of_checkpoint(found), found)
    if not is_file(path):
        raise ConfigError(
            f"there is no model {path}; give a node's state directory, or a file of `p2pfl export`"
        )
    if choice is not None:
        raise ConfigError(f"{path} holds one model; only a state directory has several to choose")
    suffix = path.suffix.lower()
    if suffix not in (".npz", ".safetensors"):
        raise ConfigError(f"{path} is no model: expected a state directory, .safetensors or .npz")
    try:
        return SavedModel(*(_read_npz(path) if suffix == ".npz" else _read_safetensors(path)))
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror or error}") from None


def _of_checkpoint(found: CheckpointFile) -> tuple[State, Mapping[str, str]]:
    arrays = found.layout.arrays(found.saved.weights) | with_prefix(found.saved.learner, MODEL)
    arrays = renamed(arrays, own_prefixes(found.saved.learner))
    return arrays, {**found.about, **sealed_arrays.entries(found)}


def _read_safetensors(path: Path) -> tuple[State, Mapping[str, str]]:
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(path, "numpy") as file:
            about = file.metadata() or {}
            if about.get("format") == checkpoint_file.FORMAT:
                return _of_checkpoint(checkpoint_file.read(path, training=False))
            arrays = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except (SafetensorError, TypeError) as error:
        raise StateError(f"{path} is damaged: {error}") from None
    if "blake2b" in about and not _has_checksum(path, about["blake2b"]):
        raise StateError(f"{path} is damaged: its checksum does not match; copy it again")
    return arrays, about


def _has_checksum(path: Path, checksum: str) -> bool:
    """Check the checksum that `checkpoint_file.write` computes, with zeros in its own place."""
    data = path.read_bytes().replace(checksum.encode(), b"0" * len(checksum), 1)
    return blake2b(data, digest_size=16).hexdigest() == checksum


def _read_npz(path: Path) -> tuple[State, Mapping[str, str]]:
    try:
        with zipfile.ZipFile(path) as archive:
            if sum(member.file_size for member in archive.infolist()) > _UNPACKED_BYTES_MAX:
                raise ValueError(f"it unpacks to more than {_UNPACKED_BYTES_MAX:,} bytes")
        with np.load(path, allow_pickle=False) as file:
            arrays = dict(file)
        about = json.loads(str(arrays.pop(METADATA, "{}")))
        return arrays, {str(key): str(text) for key, text in dict(about).items()}
    except MemoryError as error:  # numpy trusts the shape that a header claims
        raise StateError(f"{path} needs more memory than is free: {error}") from None
    except (ValueError, TypeError, EOFError, RuntimeError, zipfile.BadZipFile) as error:
        raise StateError(f"{path} is damaged: {error}") from None
