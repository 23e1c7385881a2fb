"""Embeds texts and image files in batches; equal contents, and what the cache has, only once.

The backbone is loaded when the first thing has to be embedded. Besides the result, only one batch
is held in memory.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import batched
from pathlib import Path
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.media.backbones.pin import Backbone
from p2pfl.products.media.cache import Cache, Entry
from p2pfl.products.media.images.content import (
    BrokenImageError,
    content_digest,
    file_status,
    read_image_file,
)
from p2pfl.products.media.ngrams import HASHED, hashed_ngrams
from p2pfl.products.media.progress import Progress

_BATCH_IMAGES = 8
_BATCH_CHARACTERS = 4096
_COST_CHARACTERS = (20, 1200)
"""The least and the most that a text counts for in a batch and in the time left."""
_DRY_SIDE = 32
"""A file that can be decoded can be so at any size, and a JPEG much faster at a small one."""
_SETTLED_NS = 2 * 10**9
"""A file that is younger may change again without a new time: FAT counts in steps of 2 s."""
_REVISED = b"\2"
"""Follows an image's digest in the cache; without it, the image was decoded as by release 0.4."""


class Encoder(Protocol):
    """A loaded backbone; its embeddings have unit length."""

    def images(self, images: Sequence[NDArray[np.uint8]]) -> NDArray[np.float32]:
        """Embed n images of (side, side, 3) as (n, width)."""

    def texts(self, texts: Sequence[str]) -> tuple[NDArray[np.float32], list[bool]]:
        """Embed n texts as (n, width), and say of each whether it was cut."""


@dataclass(frozen=True)
class Embedded:
    """The embeddings of n rows.

    Attributes:
        vectors: (n, width), of unit length; zeros where not present.
        present: (n,) whether the row is neither missing nor broken.
        digests: (n,) of each content, the same on every machine; 0 where not present.
        broken: row -> what is wrong with its file, as in `is empty`.
        patients: row -> the PatientID of its DICOM file.
        cut: texts of which only the beginning was used.
        fresh: distinct contents that were embedded now, and not found in the cache.
        outdated: those of them that were decoded as by release 0.4, and are shown wrongly so.
    """

    vectors: NDArray[np.float32]
    present: NDArray[np.bool_]
    digests: NDArray[np.uint64]
    broken: dict[int, str]
    patients: dict[int, str]
    cut: int
    fresh: int
    outdated: int = 0


