"""Keeps what a pairing code has brought, so that one user can run the same command again.

The file is USER_STATES/.code-TAG. Without a home, a code is good for one start only.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress

from filelock import FileLock

from p2pfl.access.calls import parse_pairing
from p2pfl.access.files import users_states
from p2pfl.access.ring import RING_BYTES_MAX, Ring
from p2pfl.errors import StateError, WireError
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded


def once(code: SwarmKey, redeem: Callable[[], tuple[Invitation, Ring]]) -> tuple[Invitation, Ring]:
    """Return what a code has brought, and call `redeem` if it has brought nothing yet.

    A lock lets several processes of one user start with one code at the same time.
    """
    try:
        path = users_states() / f".code-{code.tag}"
    except StateError:
        return redeem()
    with ExitStack() as locks:
        with suppress(OSError, WireError):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            locks.enter_context(FileLock(path.with_name(".code.lock"), mode=0o600))
            return parse_pairing(read_bounded(path, 2 * RING_BYTES_MAX))
        invitation, ring = redeem()
        with suppress(OSError):
            write_private(path, f"{invitation.text}\n{ring.encode().decode()}")
    return invitation, ring
