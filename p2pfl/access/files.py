"""Where key rings are kept, each with mode 0600.

STATE_DIR/keyring.json                a node's own, with its `Origin`
USER_STATES/SWARM/.keyring.json       that of this user's further nodes and commands; it is the key
                                      that a node has made, or has got for a pairing code
USER_STATES/default/.keyring-WORK.json    the same for each piece of work that names no swarm
USER_STATES/SWARM/.changed-TAG.json   a ring whose first key, TAG, was replaced; it outlasts the
                                      state directory, and serves only those who bring such a key
USER_STATES/SWARM/.device             the random mark of this user's nodes
USER_STATES/SWARM/.desk-ID.json       the ring of a desk, with its id; see `desk.py`
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from filelock import FileLock
from pydantic import BaseModel, ConfigDict, ValidationError

from p2pfl.access.ring import RING_BYTES_MAX, Admitter, Mark, Refusal, Ring
from p2pfl.errors import ConfigError, StateError, WireError
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Invitation
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.credentials.secret_files import check_private
from p2pfl.storage.identity import default_path
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import no_permission, read_bounded

log = logging.getLogger(__name__)

RING_FILE = "keyring.json"
_LOCK_S = 10.0


class Origin(BaseModel):
    """What a node knows of how it came by its ring. It never travels, and 0.18 stored none.

    Attributes:
        device: the mark of this user's nodes on this machine.
        work: the digest of what the key was made or given for; empty if the swarm has a name.
        is_users: the key was made or paired here, and so is meant for further nodes too.
        refusal: the last one that a member has given it under its key.
        admitted_by: for its entry of the list; 0.19 stored none.
    """

    model_config = ConfigDict(frozen=True, strict=True)

    device: Mark = ""
    work: Mark = ""
    is_users: bool = False
    refusal: Refusal | None = None
    admitted_by: Admitter = ""


class _NodeFile(BaseModel):
    origin: Origin = Origin()


# --- a node's own --------------------------------------------------------------------------------


def node_ring(state_dir: Path) -> Ring | None:
    """Return the ring of a keyed node; release 0.17 kept only one key, in the invitation.

    Raises:
        ConfigError: it is damaged, or others can read it.
    """
    if (ring := read_ring(state_dir / RING_FILE)) is not None:
        return ring
    try:
        key = Invitation.parse(str(state_dir / INVITATION_FILE)).key
    except ConfigError:
        return None
    return None if key is None else Ring.of(key)


def node_origin(state_dir: Path) -> Origin:
    """Return the origin of a node's ring, which is empty if there is none.

    Raises:
        StateError: it is damaged.
    """
    path = state_dir / RING_FILE
    try:
        return _NodeFile.model_validate_json(read_bounded(path, RING_BYTES_MAX)).origin
    except OSError:
        return Origin()
    except ValidationError:
        raise _damaged(path) from None


def save_node_ring(state_dir: Path, ring: Ring, origin: Origin) -> None:
    """Replace a node's ring durably; raises `OSError`."""
    fields = ring.model_dump() | {"origin": origin.model_dump()}
    text = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
    write_private(state_dir / RING_FILE, text)


# --- the user's ----------------------------------------------------------------------------------


def users_ring(swarm: str, work: str = "") -> Ring | None:
    """Return this user's ring for a swarm; None if there is none that can be read."""
    try:
        return read_ring(_users_path(swarm, work))
    except ConfigError:
        return None


def users_rings() -> dict[Path, Ring]:
    """Return all of this user's rings that can be read, by their files."""
    found = {}
    for path in users_files("*/.keyring*.json"):
        with suppress(ConfigError):
            if (ring := read_ring(path)) is not None:
                found[path] = ring
    return found


def desk_files() -> list[Path]:
    """Return the files of this user's desks."""
    return users_files("*/.desk-*.json")


def changed_ring_files() -> list[Path]:
    """Return what `remember_change` has stored, for all swarms."""
    return users_files("*/.changed-*.json")


def made_users_ring(swarm: str, work: str = "", first: Ring | None = None) -> Ring:
    """Return this user's ring for a swarm; if there is none yet, it is `first`, or has a new key.

    Raises:
        ConfigError: the stored one is damaged, or others can read it.
    """
    new = first or Ring.of(SwarmKey.new())
    return _update_users(swarm, work, lambda stored: stored or new) or new


