"""The bytes of models, by their digest.

Parts of a blob may come from several peers. It is handed out only once its digest is right.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import numpy as np
from blake3 import blake3

from p2pfl.core.codecs import Bytes
from p2pfl.errors import WireError
from p2pfl.support.pages import page_out, pieces

FIRST_PART_BYTES = 1 << 18
LEAST_PART_BYTES = 1 << 14
_PART_S = 0.5


def next_part_size(size: int, seconds: float | None, most: int) -> int:
    """Return the size after a part that took so long, or failed (None); quick parts grow."""
    if seconds is None:
        return size // 4
    return min(2 * size, most) if seconds < _PART_S else size


@dataclass(slots=True)
class _Arriving:
    data: Bytes
    hasher: blake3
    held: int = 0


class Blobs:
    """Those that a node holds, and those that it is getting.

    Args:
        layout: its digest; it enters a blob's, so that a model's is its `seal.model_digest`.
        room: returns so many bytes for a blob that arrives.
    """

    def __init__(
        self, layout: str, room: Callable[[int], Bytes] = lambda n: np.empty(n, np.uint8)
    ) -> None:
        self._room = room
        self._layout = layout
        self._whole: dict[bytes, Bytes] = {}
        self._arriving: dict[bytes, _Arriving] = {}
        self._needs: Mapping[bytes, int] = {}

    def hasher(self) -> blake3:
        """Return what gives the digest of the bytes that it is fed."""
        return blake3(self._layout.encode())

    def get(self, digest: bytes) -> Bytes | None:
        """The blob, if all of it is here."""
        return self._whole.get(digest)

    def hold(self, data: Bytes) -> bytes:
        """Hold bytes, without a copy, and return their digest."""
        hasher = self.hasher()
        for piece in pieces(data):
            hasher.update(piece)
        digest = hasher.digest()
        self._whole[digest] = data
        self._arriving.pop(digest, None)
        return digest

    def want(self, needs: Mapping[bytes, int], kept: Collection[bytes]) -> None:
        """Take parts of blobs with these sizes from now on, and drop all others but `kept`."""
        self._needs = needs
        self._whole = {key: one for key, one in self._whole.items() if key in needs or key in kept}
        self._arriving = {key: one for key, one in self._arriving.items() if key in needs}

    def lacking(self) -> dict[bytes, int]:
        """What is needed and not here."""
        return {key: need for key, need in self._needs.items() if key not in self._whole}

    def held(self, digest: bytes) -> int:
        """The bytes that have arrived of a lacking blob."""
        return self._arriving[digest].held if digest in self._arriving else 0

    def take(self, digest: bytes, start: int, part: Bytes) -> bool:
        """Keep a part if it is the next one of a lacking blob, and say whether it was.

        Raises:
            WireError: the blob is too long or has another digest; it begins anew.
        """
        need = self.lacking().get(digest)
        if need is None or start != self.held(digest):
            return False
        arriving = self._arriving.pop(digest, None)
        arriving = arriving or _Arriving(self._room(need), self.hasher())
        end = start + part.size
        if end > arriving.data.size:
            raise WireError(f"part ends at byte {end}, expected at most {arriving.data.size}")
        arriving.data[start:end] = part
        page_out(arriving.data)
        arriving.hasher.update(part.data)
        arriving.held = end
        if end < arriving.data.size:
            self._arriving[digest] = arriving
        elif arriving.hasher.digest() == digest:
            self._whole[digest] = arriving.data
        else:
            raise WireError("the bytes of a model do not have their digest")
        return True
