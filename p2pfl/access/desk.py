"""A desk: a device that holds a swarm's key for its commands, but runs no node.

It has an id of its own, and is on the ring's list. So a lock-out can name it, and any other change
of key is meant for it too. Nobody calls a desk; it asks for the ring before each command.

A desk sends only its own entry, under the key of the connection. So unlike a member that has slept,
it cannot carry a thief's changes into the swarm.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from p2pfl.access import files
from p2pfl.access.calls import NoRouteError, exchange_rings
from p2pfl.access.holder import RefusedError
from p2pfl.access.ring import RING_BYTES_MAX, Admitter, Mark, Member, Ring
from p2pfl.core.membership.naming import name_tag
from p2pfl.core.wire.messages import Status
from p2pfl.errors import ConfigError, PeerError, PeerForeign, StateError
from p2pfl.lan import addresses as host_ports
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.credentials.secret_files import check_private
from p2pfl.lan.discovery.announcement import keyed_name
from p2pfl.lan.transport.forward_proxy import configured_proxy
from p2pfl.lan.transport.status_request import request_statuses
from p2pfl.ports import PeerAnnouncement, Traffic
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded
from p2pfl.support.text import one_line

log = logging.getLogger(__name__)

_ADDRESSES_MAX, _ANNOUNCED_MAX = 16, 4
_STATUS_S = 5.0
_PAIR = "run `p2pfl pair` at a member, and `p2pfl watch --join CODE` here"
_REFUSALS = {
    "locked out": "this desk was locked out of swarm '{swarm}', says the member at {address}; to "
    "use it again, " + _PAIR,
    "unlisted": "the key of swarm '{swarm}' was changed without this desk, says the member at "
    "{address}; " + _PAIR,
}
_TWO_KEYS = (
    "members of swarm '{swarm}' have two different new keys, as on both sides of a split network "
    "or beside a thief; repeat the command once they have met, or " + _PAIR
)


class _Stored(BaseModel):
    """The content of USER_STATES/SWARM/.desk-ID.json.

    Attributes:
        private_key: in hex; its fingerprint is the desk's id.
        device: the mark that this user's nodes have too, so that a lock-out takes all of them.
        addresses: at which members were last known, for where mDNS does not reach.
        admitted_by: for its entry of the list; 0.19 stored none.
    """

    model_config = ConfigDict(frozen=True, strict=True, hide_input_in_errors=True)

    format: Literal[1] = 1
    swarm: str
    name: str = Field(max_length=64)
    private_key: str = Field(pattern=r"^[0-9a-f]{64}$", repr=False)
    device: Mark
    ring: Ring
    addresses: tuple[str, ...] = ()
    admitted_by: Admitter = ""


class _Answer(NamedTuple):
    """A member's reply under `key`; without a ring and a refusal, it takes no rings."""

    address: str
    key: SwarmKey
    node: str = ""
    ring: Ring | None = None
    refusal: str = ""


