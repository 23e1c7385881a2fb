"""Keeps each trained model that a node gives up, and says how to get it back.

No rule can tell an abandoned model from that of a swarm which new devices have joined, and a
restore may be a mistake. So the replaced model reaches the disk before the next checkpoint does.
"""

from __future__ import annotations

import asyncio
import logging
import os
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from p2pfl.core.generations import steps_of
from p2pfl.core.results.listing import model_id
from p2pfl.core.results.provenance import REPLACED, Provenance
from p2pfl.ports import Checkpoint, Executor, ModelStore
from p2pfl.support import shell
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_NONE_KEPT = "kept_models_bytes is 0"
_UNTOLD_DIR = "STATE_DIR"


class Replacements:
    """Writes replaced models at once, whatever the disk's wear.

    Args:
        last: describes the newest replaced model on the disk.
    """

    def __init__(
        self, node: Components, store: ModelStore, executor: Executor, last: Provenance | None
    ) -> None:
        self._node = node
        self._store = store
        self._executor = executor
        self._unwritten: list[tuple[Checkpoint, str]] = []
        self._refused: tuple[Checkpoint, str] | None = None
        self._writing = asyncio.Lock()
        self._last = last

    def add(self, model: Checkpoint, cause: str) -> None:
        """Take a model for the next `flush`; `cause` says what has replaced it."""
        self._unwritten.append((model, cause))

    async def flush(self) -> None:
        """Write the models of `add`, or wait until that is done.

        Of those that the disk refuses, the most trained waits in memory for the next call.
        """
        async with self._writing:
            if self._refused is not None and not await self.write(self._refused[0]):
                (model, cause), self._refused = self._refused, None
                self.tell(model.provenance, cause)
            while self._unwritten:
                model, cause = self._unwritten[0]
                if fault := await self.write(model):
                    self._on_fault(model, cause, fault)
                else:
                    self.tell(model.provenance, cause)
                del self._unwritten[0]  # only now, since a shutdown may cancel the write

    def _on_fault(self, model: Checkpoint, cause: str, fault: str) -> None:
        fate = "is not kept"
        most_steps = -1 if self._refused is None else steps_of(self._refused[0].age)
        if self._store.is_enabled and steps_of(model.age) > most_steps:
            self._refused, fate = (model, cause), "waits in memory until the disk takes it"
        text = f"{cause} has replaced this node's, which {fate}: {fault}"
        self._node.recorder.notice("replaced", text)
        log.warning("%s", text)

    async def write(self, model: Checkpoint) -> str:
        """Write a model that is given up; return why that has failed, if it has."""
        if not self._store.is_enabled:
            return _NONE_KEPT
        try:
            await self._executor(self._store.keep, model, REPLACED)
        except OSError as error:
            return error.strerror or str(error)
        return ""

    def tell(self, kept: Provenance, cause: str) -> None:
        """Say in the log, the journal and the status that a written model has been replaced."""
        self._last = kept
        text = (
            f"{cause} has replaced this node's, of age {steps_of(kept.age):,}; "
            "to bring that back for the whole swarm:"
        )
        word = self._public_word()
        self._node.recorder.notice("replaced", f"{text} {_advice(word, kept)}")
        log.warning("%s %s", text, _command(self._state_dir() or word, kept))

    def _state_dir(self) -> str:
        """Return its absolute path, which holds in any folder; empty in a simulation."""
        identity = self._node.incompatible.home
        return os.path.dirname(os.path.abspath(identity)) if identity else ""  # noqa: PTH100, PTH120

    def _public_word(self) -> str:
        """Return the word for this node in a command that members can read, and so not a path."""
        config = self._node.config
        if not self._state_dir():
            return config.name
        # a name finds only a default directory, and this device may have one in each swarm
        is_found = not getattr(config, "state_dir", None) and "/" not in config.name
        return f"{config.swarm}/{config.name}" if is_found else _UNTOLD_DIR

    def describe(self) -> dict[str, Any] | None:
        """Return the entry `replaced` of the status; members read it, so it has no path."""
        if (kept := self._last) is None:
            return None
        at = datetime.fromtimestamp(max(int(kept.date), 0), UTC)
        age, word = steps_of(kept.age), self._public_word()
        return {
            "model": model_id(kept),
            "age": age,
            "at": at.isoformat(),
            "command": _command(word, kept),
            "text": f"a model of age {age:,} was replaced on {at:%Y-%m-%d %H:%M} UTC; "
            f"to bring it back: {_advice(word, kept)}",
        }


def _command(node: str, kept: Provenance) -> str:
    return printable(shell.join(["p2pfl", "restore", node, model_id(kept)]))


def _advice(node: str, kept: Provenance) -> str:
    hint = f" (its log has the {_UNTOLD_DIR})" if node == _UNTOLD_DIR else ""
    return f"{_command(node, kept)}{hint}"
