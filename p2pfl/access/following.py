"""Keeps a command that stays open, such as `p2pfl watch`, under its swarm's latest key.

It takes the key from the rings that this user's nodes have stored here. Only a desk asks other
devices, and does so now and then, since the node that it shows may be the one that was locked out.
"""

from __future__ import annotations

import asyncio
import math
import time
from pathlib import Path

from p2pfl.access.desk import desks
from p2pfl.access.files import users_rings
from p2pfl.access.nearby import kept_rings
from p2pfl.access.ring import Ring
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.storage.identity import file_name

_READ_EVERY_S = 0.5
_VISIT_EVERY_S, _VISITED = 3.0, 4
_VISIT_SHARE = 0.1
"""Of the time; the view stands still during a visit, which waits for members that are off."""
OTHER_KEY = "has another key than this device, as after a lock-out"
"""Follows the address of a node that has answered before."""


class KeyFollower:
    """Gives credentials the key that has replaced theirs; those of a strict swarm stay as they are.

    Args:
        credentials: are changed in place.
        state_dir: one of this device, beside which rings are looked for too; None: the current
            folder has the state directories.

    Attributes:
        refusal: why the members give a desk no later key; else empty.
    """

    def __init__(self, credentials: Credentials, state_dir: Path | None = None) -> None:
        self.credentials = credentials
        self._state_dir = state_dir or Path("any")
        self._ring = Ring.of(credentials.swarm_key) if credentials.swarm_key else None
        self._read_at = -math.inf
        self.refusal = ""
        self._visit_at = time.monotonic() + _VISIT_EVERY_S
        self._answering: list[str] = []

    async def renew(self, swarm: str, at: str = "") -> None:
        """Take the latest key of the swarm with this name; one key may serve several swarms.

        Args:
            at: the address of a node with another key, which a desk asks at once.

        Raises:
            ConfigError: the new key cannot be used, as on a full disk.
        """
        if self._ring is None or (not at and time.monotonic() - self._read_at < _READ_EVERY_S):
            return
        self._read_at = time.monotonic()
        for ring in (*await asyncio.to_thread(self._stored, swarm), *await self._visit(at)):
            if _is_as_late(ring, self._ring):
                self._ring = ring
        if self._ring.key != self.credentials.swarm_key:
            self.credentials.rekey(self._ring.key)

    async def _visit(self, at: str) -> list[Ring]:
        """Return the ring of the desk whose credentials these are, if it is due to ask for one."""
        began = time.monotonic()
        if not at and began < self._visit_at:
            return []
        own = [one for one in desks() if one.key.node == self.credentials.node]
        self._visit_at = began + _VISIT_EVERY_S if own else math.inf
        for desk in own:
            # the only one that still answers may be the lost device
            known = self._answering[:_VISITED] if len(self._answering) > 1 else desk.addresses
            self._answering = await desk.visit([at, *known] if at else known)
            self.refusal, now = desk.refusal, time.monotonic()
            self._visit_at = now + max(_VISIT_EVERY_S, (now - began) / _VISIT_SHARE)
        return [desk.ring for desk in own]

    def _stored(self, swarm: str) -> list[Ring]:
        folder = file_name(swarm)
        users = [ring for file, ring in users_rings().items() if file.parent.name == folder]
        return users + [one.ring for one in kept_rings(self._state_dir) if one.is_of(swarm)]


def _is_as_late(ring: Ring, other: Ring) -> bool:
    """Of two merges of the same keys, the one with the lower tag wins, as in `Ring.merged`."""
    return ring.covers(other) and (not other.covers(ring) or ring.key.tag <= other.key.tag)
