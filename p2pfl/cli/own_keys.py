"""The keys that this user holds on this device, which commands use unasked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from urllib.parse import unquote

from p2pfl.access.desk import Desk, desks
from p2pfl.access.files import users_rings
from p2pfl.cli.access import saved_credentials
from p2pfl.core.membership.naming import name_tag
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.addresses import parse
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.discovery.announcement import keyed_name
from p2pfl.lan.transport.status_request import request_statuses
from p2pfl.ports import PeerAnnouncement
from p2pfl.storage.identity import swarm_of
from p2pfl.storage.state_files import saved_listening
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

_WRONG_KEY = ("keyed", "foreign", "stranger", "unreachable")
"""What a node's answer to the wrong key, or TLS to an open node, can look like."""


@dataclass(frozen=True)
class _Held:
    """The access to one swarm; `tag` is None if it is open, and `port` if no node runs here."""

    swarm: str
    tag: str | None
    port: int | None
    load: Callable[[], Credentials | None]
    desk: Desk | None = None

    @cached_property
    def credentials(self) -> Credentials | None:
        return self.load()


class OwnKeys:
    """Those of the nodes that run here, those of desks, and those of further nodes, latest first.

    Args:
        running: the state directories of the nodes that run.
        swarm: the name of the only swarm that counts; None: any.

    Attributes:
        desks: those at the swarms that count.
    """

    def __init__(self, running: Iterable[Path], swarm: str | None = None) -> None:
        self._swarm = swarm
        self.desks = [one for one in desks() if swarm in (None, one.swarm)]
        self._of_nodes = [one for one in map(_of_node, running) if one is not None]
        self._of_user: list[_Held] = []
        rings = users_rings()
        for file in sorted(rings, key=_changed_at, reverse=True):
            key = rings[file].key
            load = partial(Credentials.observer, key)
            self._of_user.append(_Held(unquote(file.parent.name), key.tag, None, load))

    @property
    def _held(self) -> list[_Held]:
        """A desk's key may change with each visit."""
        good = (one for one in self.desks if not one.refusal)
        of_desks = (_Held(one.swarm, one.ring.key.tag, None, one.credentials, one) for one in good)
        return [*self._of_nodes, *of_desks, *self._of_user]

    @property
    def has_any(self) -> bool:
        """Whether this user has a key at all."""
        return any(one.tag for one in self._held)

    @property
    def refusal(self) -> str:
        """Why members have given a desk no key; empty if none has."""
        return next((one.refusal for one in self.desks if one.refusal), "")

    def why_missing(self, seen: Sequence[PeerAnnouncement], name: str | None) -> str:
        """Say why a desk finds no node of this name, or none at all; empty if there is no desk."""
        tags = {keyed_name(desk.ring.key.tag) for desk in self.desks}
        swarms = list_text(sorted({f"'{desk.swarm}'" for desk in self.desks}))
        if names := sorted({one.name or "?" for one in seen if one.swarm in tags}):
            return one_line(
                f"swarm {swarms} has no running member '{name}', only {list_text(names, 12)}"
            )
        return swarms and one_line(
            f"no member of swarm {swarms} answers under this desk's key, on the local network or "
            "where it last was; give a member's address, or if the key was changed by hand, run "
            "`p2pfl watch --join CODE` again"
        )

    async def with_members(self, seen: Sequence[PeerAnnouncement]) -> list[PeerAnnouncement]:
        """Bring each desk's key up to date, and add the members that mDNS has not seen under it."""
        known = await asyncio.gather(*(desk.members(seen) for desk in self.desks))
        announced = {(one.node, one.swarm) for one in seen}
        more = {one.node: one for one in chain(*known) if (one.node, one.swarm) not in announced}
        return [*(one for one in seen if one.node not in more), *more.values()]

    def for_announced(self, seen: PeerAnnouncement) -> Credentials | None:
        """Return the credentials under the key that a node announces, if this user holds it."""
        for one in self._with_tag_of(seen):
            if self._swarm is None or _is_named(seen, self._swarm, one):
                return one.credentials
        return None

    def swarm_name(self, seen: PeerAnnouncement) -> str | None:
        """Return the name that a keyed node does not announce, if this user knows it."""
        named = (one.swarm for one in self._with_tag_of(seen) if _is_named(seen, one.swarm, one))
        return next(named, None)

    def only(self) -> Credentials | None:
        """Return those of the only swarm that runs here, or else of the only one with a key."""
        held = self._of_swarm()
        held = [one for one in held if one.port is not None] or held
        return held[0].credentials if len({one.tag for one in held}) == 1 else None

    async def for_address(self, address: str, scheme: str = "") -> Credentials | None:
        """Return the credentials that the node at `host:port` accepts.

        A node counts each wrong try as a fault of this device, so the likeliest goes first.

        Args:
            scheme: that of the user's text, if it had one.

        Returns:
            None if the node is open, or accepts none. If it gives no answer, the likeliest.
        """
        port = parse(address)[1]
        if scheme != "http":
            for desk in sorted(self.desks, key=lambda one: address not in one.addresses):
                if await desk.members(given=address):
                    return desk.credentials()
        held = [one for one in self._of_swarm() if one.desk is None]
        held.sort(key=lambda one: one.port != port)
        is_here = bool(held) and held[0].port == port
        place = 0 if scheme == "http" and not is_here else 1
        held.insert(place, _Held("", None, None, lambda: None))
        tries = {one.tag: one for one in held if one.tag or scheme != "https"}
        if tries.keys() <= {None}:
            return None
        for one in tries.values():
            (reply,) = await request_statuses([address], one.credentials)
            if reply.outcome not in _WRONG_KEY:
                return one.credentials
        return None

    def _of_swarm(self) -> list[_Held]:
        return [one for one in self._held if self._swarm in (None, one.swarm)]

    def _with_tag_of(self, seen: PeerAnnouncement) -> list[_Held]:
        return [one for one in self._held if one.tag and keyed_name(one.tag) == seen.swarm]


def _is_named(seen: PeerAnnouncement, swarm: str, held: _Held) -> bool:
    """One key can serve several swarms. A node that must be upgraded has no tag of the name."""
    return seen.name_tag == name_tag(swarm) if seen.name_tag else held.swarm == swarm


def _of_node(state_dir: Path) -> _Held | None:
    with suppress(ConfigError, StateError):
        found, listening = saved_credentials(state_dir), saved_listening(state_dir)
        port = parse(listening)[1] if listening else 0
        return _Held(swarm_of(state_dir), found.tag if found else None, port, lambda: found)
    return None


def _changed_at(file: Path) -> tuple[float, float]:
    with suppress(OSError):
        return file.parent.stat().st_mtime, file.stat().st_mtime
    return 0.0, 0.0
