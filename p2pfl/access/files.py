"""Where key rings are kept, each with mode 0600.

STATE_DIR/keyring.json          a node's own
USER_STATES/SWARM/.keyring.json that of this user's further nodes and commands; it is the key
                                that a node has made, or has got for a pairing code
"""

from __future__ import annotations

import hashlib
import logging
import socket
import uuid
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from filelock import FileLock

from p2pfl.access.ring import RING_BYTES_MAX, Ring
from p2pfl.errors import ConfigError, StateError, WireError
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Invitation
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.credentials.secret_files import check_private
from p2pfl.storage.identity import default_path
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import no_permission, read_bounded

log = logging.getLogger(__name__)

RING_FILE = "keyring.json"
_USERS_RING = f".{RING_FILE}"
"""No node's directory begins with a dot."""
_LOCK_S = 10.0


def node_ring(state_dir: Path) -> Ring | None:
    """Return the ring of a keyed node; release 0.17 kept only one key, in the invitation.

    Raises:
        ConfigError: it is damaged, or others can read it.
    """
    if (ring := _read(state_dir / RING_FILE)) is not None:
        return ring
    try:
        key = Invitation.parse(str(state_dir / INVITATION_FILE)).key
    except ConfigError:
        return None
    return None if key is None else Ring.of(key)


def save_node_ring(state_dir: Path, ring: Ring) -> None:
    """Replace a node's ring durably; raises `OSError`."""
    write_private(state_dir / RING_FILE, ring.encode().decode())


def users_ring(swarm: str) -> Ring | None:
    """Return this user's ring for a swarm; None if there is none that can be read."""
    try:
        return _read(_users_path(swarm))
    except ConfigError:
        return None


def users_rings() -> dict[Path, Ring]:
    """Return all of this user's rings that can be read, by the folder of their swarm."""
    found = {}
    with suppress(OSError, StateError):
        for path in sorted(users_states().glob(f"*/{_USERS_RING}")):
            with suppress(ConfigError):
                if (ring := _read(path)) is not None:
                    found[path.parent] = ring
    return found


def made_users_ring(swarm: str) -> Ring:
    """Return this user's ring for a swarm, which gets a new key if there is none yet.

    Raises:
        ConfigError: the stored one is damaged, or others can read it.
    """
    new = Ring.of(SwarmKey.new())
    return _update(swarm, lambda stored: stored or new) or new


def replace_users_ring(swarm: str, ring: Ring) -> None:
    """Give this user's further nodes the ring of a swarm that the device was paired with."""
    _update(swarm, lambda _: ring, may_be_damaged=True)


def forget_users_ring(swarm: str) -> None:
    """Delete this user's ring for a swarm, so that a further node makes a new key."""
    _users_path(swarm).unlink(missing_ok=True)


def update_users_ring(swarm: str, ring: Ring, device: str) -> None:
    """Keep this user's ring as current as a node's, if both are of the same swarm.

    Nodes of this `device` would pile up with every trial run, so they enter it only with a new key.
    Then they must, since another node takes that key with this list, and passes both on.
    """
    if (stored := users_ring(swarm)) is None:
        return
    members = {
        node: one
        for node, one in ring.members.items()
        if one.device != device or node in stored.members or ring.secret != stored.secret
    }
    new = ring.model_copy(update={"members": members})
    if stored != new and ring.covers(stored):
        with suppress(ConfigError):
            _update(swarm, lambda now: new if now is None or ring.covers(now) else now)


def device_mark(swarm: str) -> str:
    """Return what one user's nodes on one machine have in common, whichever keys they know."""
    home = ""
    with suppress(StateError):
        home = str(users_states())
    words = swarm, socket.gethostname(), home, uuid.getnode()
    return hashlib.sha256(repr(words).encode()).hexdigest()[:16]


def _update(
    swarm: str, change: Callable[[Ring | None], Ring], *, may_be_damaged: bool = False
) -> Ring | None:
    """Change this user's ring under a lock; None if this user has no place to keep one."""
    try:
        path = _users_path(swarm)
    except StateError:
        return None
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with FileLock(path.with_suffix(".lock"), timeout=_LOCK_S, mode=0o600):
            stored = None if may_be_damaged else _read(path)
            if (ring := change(stored)) != stored:
                write_private(path, ring.encode().decode())
    except OSError as error:
        why = error.strerror or "it is locked"
        log.warning(
            "%s cannot be written (%s), so this user's other nodes lack this key", path, why
        )
        return None
    return ring


def _read(path: Path) -> Ring | None:
    try:
        ring = Ring.parse(read_bounded(path, RING_BYTES_MAX))
        check_private(path)
    except FileNotFoundError, NotADirectoryError:
        return None
    except PermissionError:
        raise StateError(no_permission(path)) from None
    except OSError, WireError:
        raise StateError(
            f"{path} is damaged, or of a later p2pfl; put back a copy, or delete it and pair this "
            "device again with `p2pfl pair`"
        ) from None
    return ring


def users_states() -> Path:
    """Return this user's folder of states; raises `StateError` without a home."""
    return default_path("any", "any").parent.parent


def _users_path(swarm: str) -> Path:
    return default_path(swarm, "any").with_name(_USERS_RING)
