"""The pin of a backbone: two sites with equal pins give the same input the same embedding."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from p2pfl.errors import ConfigError

Kind = Literal["image", "text"]

WIDTH_MAX = 4096
NAME_MAX = 100

_PREPROCESSING = 1
"""Part of every digest. Whatever changes an embedding (decoding, resizing, pooling) needs a new
number, and the old way must stay for the models that were trained with it."""
_BY_PROCESSOR = 2
"""The number for a backbone whose pixels are prepared by its image processor in transformers."""


@dataclass(frozen=True)
class Backbone:
    """What a spec holds of a backbone.

    Attributes:
        kind: what it embeds.
        name: for messages, with its commit if it is from the hub. It is not compared, and never
            chooses a repository to fetch.
        digest: 32 hex digits, over the model's files and the preprocessing.
        width: numbers in an embedding.

    Raises:
        ConfigError: a field is out of bounds; it may come from a peer.
    """

    kind: Kind
    name: str = field(compare=False)
    digest: str
    width: int

    def __post_init__(self) -> None:
        if self.kind not in ("image", "text"):
            raise ConfigError(f"a backbone's kind is {self.kind!r:.40}, expected image or text")
        if not (0 < len(self.name) <= NAME_MAX and self.name.isprintable()):
            raise ConfigError(f"a backbone's name must be 1 to {NAME_MAX} printable characters")
        if not re.fullmatch(r"[0-9a-f]{32}", self.digest):
            raise ConfigError(f"the digest of {self.name} must be 32 hex digits")
        if not 0 < self.width <= WIDTH_MAX:
            raise ConfigError(f"{self.name} gives {self.width} numbers, expected 1 to {WIDTH_MAX}")

    def __str__(self) -> str:
        return f"{self.name} ({self.digest[:8]})"


def digest_of(kind: Kind, hashes: Mapping[str, str], *, by_processor: bool = False) -> str:
    """The digest of a backbone, from the SHA-256 of each of its files by name."""
    number = _BY_PROCESSOR if by_processor else _PREPROCESSING
    recipe = json.dumps([kind, number, sorted(hashes.items())])
    return hashlib.sha256(recipe.encode()).hexdigest()[:32]