class Embedder:
    """Embeds with one backbone; `named` and `pinned` make one.

    Args:
        backbone: its pin.
        load: loads it; called at most once, and never for hashed n-grams.
        side: pixels of the square that an image is squeezed to.
        cache: the folder of the cache.
        quiet: show no progress.

    Attributes:
        former: the same files with the preprocessing of release 0.4, where that was another.
    """

    def __init__(
        self,
        backbone: Backbone,
        load: Callable[[], Encoder] | None = None,
        *,
        side: int = 0,
        cache: Path | None = None,
        quiet: bool = False,
    ) -> None:
        self.backbone = backbone
        self.former: Embedder | None = None
        self._load = load
        self._encoder: Encoder | None = None
        self._side = side
        self._cache = None if backbone == HASHED else cache  # hashing is as fast as reading
        self._quiet = quiet
        self._is_dry = False

    @classmethod
    def dry(cls, backbone: Backbone, cache: Path | None) -> Embedder:
        """Return one that reads and decodes as usual, but loads no backbone and stores nothing.

        What the backbone would have had to embed gets a vector of zeros.
        """
        found = cls(backbone, lambda: _Zeros(backbone.width), side=_DRY_SIDE, cache=cache)
        found._is_dry = True
        return found

    def load(self) -> None:
        """Download and load the backbone now, as a server does before its first request.

        Raises:
            ConfigError: that failed.
        """
        if self.backbone != HASHED:
            self._loaded()

    def texts(self, texts: Sequence[str | None], what: str = "texts") -> Embedded:
        """Embed texts; None and blank ones are missing.

        Args:
            texts: one for each row.
            what: names them in the progress.

        Raises:
            ConfigError: the backbone cannot be loaded.
        """
        with Cache(self._cache, is_read_only=self._is_dry) as cache:
            rows = _Rows(len(texts), self.backbone, cache)
            for row, text in enumerate(texts):
                if cleaned := _cleaned(text):
                    rows.look_up(row, content_digest(cleaned.encode()))
            costs = {row: _cost(texts[row] or "") for row in rows.waiting}
            if not costs:
                return rows.result()
            encode = hashed_ngrams if self.backbone == HASHED else self._loaded().texts
            with self._progress(self._activity(what), len(costs), sum(costs.values())) as progress:
                for batch in _batches(costs):
                    vectors, cuts = encode([_cleaned(texts[row]) for row in batch])
                    for row, vector, is_cut in zip(batch, vectors, cuts, strict=True):
                        rows.add(row, Entry(vector, is_cut=is_cut))
                    cache.save_if_due()
                    progress.advance(len(batch), sum(costs[row] for row in batch))
            return rows.result()

    def images(
        self, files: Sequence[Path | bytes | None], what: str = "images", *, is_as_0_4: bool = False
    ) -> Embedded:
        """Embed image files, given by path or content; None is missing, and a bad file is broken.

        Args:
            files: one for each row.
            what: names them in the progress.
            is_as_0_4: see `decode_image`.

        Raises:
            ConfigError: the backbone cannot be loaded.
        """
        with Cache(self._cache, is_read_only=self._is_dry) as cache:
            rows = _Rows(len(files), self.backbone, cache, b"" if is_as_0_4 else _REVISED)
            with self._progress(f"reading {what}", len(files)) as progress:
                for row, file in enumerate(files):
                    try:
                        if file is not None:
                            rows.look_up(row, _digest(file, cache))
                    except BrokenImageError as error:
                        rows.broken[row] = str(error)
                    cache.save_if_due()
                    progress.advance()
            waiting = list(rows.waiting)
            # broken files are tried at every start, which must not load the backbone
            while waiting and self._encoder is None:
                if self._decoded(files, waiting[0], rows):
                    self._loaded()
                else:
                    del waiting[0]
            with self._progress(self._activity(what), len(waiting)) as progress:
                for batch in batched(waiting, _BATCH_IMAGES, strict=False):
                    self._embed_images(files, batch, rows)
                    cache.save_if_due()
                    progress.advance(len(batch))
            return rows.result()

    def _embed_images(
        self, files: Sequence[Path | bytes | None], batch: Sequence[int], rows: _Rows
    ) -> None:
        decoded = {row: found for row in batch if (found := self._decoded(files, row, rows))}
        if decoded:
            vectors = self._loaded().images([pixels for pixels, _ in decoded.values()])
            for (row, (_, patient)), vector in zip(decoded.items(), vectors, strict=True):
                rows.add(row, Entry(vector, patient=patient))

    def _decoded(
        self, files: Sequence[Path | bytes | None], row: int, rows: _Rows
    ) -> tuple[NDArray[np.uint8], str] | None:
        """The pixels and the patient of a row; None, and marked in `rows`, if it is broken."""
        try:
            data = _content(files[row], rows.waiting[row])
            if not rows.suffix and self._has_changed(data):
                rows.outdated.add(row)
            return self._squeezed(data, is_as_0_4=not rows.suffix)
        except BrokenImageError as error:
            rows.broken[row] = str(error)
            return None

    def _has_changed(self, data: bytes) -> bool:
        """Whether a file is now decoded to other pixels than by release 0.4; no JPEG is."""
        if data.startswith(b"\xff\xd8"):
            return False
        old, new = (self._squeezed(data, is_as_0_4=way)[0] for way in (True, False))
        return not np.array_equal(old, new)

    def _squeezed(self, data: bytes, *, is_as_0_4: bool) -> tuple[NDArray[np.uint8], str]:
        from PIL.Image import Resampling

        from p2pfl.products.media.images.decoding import decode_image

        image, patient = decode_image(data, self._side, is_as_0_4=is_as_0_4)
        return np.asarray(image.resize((self._side, self._side), Resampling.BICUBIC)), patient

    def _loaded(self) -> Encoder:
        if self._encoder is None:
            assert self._load is not None
            self._encoder = self._load()
        return self._encoder

    def _activity(self, what: str) -> str:
        return f"{'checking' if self._is_dry else 'embedding'} {what}"

    def _progress(self, activity: str, total: int, total_cost: int | None = None) -> Progress:
        return Progress(activity, total, total_cost, quiet=self._quiet)


