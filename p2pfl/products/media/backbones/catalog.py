"""The backbones that p2pfl knows, and the only ones that it downloads without being told to.

Entries are never changed or removed: stored models name them by their digest.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from p2pfl.products.media.backbones.pin import Backbone, Kind, digest_of


@dataclass(frozen=True, kw_only=True)
class Known:
    """A backbone at one commit of the Hugging Face Hub.

    Attributes:
        hashes: the SHA-256 of each file.
        size_bytes: of all these files.
        probe: how the embedding of a fixed input begins; libraries must reproduce it.
        side: pixels of the square that an image is squeezed to.
    """

    kind: Kind
    repository: str
    commit: str
    width: int
    hashes: Mapping[str, str]
    size_bytes: int
    probe: tuple[float, ...]
    side: int = 0

    @property
    def backbone(self) -> Backbone:
        """Its pin."""
        return Backbone(self.kind, self.repository, digest_of(self.kind, self.hashes), self.width)


DINOV2 = Known(
    kind="image",
    repository="facebook/dinov2-small",
    commit="ed25f3a31f01632728cabb09d1542f84ab7b0056",
    width=384,
    side=224,
    hashes={
        "config.json": "1809f83e3bdb1609a501a610ad4a742f4fd8ae44d72ca4aa0df52d1f2ac8628d",
        "model.safetensors": "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1",
        "preprocessor_config.json": (
            "14e780d86fa1861f8751f868d7f45425b5feb55c38ca26f152ca5097ab30f828"
        ),
    },
    size_bytes=88_250_943,
    probe=(0.0241, 0.00588, -0.06052, -0.04506, -0.01822, -0.03566, 0.00283, 0.04001),
)

MULTILINGUAL_MINILM = Known(
    kind="text",
    repository="sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
    commit="e8f8c211226b894fcb81acc59f3b34ba3efd5f42",
    width=384,
    hashes={
        "config.json": "6300193cb75e01cf80c96decef7187dfb33094d97cc1490b7ead6ff134476e4e",
        "model.safetensors": "eaa086f0ffee582aeb45b36e34cdd1fe2d6de2bef61f8a559a1bbc9bd955917b",
        "tokenizer.json": "2c3387be76557bd40970cec13153b3bbf80407865484b209e655e5e4729076b8",
    },
    size_bytes=479_723_763,
    probe=(-0.02383, 0.12801, -0.02458, 0.00192, -0.01967, -0.07632, -0.04442, 0.0359),
)

ENGLISH_MINILM = Known(
    kind="text",
    repository="sentence-transformers/all-MiniLM-L6-v2",
    commit="1110a243fdf4706b3f48f1d95db1a4f5529b4d41",
    width=384,
    hashes={
        "config.json": "953f9c0d463486b10a6871cc2fd59f223b2c70184f49815e7efbcab5d8908b41",
        "model.safetensors": "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db",
        "tokenizer.json": "be50c3628f2bf5bb5e3a7f17b1f74611b2561a3a27eeab05e5aa30f411572037",
    },
    size_bytes=91_335_235,
    probe=(-0.00206, 0.09388, 0.00633, 0.03315, 0.04919, -0.07319, -0.02886, 0.09757),
)

KNOWN = [DINOV2, MULTILINGUAL_MINILM, ENGLISH_MINILM]
DEFAULTS: dict[Kind, Known] = {"image": DINOV2, "text": MULTILINGUAL_MINILM}


def known_by_name(name: str) -> Known | None:
    """The entry with this repository, which may be given without its owner."""
    wanted = name.casefold()
    for known in KNOWN:
        if wanted in (known.repository.casefold(), known.repository.casefold().split("/")[1]):
            return known
    return None


def known_by_digest(digest: str) -> Known | None:
    """The entry with this digest."""
    return next((known for known in KNOWN if known.backbone.digest == digest), None)
