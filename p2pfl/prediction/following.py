"""The model that is served, and its replacement when its source changes.

Only files are watched, so a running node is asked to save only at the start. A source that cannot
be read leaves the previous model in service, and is tried again until it can.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

from p2pfl.errors import P2pflError, StateError
from p2pfl.learning.user_code import user_errors
from p2pfl.saved_models import read_model
from p2pfl.storage.checkpoint_file import MODELS, PREVIOUS
from p2pfl.storage.identity import JOURNAL, QUESTIONS, is_in_use
from p2pfl.storage.kept_models import list_models
from p2pfl.storage.model_file import SavedModel
from p2pfl.storage.provenance_text import MODEL_ID

log = logging.getLogger(__name__)

POLL_S = 2.0
_RETRY_MAX_S = 60.0
"""Pauses grow up to this while the same files fail, since each attempt may build a model."""
_ID_BYTES = 6


@dataclass(frozen=True, slots=True)
class Served[P]:
    """A predictor with its origin.

    Attributes:
        id: see `id_of`.
    """

    predictor: P
    saved: SavedModel
    id: str


class Following[P]:
    """Follows an exported file, or the chosen model of a state directory.

    Args:
        path: as in `read_model`.
        choose: gives its `choice` each time.
        make: builds the predictor of each model that is read.
        first: the model at that path, if the caller has read it already.

    Attributes:
        model: the one in service.

    Raises:
        ConfigError: there is no model, it is damaged, or `make` refuses it.
    """

    def __init__(
        self,
        path: Path,
        choose: Callable[[], str | None],
        make: Callable[[SavedModel], Served[P]],
        first: SavedModel | None = None,
    ) -> None:
        self._path = path
        self._choose = choose
        self._make = make
        self._stamps = None if first else _stamps(path)
        self._changed_at, self._retry_at = time.monotonic(), 0.0
        self._failure = ""
        self.model = make(first or read_model(path, choose()))

    def refresh(self) -> bool:
        """Read the source unless it is as last read; return whether the model is new. Blocks."""
        stamps, now = _stamps(self._path), time.monotonic()
        if stamps != self._stamps:
            self._stamps, self._changed_at = stamps, now
        elif not self._failure or now < self._retry_at:
            return False
        try:
            with user_errors(f"reading {self._path}"):
                saved = read_model(self._path, self._choose(), saves_first=False)
                if saved.chosen is not None and saved.chosen.path.name == PREVIOUS:
                    raise StateError(f"the newest checkpoint of {self._path} cannot be read")
                model = self._make(saved)
        except P2pflError as error:
            self._retry_at = now + min(now - self._changed_at, _RETRY_MAX_S) - POLL_S
            if str(error) != self._failure:
                log.warning("model %s stays in service: %s", self.model.id, error)
            self._failure = str(error)
            return False
        self._failure = ""
        is_new = model.id != self.model.id
        self.model = model
        return is_new

    async def follow(self, on_change: Callable[[Served[P]], None]) -> None:
        """Refresh until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            if await asyncio.to_thread(self.refresh):
                on_change(self.model)


class ServedChoice:
    """Names the model of a path that its node gives to a program; None stands for the result.

    A running node passes over seals, which need nearly all members and so may be old. That holds
    through a restart too, unless the run has ended.

    Args:
        choice: the user's, which goes first.
    """

    def __init__(self, path: Path, choice: str | None) -> None:
        self._path, self._choice = path, choice
        self._has_run = False

    def __call__(self) -> str | None:
        """Return the choice for `read_model`."""
        with suppress(OSError):  # it is no state directory
            self._has_run = self._has_run or is_in_use(self._path)
        if self._choice is not None or not self._has_run:
            return self._choice
        listing = list_models(self._path)
        sealed = listing.choose().provenance.sealed
        return None if sealed is None or sealed.is_final else listing.choose(sealed=False).name


def id_of(saved: SavedModel, content: bytes) -> str:
    """The id that all sites have for a sealed model; else a digest of its content."""
    sealed = saved.about.get(MODEL_ID, "")
    if sealed.isascii() and sealed.isalnum():  # it goes into a header, and may be anybody's
        return sealed
    return blake2b(content, digest_size=_ID_BYTES).hexdigest()


def _stamps(path: Path) -> set[tuple[Path, int, int, int]]:
    """What changes when a file that may hold or choose a model is written."""
    stamps = set()
    with suppress(OSError):
        files = (
            [*path.glob("*"), *path.glob(f"{MODELS}/*"), *path.glob(f"{QUESTIONS}/*.question")]
            if path.is_dir()
            else [path]
        )
        for file in files:
            if not file.name.startswith(JOURNAL):
                with suppress(OSError):  # replaced meanwhile
                    found = file.stat()
                    stamps.add((file, found.st_ino, found.st_mtime_ns, found.st_size))
    return stamps
