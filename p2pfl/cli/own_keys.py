"""The keys that this user holds on this device, which commands use unasked."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from urllib.parse import unquote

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

_WRONG_KEY = ("keyed", "foreign", "stranger", "unreachable")
"""What a node's answer to the wrong key, or TLS to an open node, can look like."""


@dataclass(frozen=True)
class _Held:
    """The access to one swarm; `tag` is None if it is open, and `port` if no node runs here."""

    swarm: str
    tag: str | None
    port: int | None
    load: Callable[[], Credentials | None]

    @cached_property
    def credentials(self) -> Credentials | None:
        return self.load()


class OwnKeys:
    """Those of the nodes that run here, and then those that were made or paired here, latest first.

    Args:
        running: the state directories of the nodes that run.
        swarm: the name of the only swarm that counts; None: any.
    """

    def __init__(self, running: Iterable[Path], swarm: str | None = None) -> None:
        self._swarm = swarm
        self._held = [one for one in map(_of_node, running) if one is not None]
        rings = users_rings()
        for file in sorted(rings, key=_changed_at, reverse=True):
            key = rings[file].key
            load = partial(Credentials.observer, key)
            self._held.append(_Held(unquote(file.parent.name), key.tag, None, load))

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
        held = sorted(self._of_swarm(), key=lambda one: one.port != port)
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
