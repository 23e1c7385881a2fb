"""Recognises the model of an earlier meeting when a script has loaded it, as from its best file.

All members load such a file alike. Sent as training, the jump would be added once for each of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfl.epochs.rules.model.snapshot import History, digest_of

if TYPE_CHECKING:
    from p2pfl.loop.watching.contract import Contract

_SAMPLE = 16
"""Values of each tensor; training moves some of them."""


class MetModels:
    """Keeps a hash of a sample of each meeting's model; a script with arrays has no `contract`."""

    def __init__(self, contract: Contract | None) -> None:
        self.latest: History | None = None  # of the latest meeting
        self._contract = contract
        self._was_common_step = False
        self._shown: set[bytes] = set()
        self._trained = b""

    def on_trained(self) -> None:
        """Call before a meeting's model is shown, since the own weights may equal it anyway."""
        self._trained = self._held()

    def before_step(self, *, is_common: bool) -> None:
        """Call when the next step is prepared; `is_common` if it begins at the common model.

        That may still equal the latest meeting's, but was not loaded. One step later, only a load
        can bring that model back.
        """
        if (is_common or self._was_common_step) and self.latest is not None:
            self.on_trained()
        self._was_common_step = is_common

    def on_shown(self) -> None:
        """Call when the script holds a meeting's model."""
        self._shown.add(self._held())

    def is_loaded(self) -> bool:
        """Whether it holds one now, outside a meeting."""
        return bool(self._shown) and (held := self._held()) in self._shown and held != self._trained

    def _held(self) -> bytes:
        return (
            digest_of(self._contract.sample_weights(_SAMPLE).tobytes()) if self._contract else b""
        )