class Desk:
    """This user's desk at one swarm.

    Attributes:
        refusal: why the members give it no key, as of the latest `visit`; else empty.
        is_listed: a member has had it on its list at that visit.
    """

    def __init__(self, stored: _Stored) -> None:
        self._stored = stored
        self.refusal = ""
        self.is_listed = False

    @property
    def swarm(self) -> str:
        """The swarm's name."""
        return self._stored.swarm

    @property
    def name(self) -> str:
        """The name by which a lock-out knows the desk."""
        return self._stored.name

    @property
    def ring(self) -> Ring:
        """The latest that it has got."""
        return self._stored.ring

    @property
    def addresses(self) -> tuple[str, ...]:
        """Those at which members were last known."""
        return self._stored.addresses

    @cached_property
    def key(self) -> NodeKey:
        """The key of its id."""
        return NodeKey.of_secret(bytes.fromhex(self._stored.private_key))

    @property
    def file(self) -> Path:
        """Where it is kept."""
        return files.users_file(self.swarm, f".desk-{self.key.node[:8]}.json")

    def credentials(self) -> Credentials:
        """Return those under the current key."""
        return Credentials.member(self.key, self.ring.key)

    def save(self, **changes: object) -> None:
        """Change these fields, also on the disk; raises `OSError`."""
        self._stored = self._stored.model_copy(update=changes)
        self.file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(self.file, self._stored.model_dump_json())

    def _keep(self, **changes: object) -> None:
        """A desk that cannot save asks for the same again at its next command."""
        if any(getattr(self._stored, name) != value for name, value in changes.items()):
            with suppress(OSError):
                self.save(**changes)

    async def visit(self, addresses: Iterable[str]) -> list[str]:
        """Get the latest key from members, and return the addresses at which one has answered."""
        asked, before = list(dict.fromkeys(addresses))[:_ADDRESSES_MAX], self.ring.key
        answers = await self._ask_all(asked)
        offers = [(one.node, one.ring) for one in answers if one.ring and self._is_later(one.ring)]
        offers = [(node, ring) for node, ring in offers if ring.admits(self.key.node, ring.key)]
        latest = [ring for _, ring in offers if all(ring.covers(other) for _, other in offers)]
        refused = next((one for one in answers if one.refusal and one.key == before), None)
        self.refusal = _TWO_KEYS.format(swarm=self.swarm) if offers and not latest else ""
        if latest and latest[0].key != before:
            self._keep(ring=latest[0])
            answers = await self._ask_all(one.address for one in answers)  # which confirms the key
        elif refused is not None:  # whoever still answers under this key may be a thief
            why = _REFUSALS.get(refused.refusal, _REFUSALS["unlisted"])
            self.refusal = one_line(why.format(swarm=self.swarm, address=refused.address))
        elif latest:
            self._keep(ring=latest[0])
        good = [one for one in answers if one.key == self.ring.key and not one.refusal]
        self.is_listed = any(one.ring and self.key.node in one.ring.members for one in good)
        return [] if self.refusal else [one.address for one in good]

    def _is_later(self, theirs: Ring) -> bool:
        return theirs.covers(self.ring) or theirs.secret == self.ring.secret

    async def _ask_all(self, addresses: Iterable[str]) -> list[_Answer]:
        return list(filter(None, await asyncio.gather(*map(self._ask, addresses))))

    async def _ask(self, address: str) -> _Answer | None:
        ring = self.ring
        # a key that a merge has made may be replaced without a trace, and then the first one serves
        is_made = ring.secret in ring.made
        for key in ring.all_keys()[: 1 if is_made else 2]:
            own = Member(
                name=self.name,
                device=self._stored.device,
                has_key=True,
                is_desk=True,
                admitted_by=self._stored.admitted_by,
            )
            made = (key.secret.hex(),) if is_made or key != ring.key else ring.made
            sent = Ring(secret=key.secret.hex(), made=made, members={self.key.node: own})
            try:
                node, theirs = await exchange_rings(
                    address,
                    Credentials.member(self.key, key),
                    sent,
                    lambda peer, key=key: not ring.admits(peer, key),  # type: ignore[misc]
                    configured_proxy(),
                    Traffic(),
                )
            except PeerForeign:
                continue
            except RefusedError as refusal:
                return _Answer(address, key, refusal=refusal.why)
            except NoRouteError as error:
                return _Answer(address, key, error.node)
            except PeerError as error:
                log.debug("no key ring from %s: %s", address, error)
                return None
            return _Answer(address, key, node, theirs)
        return None

    async def members(
        self, announced: Sequence[PeerAnnouncement] = (), given: str = ""
    ) -> list[PeerAnnouncement]:
        """Visit the swarm, and return the live members that one of them knows of.

        Args:
            announced: what mDNS has seen, of any swarm.
            given: the address of the member that is to tell them; by default any does.
        """
        tag, ours = keyed_name(self.ring.key.tag), name_tag(self.swarm)
        named = [one for one in announced if one.name_tag == ours]
        named.sort(key=lambda one: one.node not in self.ring.members)  # anybody can announce
        later = [one for one in named if one.swarm != tag][:_ANNOUNCED_MAX]
        same = [one for one in named if one.swarm == tag][:_ANNOUNCED_MAX]
        seen = [address for one in (*later, *same) for address in one.addresses[:2]]
        first = [given] if given else seen[: _ADDRESSES_MAX // 2]
        answering = await self.visit([*first, *self.addresses, *seen])
        for address in (one for one in answering if given in ("", one)):
            (reply,) = await request_statuses([address], self.credentials(), _STATUS_S)
            with suppress(LookupError, TypeError, AttributeError, ConfigError):
                if reply.status["swarm"] == self.swarm:
                    found = self._members_in(reply.status, address)
                    known = [*answering, *(one.addresses[0] for one in found), *self.addresses]
                    self._keep(addresses=tuple(dict.fromkeys(known))[:_ADDRESSES_MAX])
                    return found
        return []

    def _members_in(self, status: Mapping[str, Any], address: str) -> list[PeerAnnouncement]:
        host = host_ports.parse(address)[0]

        def from_here(stated: str) -> str:
            """A member on the device of the one that was asked has a loopback address there."""
            its_host, port = host_ports.parse(stated)
            return host_ports.join(host if its_host in ("127.0.0.1", "::1") else its_host, port)

        alive = [one for one in status["members"] if one["status"] == Status.ALIVE]
        return [
            PeerAnnouncement(
                tuple(map(from_here, one["addresses"])),
                str(one["node"]),
                keyed_name(self.ring.key.tag),
                name=str(one["name"]),
                is_keyed=True,
                name_tag=name_tag(self.swarm),
            )
            for one in ({**status, "addresses": [address]}, *alive)
            if one["addresses"] and one["node"] not in self.ring.locked_out
        ]


def desks() -> list[Desk]:
    """Return this user's desks; a file that cannot be used gets a warning."""
    found = []
    for file in files.desk_files():
        try:
            stored = _Stored.model_validate_json(read_bounded(file, 2 * RING_BYTES_MAX))
            check_private(file)
        except OSError, ValidationError:
            log.warning("%s is damaged, or of a later p2pfl; delete it, and %s", file, _PAIR)
        except ConfigError as error:
            log.warning("%s", error)
        else:
            found.append(Desk(stored))
    return found


async def take_seat(
    swarm: str, ring: Ring, name: str, addresses: Sequence[str], giver: str = ""
) -> Desk:
    """Make this device a desk under the ring of a code or an invitation, and have members list it.

    A desk that this user has at that swarm keeps its id, unless that is locked out.

    Args:
        giver: the id of the node that has given out the code.

    Raises:
        StateError: the desk cannot be stored.
    """
    earlier = (one for one in desks() if one.swarm == swarm and one.ring.is_related_to(ring))
    desk = next((one for one in earlier if one.key.node not in ring.locked_out), None)
    if desk is None:
        device, secret = files.users_mark(swarm, secrets.token_hex(8)), secrets.token_hex(32)
        desk = Desk(_Stored(swarm=swarm, name=name, private_key=secret, device=device, ring=ring))
    known = tuple(dict.fromkeys((*addresses, *desk.addresses)))[:_ADDRESSES_MAX]
    later = desk.ring if desk.ring.covers(ring) else ring
    try:
        desk.save(name=name, addresses=known, ring=later, **{"admitted_by": giver} if giver else {})
    except OSError as error:
        raise StateError(
            f"{desk.file} cannot be written ({error.strerror}); mend that, and repeat the command"
        ) from None
    await desk.members()
    for other in desks():
        if other.swarm == swarm and other.file != desk.file and desk.ring.follows(other.ring):
            with suppress(OSError):
                other.file.unlink()
    return desk