@dataclass(frozen=True)
class _Zeros:
    """The `Encoder` of a dry run."""

    width: int

    def images(self, images: Sequence[NDArray[np.uint8]]) -> NDArray[np.float32]:
        return np.zeros((len(images), self.width), np.float32)

    def texts(self, texts: Sequence[str]) -> tuple[NDArray[np.float32], list[bool]]:
        return np.zeros((len(texts), self.width), np.float32), [False] * len(texts)


class _Rows:
    """An `Embedded` while it is filled.

    Attributes:
        waiting: row -> digest, for the first row of each content that the cache lacks.
        broken: row -> the reason.
        outdated: see `Embedded`.
        suffix: follows each digest in the cache.
    """

    def __init__(self, count: int, backbone: Backbone, cache: Cache, suffix: bytes = b"") -> None:
        self.suffix = suffix
        self.outdated: set[int] = set()
        self.waiting: dict[int, bytes] = {}
        self.broken: dict[int, str] = {}
        self._backbone = backbone
        self._cache = cache
        self._vectors = np.zeros((count, backbone.width), np.float32)
        self._present = np.zeros(count, bool)
        self._is_cut = np.zeros(count, bool)
        self._digests = np.zeros(count, np.uint64)
        self._patients: dict[int, str] = {}
        self._first_rows: dict[bytes, int] = {}
        self._repeats: dict[int, int] = {}
        self._fresh = 0

    def look_up(self, row: int, content: bytes) -> None:
        first = self._first_rows.setdefault(content, row)
        if first != row:
            self._repeats[row] = first
        elif entry := self._cache.entry(self._backbone, content + self.suffix):
            self._fill(row, content, entry)
        else:
            self.waiting[row] = content

    def add(self, row: int, entry: Entry) -> None:
        content = self.waiting.pop(row)
        self._cache.add(self._backbone, content + self.suffix, entry)
        self._fill(row, content, entry)
        self._fresh += 1

    def result(self) -> Embedded:
        for row, first in self._repeats.items():
            for array in (self._vectors, self._present, self._is_cut, self._digests):
                array[row] = array[first]
            for notes in (self.broken, self._patients):
                if first in notes:
                    notes[row] = notes[first]
        return Embedded(
            vectors=self._vectors,
            present=self._present,
            digests=self._digests,
            broken=dict(sorted(self.broken.items())),
            patients=self._patients,
            cut=int(self._is_cut.sum()),
            fresh=self._fresh,
            outdated=len(self.outdated),
        )

    def _fill(self, row: int, content: bytes, entry: Entry) -> None:
        self._vectors[row] = entry.vector
        self._present[row] = True
        self._is_cut[row] = entry.is_cut
        self._digests[row] = int.from_bytes(content[:8], "little")
        if entry.patient:
            self._patients[row] = entry.patient


def _cleaned(text: str | None) -> str:
    """Without the spaces around it, and without lone surrogates, which tokenizers refuse."""
    return (text or "").strip().encode(errors="replace").decode()


def _cost(text: str) -> int:
    least, most = _COST_CHARACTERS
    return min(least + len(text), most)


def _batches(costs: dict[int, int]) -> Iterator[list[int]]:
    """Group rows of similar length, so that little is padded."""
    rows = sorted(costs, key=costs.__getitem__, reverse=True)
    at = 0
    while at < len(rows):
        count = _BATCH_CHARACTERS // costs[rows[at]]
        yield rows[at : at + count]
        at += count


def _content(file: Path | bytes | None, digest: bytes) -> bytes:
    data = read_image_file(file) if isinstance(file, Path) else file or b""
    if content_digest(data) != digest:
        raise BrokenImageError("was changed while it was read")
    return data


def _digest(file: Path | bytes, cache: Cache) -> bytes:
    """The digest of a file's content; the cache has it if the file was not touched since."""
    if isinstance(file, bytes):
        return content_digest(file)
    status = file_status(file)
    path = content_digest(os.fsencode(file.absolute()))
    stamp = f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"
    content = cache.content(path, stamp)
    if content is None:
        content = content_digest(read_image_file(file))
        if time.time_ns() - status.st_mtime_ns > _SETTLED_NS:
            cache.add_file(path, stamp, content)
    return content
