"""The files that make up a backbone: which they are, their hashes, and what they say of pixels.

Only JSON, vocabularies and safetensors count. Code and pickled weights are never fetched or opened.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError
from p2pfl.media.backbones.pin import Kind, digest_of
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.files import open_nonblocking, read_user_file

CONFIG = "config.json"
TOKENIZER = "tokenizer.json"

_PREPROCESSOR = "preprocessor_config.json"
_WEIGHTS = "model.safetensors"
_INDEX = "model.safetensors.index.json"
_SHARD = re.compile(r"model-\d+-of-\d+\.safetensors")
_VOCABULARIES = ("vocab.txt", "vocab.json", "spiece.model", "sentencepiece.bpe.model", "spm.model")
_BESIDE_VOCABULARY = ("merges.txt", "tokenizer_config.json")
_SIDE_MAX = 1024


def needed_files(kind: Kind, available: Collection[str], name: str) -> list[str]:
    """Choose the files of a backbone from those of a folder or a repository; weights come last.

    Raises:
        ConfigError: it is no such model, or has no safetensors.
    """
    if CONFIG not in available:
        raise ConfigError(f"{name} has no {CONFIG}; give a model as transformers saves it")
    if _WEIGHTS in available:
        weights = [_WEIGHTS]
    elif _INDEX in available:
        weights = [*sorted(filter(_SHARD.fullmatch, available)), _INDEX]
    else:
        raise ConfigError(
            f"{name} has no {_WEIGHTS}, and pickled weights are not loaded, since they can run "
            "code; if you trust them, load the model yourself and give the folder of "
            "model.save_pretrained()"
        )
    if kind == "image":
        if _PREPROCESSOR not in available:
            raise ConfigError(f"{name} has no {_PREPROCESSOR}; give a model for images")
        return [CONFIG, _PREPROCESSOR, *weights]
    if TOKENIZER in available:
        return [CONFIG, TOKENIZER, *weights]
    if not any(file in available for file in _VOCABULARIES):
        raise ConfigError(f"{name} has no {TOKENIZER}; give a model for text")
    vocabulary = [file for file in (*_VOCABULARIES, *_BESIDE_VOCABULARY) if file in available]
    return [CONFIG, *vocabulary, *weights]


@dataclass(frozen=True)
class Pixels:
    """What a backbone expects of an image: `side` x `side`, as (value - mean) / deviation."""

    side: int
    mean: tuple[float, ...]
    deviation: tuple[float, ...]


@dataclass(frozen=True)
class ModelFiles:
    """The files of a backbone in a folder, with the SHA-256 that each had when it was found."""

    kind: Kind
    folder: Path
    hashes: Mapping[str, str]

    @classmethod
    def in_folder(cls, kind: Kind, folder: Path) -> ModelFiles:
        """Find and hash them.

        Raises:
            ConfigError: they are not all there, or cannot be read.
        """
        try:
            available = [path.name for path in folder.iterdir() if os.path.isfile(path)]
        except OSError as error:
            raise ConfigError(f"cannot read the folder {folder}: {error.strerror}") from None
        names = needed_files(kind, available, str(folder))
        found = cls(kind, folder, {name: _sha256(folder / name) for name in names})
        if _INDEX in names:
            shards = found.json(_INDEX).get("weight_map")
            if not isinstance(shards, dict) or any(one not in names for one in shards.values()):
                raise ConfigError(f"{folder / _INDEX} names weights that are not beside it")
        return found

    @property
    def digest(self) -> str:
        """That of the backbone's pin."""
        return digest_of(self.kind, self.hashes)

    def check(self) -> None:
        """Raises `ConfigError` if a file does not have its hash."""
        for name, expected in self.hashes.items():
            if _sha256(self.folder / name) != expected:
                raise ConfigError(
                    f"{self.folder / name} is damaged or was changed: its SHA-256 is not "
                    f"{expected[:16]}...; delete {os.path.realpath(self.folder / name)}, "
                    "and download or copy it again"
                )

    def copy_to(self, folder: Path) -> ModelFiles:
        """Copy the files into a folder, and check them on both sides.

        Raises:
            ConfigError: one has not its hash or cannot be written, or the folder has another model.
        """
        self.check()
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for name in self.hashes:
                with (self.folder / name).open("rb") as file, atomic_write(folder / name) as copy:
                    shutil.copyfileobj(file, copy)
        except OSError as error:
            raise ConfigError(f"cannot write {folder}: {error.strerror}") from None
        copied = ModelFiles.in_folder(self.kind, folder)
        if copied.hashes != self.hashes:
            raise ConfigError(f"{folder} has files of another model; delete it, and try again")
        return copied

    def json(self, name: str) -> dict[str, Any]:
        """The object in one of the files.

        Raises:
            ConfigError: there is none.
        """
        data = read_user_file(self.folder / name, "the backbone's file")
        try:
            found = json.loads(data)
        except (ValueError, RecursionError):
            found = None
        if not isinstance(found, dict):
            raise ConfigError(f"{self.folder / name} is no JSON object; copy it again")
        return found

    def pixels(self) -> Pixels:
        """What a backbone for images expects.

        Raises:
            ConfigError: its file does not say so.
        """
        settings = self.json(_PREPROCESSOR)
        is_cropped = settings.get("do_center_crop", True) and settings.get("crop_size")
        size = settings.get("crop_size" if is_cropped else "size", 224)
        side = size.get("height", size.get("shortest_edge")) if isinstance(size, dict) else size
        is_normalized = settings.get("do_normalize", True)
        mean = settings.get("image_mean", [0.5] * 3) if is_normalized else [0.0] * 3
        deviation = settings.get("image_std", [0.5] * 3) if is_normalized else [1.0] * 3
        has_colours = all(isinstance(one, list) and len(one) == 3 for one in (mean, deviation))
        if not (has_colours and isinstance(side, int) and 0 < side <= _SIDE_MAX):
            raise ConfigError(
                f"{self.folder / _PREPROCESSOR} must give a size of at most {_SIDE_MAX} pixels, "
                "and three numbers each as image_mean and image_std"
            )
        return Pixels(side, tuple(mean), tuple(deviation))


def _sha256(path: Path) -> str:
    digest = hashlib.sha256()
    try:
        with open_nonblocking(path) as file:
            while block := file.read(2**20):
                digest.update(block)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    return digest.hexdigest()
