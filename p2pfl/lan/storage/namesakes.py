"""Links a state directory that a name finds to the nodes of that name which it does not find.

Commands look for a name among the default state directories and in the current folder. A node with
another `--state-dir` leaves a note in each directory that its name finds, so that no command takes
an abandoned node for it. A note is only a hint: the reader checks which node is at its path.
"""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import suppress
from pathlib import Path

from p2pfl.errors import StateError
from p2pfl.lan.storage.identity import IDENTITY, default_path, file_name, node_of
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded

FORMAT = 1
_NOTE = "namesake-{}.json"
_POLL_S = 5.0
"""Interval between searches, since a node of the same name may be made later."""


def leave_notes(path: Path, name: str, node: str) -> None:
    """Tell the directories that `name` finds where the node with this id keeps its state."""
    own, defaults = os.path.realpath(path), []
    with suppress(OSError, StateError):
        usual = default_path("any", name)
        defaults = list(usual.parent.parent.glob(f"*/{usual.name}"))
    if own in map(os.path.realpath, defaults):
        return
    text = json.dumps({"format": FORMAT, "path": own})
    for other in (Path(file_name(name)), *defaults):
        note = other / _NOTE.format(node)
        with suppress(OSError):
            is_namesake = (other / IDENTITY).is_file() and os.path.realpath(other) != own
            if is_namesake and not (note.is_file() and read_bounded(note) == text.encode()):
                write_private(note, text)


async def keep_notes(path: Path, name: str, node: str) -> None:
    """Call `leave_notes` now and then, until cancelled."""
    while True:
        await asyncio.to_thread(leave_notes, path, name, node)
        await asyncio.sleep(_POLL_S)


def noted_in(state_dir: Path) -> list[Path]:
    """The state directories of the nodes that have left a note here, and are still there."""
    found = []
    for note in sorted(state_dir.glob(_NOTE.format("*"))):
        with suppress(OSError, StateError, ValueError, TypeError, KeyError, RecursionError):
            stated = json.loads(read_bounded(note))
            path = Path(stated["path"])
            if stated["format"] == FORMAT and note.name == _NOTE.format(node_of(path)):
                found.append(path)
    return found