def replace_users_ring(swarm: str, ring: Ring, work: str = "") -> None:
    """Give this user's further nodes another ring, such as that of a pairing."""
    _update_users(swarm, work, lambda _: ring, may_be_damaged=True)


def update_users_ring(swarm: str, ring: Ring, origin: Origin) -> None:
    """Keep this user's ring as current as a node's, if both are of the same swarm.

    Nodes of this device would pile up with every trial run, so they enter it only with a new key.
    Then they must, since another node takes that key with this list, and passes both on.
    """
    if (stored := users_ring(swarm, origin.work)) is None:
        return
    members = {
        node: one
        for node, one in ring.members.items()
        if one.device != origin.device or node in stored.members or ring.secret != stored.secret
    }
    new = ring.model_copy(update={"members": members})
    if stored != new and ring.covers(stored):
        with suppress(ConfigError):
            _update_users(
                swarm, origin.work, lambda now: new if now is None or ring.covers(now) else now
            )


def remember_change(swarm: str, ring: Ring) -> None:
    """Store a ring whose key has changed, so that no new node of this user goes back on that."""
    first = SwarmKey(bytes.fromhex(ring.made[0]))
    with suppress(OSError, ConfigError):  # without a home, the state directory has to do
        path = users_file(swarm, f".changed-{first.tag}.json")
        _update(path, lambda stored: stored if stored and stored.follows(ring) else ring)


def users_files(pattern: str) -> list[Path]:
    """Return what matches in this user's folder of states; nothing if that cannot be read."""
    with suppress(OSError, StateError):
        return sorted(users_states().glob(pattern))
    return []


def users_mark(swarm: str, first: str) -> str:
    """Return the mark of this user's nodes; if none is stored yet, it is `first`."""
    with suppress(OSError, StateError):
        path = users_file(swarm, ".device")
        with _locked(path):
            with suppress(FileNotFoundError):
                if re.fullmatch(b"[0-9a-f]{16}", stored := read_bounded(path).strip()):
                    return stored.decode()
            write_private(path, first)
    return first


def users_states() -> Path:
    """Return this user's folder of states; raises `StateError` without a home."""
    return default_path("any", "any").parent.parent


def _users_path(swarm: str, work: str) -> Path:
    return users_file(swarm, f".keyring-{work}.json" if work else f".{RING_FILE}")


def users_file(swarm: str, name: str) -> Path:
    """Return a path in a swarm's folder; the name begins with a dot, as that of no node does."""
    return default_path(swarm, "any").with_name(name)


def _update_users(
    swarm: str, work: str, change: Callable[[Ring | None], Ring], *, may_be_damaged: bool = False
) -> Ring | None:
    """Change this user's ring; None if this user has no place to keep one."""
    try:
        path = _users_path(swarm, work)
    except StateError:
        return None
    try:
        return _update(path, change, may_be_damaged=may_be_damaged)
    except OSError as error:
        why = error.strerror or "it is locked"
        log.warning(
            "%s cannot be written (%s), so this user's other nodes lack this key", path, why
        )
        return None


def _update(
    path: Path, change: Callable[[Ring | None], Ring], *, may_be_damaged: bool = False
) -> Ring:
    with _locked(path):
        stored = None if may_be_damaged else read_ring(path)
        if (ring := change(stored)) != stored:
            write_private(path, ring.encode().decode())
    return ring


def _locked(path: Path) -> FileLock:
    """One lock serves all files of a swarm's folder."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return FileLock(path.with_name(".keyring.lock"), timeout=_LOCK_S, mode=0o600)


def read_ring(path: Path) -> Ring | None:
    """Return the ring in a file, or None if there is no such file.

    Raises:
        ConfigError: it is damaged, or others can read it.
    """
    try:
        ring = Ring.parse(read_bounded(path, RING_BYTES_MAX))
        check_private(path)
    except FileNotFoundError, NotADirectoryError:
        return None
    except PermissionError:
        raise StateError(no_permission(path)) from None
    except OSError, WireError:
        raise _damaged(path) from None
    return ring


def _damaged(path: Path) -> StateError:
    return StateError(
        f"{path} is damaged, or of a later p2pfl; put back a copy, or delete it and pair this "
        "device again with `p2pfl pair`"
    )
