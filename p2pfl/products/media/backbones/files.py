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
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError
from p2pfl.products.media.backbones.pin import Kind, digest_of
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.files import open_nonblocking, read_user_file

CONFIG = "config.json"
TOKENIZER = "tokenizer.json"

PREPROCESSOR = "preprocessor_config.json"
PROCESSOR = "processor_config.json"
"""Where transformers 5 saves the same for a model of images and texts, such as CLIP."""

_COMMIT = "commit.txt"
"""Says in a copy from which commit it is; it is no part of the pin."""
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
        for settings in (PREPROCESSOR, PROCESSOR):
            if settings in available:
                return [CONFIG, settings, *weights]
        raise ConfigError(
            f"{name} has no {PREPROCESSOR}; give a model for images as transformers saves it, "
            "such as microsoft/resnet-50 (those of timm are not supported)"
        )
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
    """The files of a backbone in a folder, with the SHA-256 that each had when it was found.

    Attributes:
        commit: of the hub's repository; empty if that is not known.
        is_as_0_4: its pixels are only normalised, as release 0.4 did for every backbone.
    """

    kind: Kind
    folder: Path
    hashes: Mapping[str, str]
    commit: str = ""
    is_as_0_4: bool = False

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
        hashes = {name: _sha256(folder / name) for name in names}
        found = cls(kind, folder, hashes, _commit_of(folder))
        if _INDEX in names:
            shards = found.json(_INDEX).get("weight_map")
            if not isinstance(shards, dict) or any(one not in names for one in shards.values()):
                raise ConfigError(f"{folder / _INDEX} names weights that are not beside it")
        return found

    @property
    def digest(self) -> str:
        """That of the backbone's pin."""
        return digest_of(self.kind, self.hashes, by_processor=self.needs_processor)

    @cached_property
    def needs_processor(self) -> bool:
        """Whether its settings ask for more than a mean and a deviation, as MobileViT's do.

        For all others both ways give the same numbers, so they keep the pin that 0.4 gave them.
        """
        if self.kind != "image" or self.is_as_0_4:
            return False
        settings = self.pixel_settings()
        processor = settings.get("image_processor_type") or settings.get("feature_extractor_type")
        if not isinstance(processor, str):
            return False
        has_mean = "image_mean" in settings or settings.get("do_normalize") is False
        return (
            not (has_mean or processor.startswith("ViT"))
            or settings.get("do_rescale") is False
            or settings.get("rescale_factor", 1 / 255) != 1 / 255
            or any(map(settings.get, ("do_flip_channel_order", "rescale_offset", "include_top")))
        )

    def pixel_settings(self) -> dict[str, Any]:
        """The settings of its image processor; raises as `json`."""
        if PREPROCESSOR in self.hashes:
            return self.json(PREPROCESSOR)
        settings = self.json(PROCESSOR).get("image_processor")
        if not isinstance(settings, dict):
            raise ConfigError(f"{self.folder / PROCESSOR} is of no model for images")
        return settings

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
            with atomic_write(folder / _COMMIT) as note:
                note.write(self.commit.encode())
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
        except ValueError, RecursionError:
            found = None
        if not isinstance(found, dict):
            raise ConfigError(f"{self.folder / name} is no JSON object; copy it again")
        return found

    def pixels(self) -> Pixels:
        """What a backbone for images expects.

        Raises:
            ConfigError: its file does not say so.
        """
        settings = self.pixel_settings()
        is_cropped = settings.get("do_center_crop", True) and settings.get("crop_size")
        size = settings.get("crop_size" if is_cropped else "size", 224)
        side = size.get("height", size.get("shortest_edge")) if isinstance(size, dict) else size
        is_normalized = settings.get("do_normalize", True)
        mean = settings.get("image_mean", [0.5] * 3) if is_normalized else [0.0] * 3
        deviation = settings.get("image_std", [0.5] * 3) if is_normalized else [1.0] * 3
        has_colours = all(isinstance(one, list) and len(one) == 3 for one in (mean, deviation))
        if not (has_colours and isinstance(side, int) and 0 < side <= _SIDE_MAX):
            raise ConfigError(
                f"the image processor of {self.folder} must give a size of at most {_SIDE_MAX} "
                "pixels, and three numbers each as image_mean and image_std"
            )
        return Pixels(side, tuple(mean), tuple(deviation))


def is_commit(text: str) -> bool:
    """Whether a text is the whole name of a commit."""
    return bool(re.fullmatch(r"[0-9a-f]{40}", text))


def _commit_of(folder: Path) -> str:
    """The hub's cache names a folder after its commit, and a copy has it in a file."""
    commit = folder.name if folder.parent.name == "snapshots" else ""
    with suppress(OSError), open_nonblocking(folder / _COMMIT) as file:
        commit = file.read(40).decode(errors="replace")
    return commit if is_commit(commit) else ""


def _sha256(path: Path) -> str:
    try:
        with open_nonblocking(path) as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
