"""What this user's other state directories on this device know of keys.

A container may have no lasting home, so they are looked for beside a node's own directory too. Only
this user's count, since another could plant a key there.
"""

from __future__ import annotations

import os
import secrets
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl.access import files
from p2pfl.access.files import Origin
from p2pfl.access.ring import Ring
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.invitation import INVITATION_FILE
from p2pfl.storage.identity import file_name, node_of, swarm_of


@dataclass(frozen=True, slots=True)
class Kept:
    """A ring that this user has stored.

    Attributes:
        swarm: the name of its swarm, as `file_name` spells it; empty if that is unknown.
        origin: None unless the ring is a node's.
    """

    file: Path
    swarm: str
    ring: Ring
    origin: Origin | None = None

    def is_of(self, swarm: str) -> bool:
        """Return whether it belongs to the swarm of that name, or may."""
        return self.swarm in ("", file_name(swarm))


def files_named(name: str, state_dir: Path | None) -> list[Path]:
    """Return this user's files of a name, in the default state directories and beside one."""
    found: list[Path] = []
    if state_dir is not None:
        with suppress(OSError):
            found += sorted(Path(os.path.abspath(state_dir)).parent.glob(f"*/{name}"))  # noqa: PTH100
    found += files.users_files(f"*/*/{name}")
    return [path for path in dict.fromkeys(found) if _is_ours(path)]


def kept_rings(state_dir: Path, *, needed_of: str | None = None) -> list[Kept]:
    """Return the rings that this user has stored, of a state directory too, and of all swarms.

    Args:
        needed_of: the swarm of which no ring may be passed over, since it may hold a lock-out.

    Raises:
        ConfigError: one of that swarm cannot be read.
    """
    found = []
    for file in (*files_named(files.RING_FILE, state_dir), *files.changed_ring_files()):
        swarm, origin = file.parent.name, None
        try:
            if file.name == files.RING_FILE:
                swarm = _swarm_in(file.parent)
                origin = files.node_origin(file.parent)
            if (ring := files.read_ring(file)) is not None:
                found.append(Kept(file, swarm, ring, origin))
        except ConfigError as error:
            if needed_of is not None and swarm == file_name(needed_of):
                raise StateError(f"a new node must know of every lock-out, but {error}") from None
    return found


def inherited_ring(kept: list[Kept], swarm: str, work: str) -> Ring | None:
    """Return the ring for a further node of a user whose home has not lasted.

    If the nodes of a swarm have unrelated keys, one of those may be lost, and none is taken.
    """
    named = (one for one in kept if one.swarm == file_name(swarm))
    nodes = [one for one in named if one.origin and one.origin.work == work]
    latest = next((one.ring for one in nodes if one.origin and one.origin.is_users), None)
    if latest is None or not all(latest.is_related_to(one.ring) for one in nodes):
        return None
    return latest


def device_mark(swarm: str, state_dir: Path) -> str:
    """Return the random mark that one user's nodes of a swarm share on one machine.

    The home has it, and so has each state directory, in case the home does not last.
    """
    return files.users_mark(swarm, _stored_mark(state_dir) or _mark_beside(swarm, state_dir))


def _mark_beside(swarm: str, state_dir: Path) -> str:
    others = (file.parent for file in files_named(files.RING_FILE, state_dir))
    marks = (_stored_mark(one) for one in others if _swarm_in(one) == file_name(swarm))
    return next(filter(None, marks), None) or secrets.token_hex(8)


def _stored_mark(state_dir: Path) -> str:
    """Return the mark in a state directory; release 0.18 had it only in the node's entry.

    One that has run under another id may be a lost device's backup, and so has none. A ring that
    was copied into a new directory, which has no invitation yet, does bring its mark.
    """
    with suppress(ConfigError):
        ring, mark = files.node_ring(state_dir), files.node_origin(state_dir).device
        if ring is not None and (entry := ring.members.get(node_of(state_dir))) is not None:
            return mark or entry.device
        return "" if os.path.lexists(state_dir / INVITATION_FILE) else mark
    return ""


def _swarm_in(state_dir: Path) -> str:
    """Return the name as `file_name` spells it; empty if the identity is deleted or damaged."""
    try:
        return file_name(swarm_of(state_dir))
    except StateError:
        return ""


def _is_ours(path: Path) -> bool:
    if sys.platform != "win32" and hasattr(os, "geteuid"):
        with suppress(OSError):
            return path.lstat().st_uid == path.stat().st_uid == os.geteuid()
        return False
    return True
