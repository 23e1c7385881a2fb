"""The state of catching up: whether a node is behind, and whether it is fetching a model.

    event            is_behind   older     transfer
    fall_behind      set
    on_stale         set         set
    on_current       cleared, unless it is stale and a fetch is due or under way
    on_replaced      cleared     cleared
    on_older_model               set
    take_older                   cleared
    fetching         cleared at its end    PULL or DOWNLOAD while it lasts

An *older* model has more steps in it.
`gossip/exchange/catch_up.py` does the fetching; `replica.py` replaces the weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto

from p2pfl.core.generations import is_behind

DOWNLOAD_FROM_AGE = 20
"""A younger model is so near the initial one that parts of it are mixed, and not downloaded."""
FIRST_VALUES = 1 << 16
"""The first part of a download; a model of this size is pulled whole."""
TEACHER_EXTENSION = "teacher"
"""With this, a `Pull` asks for an earlier model; see `absence/handover.py`."""


class Fetching(Enum):
    """Mixing goes on while a small model is pulled, and stops while a large one is downloaded."""

    PULL = auto()
    DOWNLOAD = auto()


class CatchUpState:
    """Only these methods change the state.

    Args:
        ratio: a model is negligible beside one of more than 1 / `ratio` times its age.
    """

    def __init__(self, ratio: float) -> None:
        self._ratio = ratio
        self._is_behind = False
        self._is_stale = False
        self._older: tuple[str, int] | None = None
        self._transfer: Fetching | None = None

    @property
    def is_behind(self) -> bool:
        """Whether the node initiates no exchanges and catches up with any older model."""
        return self._is_behind

    @property
    def is_stale(self) -> bool:
        """Whether it is behind only by an absence, so that a share of its model is to be kept."""
        return self._is_behind and self._is_stale

    @property
    def is_fetching(self) -> bool:
        """Whether a model is being pulled or downloaded."""
        return self._transfer is not None

    @property
    def is_downloading(self) -> bool:
        """Whether a large model is being fetched; meanwhile the node mixes nothing."""
        return self._transfer is Fetching.DOWNLOAD

    def is_due(self, age: int, others_age: int) -> bool:
        """Whether a model of this age should catch up with one of `others_age`."""
        return is_behind(age, others_age, 1 if self._is_behind else self._ratio)

    def fall_behind(self) -> None:
        """A crash has cost much training, or the model may stem from a revoked node."""
        self._is_behind, self._is_stale = True, False

    def on_stale(self, peer: str, age: int) -> None:
        """An exchange of a part showed that the model has slept while that of `peer` trained on."""
        if not self._is_behind:
            self._is_behind = self._is_stale = True
        self.on_older_model(peer, age)

    def on_current(self) -> None:
        """The model was mixed, met no older one, or trained for a whole checkpoint interval."""
        # a node that wakes has a checkpoint due and old flows to settle, which mend nothing
        self._is_behind = self.is_stale and (self.is_fetching or self._older is not None)

    def on_replaced(self) -> None:
        """The weights were replaced."""
        self._is_behind = False
        self._older = None

    def on_older_model(self, peer: str, age: int) -> None:
        """An exchange of a part showed that `peer` has a model to download."""
        if self._older is None or age >= self._older[1]:  # a second sleeper is of less use
            self._older = peer, age

    def take_older(self) -> tuple[str, int] | None:
        """Return and forget the peer and age of `on_older_model`."""
        older = self._older
        self._older = None
        return older

    @contextmanager
    def fetching(self, transfer: Fetching) -> Iterator[None]:
        """Hold the only transfer. However it ends, the node stops waiting for an older model."""
        self._transfer = transfer
        try:
            yield
        finally:
            self._transfer = None
            self._is_behind = False
