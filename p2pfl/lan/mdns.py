"""Multicast DNS: the nodes of a LAN find each other (RFC 6762 and RFC 6763; sockets: zeroconf).

A node is one instance of `_p2pfl._tcp.local.`; its TXT record says protocol version, node id,
swarm, layout digest and name. Nodes of another swarm or layout are sighted too: the node lists them
with the reason and never mixes with them (PROTOCOL section 6). Of a swarm with a key only the key's
tag is announced; whoever announces ours is sighted without a swarm's name, and asked for it.

Rules of the file: what strangers announce is checked before it becomes a `PeerAnnouncement`;
discovery never says that somebody is alive; and no state of the network ends it, it waits for a
better one.

Two choices make the first meeting fast. Registration does not probe for its name, which would
take a second: the name holds the node's id, so it is unique. And questions ask for a multicast
answer: on a device with several nodes, a unicast answer to port 5353 reaches any one of them.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace

from zeroconf import DNSQuestionType, ServiceStateChange, Zeroconf
from zeroconf import Error as ZeroconfError
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.addresses import join, parse
from p2pfl.lan.interfaces import (
    Interface,
    announced_addresses,
    best_first,
    multicast_addresses,
    scoped,
    survey,
    usable,
)
from p2pfl.ports import PeerAnnouncement

log = logging.getLogger(__name__)

SERVICE = "_p2pfl._tcp.local."
POLL_S = 2.0
ASK_EVERY_S = 60.0
"""A switch that was cut and is back tells nobody, so everybody asks again now and then; answers
that are known already are not repeated."""
ASKING_S = 0.25
"""Within it a browser asks once: after 20-120 ms, and then only after a second."""
REQUEST_MS, REQUESTS_PER_POLL, INCOMPLETE_MAX = 500, 4, 64
ADDRESSES_MAX = 8

_LABEL_BYTES = 63
_TEXT = "1 to 64 printable characters in at most 250 bytes"
_FIELDS = {
    "v": r"[A-Za-z0-9.]{1,16}",
    "node": r"[0-9a-f]{8,57}",
    "layout": r"[0-9a-f]{8,64}",
    "swarm": _TEXT,
    "name": _TEXT,
}
_KEYED = re.compile(r"key-[0-9a-f]{16}")


# --- what is announced --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Announcement:
    """What a node says of itself.

    Attributes:
        node: its id: 8 to 57 hex digits, so that `p2pfl-<id>` is a host name of at most 63.
        name: a label for people; two nodes may have the same.
        swarm: name of its swarm, or `keyed_name` if it has a key.
        layout: digest of its model's layout.
        version: of the protocol it speaks.

    Raises:
        ConfigError: a value cannot be announced.
    """

    node: str
    name: str
    swarm: str
    layout: str
    version: str

    def __post_init__(self) -> None:
        for key, value in self.record().items():
            if not _is_sound(key, value):
                raise ConfigError(f"{key} is {value!r}, expected {_FIELDS[key]}")

    def record(self) -> dict[str, str]:
        """The TXT record."""
        who = {"v": self.version, "node": self.node, "swarm": self.swarm}
        return who | {"layout": self.layout, "name": self.name}

    def service(self, addresses: Sequence[str], port: int) -> AsyncServiceInfo:
        """The DNS-SD instance; its name starts with the label people see and ends with the id."""
        room = _LABEL_BYTES - len(self.node) - 1
        label = re.sub(r"[^A-Za-z0-9 _-]+", "-", self.name)[:room].strip()
        return AsyncServiceInfo(
            SERVICE,
            f"{label} {self.node}".strip() + f".{SERVICE}",
            port=port,
            properties=self.record(),
            server=f"p2pfl-{self.node}.local.",
            parsed_addresses=list(addresses),
        )


def parse_record(
    record: Mapping[str, str | None], addresses: Sequence[str]
) -> PeerAnnouncement | None:
    """Read a stranger's TXT record.

    A node of another protocol version may announce other things, so only version and id must be
    there; but what is there must be sound.

    Args:
        record: whatever it says.
        addresses: `host:port`, best first.

    Returns:
        What it says, or None if it is not a node's record.
    """
    if "run" in record:  # the key in p2pfl 0.1
        record = {"swarm": record["run"], **record}
    told = {key: record[key] or "" for key in _FIELDS if key in record}
    if not ({"v", "node"} <= told.keys() and all(_is_sound(*field) for field in told.items())):
        return None
    swarm = told.get("swarm")
    about = told["node"], swarm, told.get("layout"), told["v"], told.get("name")
    return PeerAnnouncement(tuple(addresses), *about, is_keyed=is_keyed(swarm))


def _is_sound(key: str, value: str) -> bool:
    """Whether a field may be announced: nothing in it plays tricks on a terminal."""
    if _FIELDS[key] is not _TEXT:
        return re.fullmatch(_FIELDS[key], value) is not None
    # Only printable text is sure to have an encoding: a lone surrogate has none.
    return 0 < len(value) <= 64 and value.isprintable() and len(value.encode()) <= 250


def keyed_name(tag: str) -> str:
    """What is announced instead of the name of a swarm that has a key."""
    return f"key-{tag}"


def is_keyed(swarm: str | None) -> bool:
    """Whether what is announced as a swarm's name is the tag of a key."""
    return swarm is not None and _KEYED.fullmatch(swarm) is not None


def incompatibility(
    seen: PeerAnnouncement, swarm: str | None, layout: str | None, version: str | None
) -> str | None:
    """Why a peer cannot be mixed with; None if it can, or if nothing speaks against it.

    Args:
        seen: the peer; what it did not say (a static peer says nothing) is not held against it.
        swarm, layout, version: ours; None is not compared.
    """
    if version and seen.version and seen.version != version:
        return f"other protocol version {seen.version} (this is {version})"
    if swarm and seen.swarm and seen.swarm != swarm:
        if is_keyed(seen.swarm):
            return f"a swarm with {'another' if is_keyed(swarm) else 'a'} key ({seen.swarm})"
        return f"other swarm '{seen.swarm}'"
    if layout and seen.layout and seen.layout != layout:
        return f"other model (layout {seen.layout[:8]} instead of {layout[:8]})"
    return None


# --- who is there -------------------------------------------------------------------------------


class Mdns:
    """A `Discovery` by multicast DNS.

    Args:
        announcement: what to announce; None only listens.
        address: where this node serves, asked for whenever it is announced. `0.0.0.0` announces
            the IPv4 addresses of the used interfaces, `::` those of both families, a specific
            host only itself.
        interfaces: what `--interface` says: names or addresses; empty uses the default choice.
        poll_s: pause between two looks at the interfaces.
        known: peers remembered; the newest are told of, however many names are made up.
    """

    def __init__(
        self,
        announcement: Announcement | None,
        address: Callable[[], str] = str,
        *,
        interfaces: Sequence[str] = (),
        poll_s: float = POLL_S,
        known: int = 1024,
    ) -> None:
        self._announcement = announcement
        self._address = address
        self._wanted = tuple(interfaces)
        self._poll_s = poll_s
        self._known = known
        self._used: tuple[Interface, ...] = ()
        self._seen: dict[str, PeerAnnouncement] = {}
        # Names whose records have changed, and whether they went: a slow reader costs no memory.
        self._changed: dict[str, bool] = {}
        self._has_changed = asyncio.Event()

    async def events(self) -> AsyncGenerator[PeerAnnouncement, None]:
        """Sightings as they happen, for ever; goodbye is said before closing it returns.

        Nothing is sent before it is iterated, by one reader at a time.
        """
        self._seen.clear()
        complaint = self._missing()
        while True:
            try:
                self._used = self._audible()
                async with self._presence() as responder, aclosing(self._news(responder)) as news:
                    complaint = ""
                    async for seen in news:
                        yield seen
            except (NetworkError, OSError, ZeroconfError) as error:
                if str(error) != complaint:
                    # once is enough; how the reason changes meanwhile is for the curious
                    level = logging.INFO if complaint else logging.WARNING
                    log.log(level, "mDNS waits, peers are not found meanwhile: %s", error)
                complaint = str(error)
                await asyncio.sleep(self._poll_s)

    def _missing(self) -> str:
        """Say, once, which wanted interface is not there yet; the others are used meanwhile."""
        try:
            survey(self._wanted)
        except NetworkError as error:
            log.warning("mDNS waits for an interface: %s", error)
            return str(error)
        return ""

    def _audible(self) -> tuple[Interface, ...]:
        """The interfaces to use, as they are now: those that can carry multicast.

        Raises:
            NetworkError: none can.
        """
        used = usable(survey(self._wanted, needs_all=False))
        audible = tuple(interface for interface in used if multicast_addresses(interface))
        if not audible:
            names = ", ".join(str(interface) for interface in used)
            raise NetworkError(f"no multicast on {names}; choose an interface with another address")
        return audible

    @asynccontextmanager
    async def _presence(self) -> AsyncIterator[AsyncZeroconf]:
        """Ask, listen and announce on `_used`; say goodbye at the end.

        Raises:
            OSError, zeroconf.Error: the sockets cannot be used; nothing was announced.
        """
        voices = [voice for interface in self._used for voice in multicast_addresses(interface)]
        try:
            responder = AsyncZeroconf(interfaces=voices)
        except RuntimeError as error:
            # Its word for an address that vanished since it was listed.
            raise OSError(str(error)) from error
        try:
            async with self._asking(responder):
                await responder.zeroconf.async_wait_for_start()
                if not responder.zeroconf.engine.senders:
                    raise OSError(f"multicast is refused on {', '.join(voices)}")
                service = self._service()
                if service is not None:
                    await (
                        await responder.async_register_service(service, cooperating_responders=True)
                    )
                yield responder
        finally:
            await responder.async_close()

    def _asking(self, responder: AsyncZeroconf) -> AsyncServiceBrowser:
        """Ask for nodes now, and hear of them while it is open."""
        return AsyncServiceBrowser(
            responder.zeroconf, SERVICE, handlers=[self._note], question_type=DNSQuestionType.QM
        )

    def _service(self) -> AsyncServiceInfo | None:
        if self._announcement is None:
            return None
        host, port = _served(self._address())
        addresses = announced_addresses(self._used, host)
        if not addresses:
            used = ", ".join(str(interface) for interface in self._used)
            log.warning(
                "not announced: this node serves on %s, which is not on %s; "
                "use --bind 0.0.0.0, or --interface %s",
                *(host, used, host),
            )
            return None
        return self._announcement.service(addresses, port)

    def _note(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        """Zeroconf's callback, on the event loop; argument names are zeroconf's."""
        if len(self._changed) >= self._known:
            del self._changed[next(iter(self._changed))]
        self._changed[name] = state_change is ServiceStateChange.Removed
        self._has_changed.set()

    async def _news(self, responder: AsyncZeroconf) -> AsyncGenerator[PeerAnnouncement, None]:
        """What changes, until the interfaces or their addresses are others."""
        zeroconf, clock = responder.zeroconf, asyncio.get_running_loop().time
        incomplete: dict[str, None] = {}
        polled = asked = clock()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(polled + self._poll_s):
                    await self._has_changed.wait()
            self._has_changed.clear()
            changed, self._changed = self._changed, {}
            if clock() >= polled + self._poll_s:
                polled = clock()
                for name in tuple(incomplete)[:REQUESTS_PER_POLL]:
                    del incomplete[name]
                    if await AsyncServiceInfo(SERVICE, name).async_request(zeroconf, REQUEST_MS):
                        changed[name] = False
                if is_due := polled >= asked + ASK_EVERY_S:
                    asked = polled
                    async with self._asking(responder):
                        await asyncio.sleep(ASKING_S)
                find = zeroconf.cache.current_entry_with_name_and_alias
                for name in self._seen:
                    # An old address that expires raises no event; who went while we had no network
                    # said no goodbye, and does not answer now.
                    changed.setdefault(name, is_due and find(SERVICE, name) is None)
                if self._has_moved():
                    log.info("the addresses of this device changed, mDNS follows")
                    # What moves is not gone: without its entry, closing says no goodbye.
                    zeroconf.registry.async_remove(zeroconf.registry.async_get_service_infos())
                    return
            for name, is_gone in changed.items():
                seen = self._removed(name) if is_gone else None
                if not is_gone:
                    with suppress(ZeroconfError):
                        info = AsyncServiceInfo(SERVICE, name)
                        if info.load_from_cache(zeroconf):
                            seen = self._heard(info)
                        elif name not in self._seen and len(incomplete) < INCOMPLETE_MAX:
                            incomplete[name] = None
                if seen is not None:
                    yield seen

    def _has_moved(self) -> bool:
        try:
            return self._audible() != self._used
        except NetworkError:
            return True

    def _removed(self, name: str) -> PeerAnnouncement | None:
        """Tell that a node is gone, unless it is announced under another name too."""
        seen = self._seen.pop(name, None)
        if seen is None:
            return None
        others = (other for other in self._seen.values() if other.node == seen.node)
        return next(others, replace(seen, gone=True))

    def _heard(self, info: AsyncServiceInfo) -> PeerAnnouncement | None:
        """What is new of an instance, if it is a node's."""
        addresses = best_first(info.parsed_scoped_addresses(), self._used)[:ADDRESSES_MAX]
        port, ours = info.port or 0, self._announcement
        seen = parse_record(info.decoded_properties, [join(address, port) for address in addresses])
        if seen is None or not port:
            return None
        if ours and seen.node == ours.node:
            # Our id at an address that is not ours: a copy of our state, on another device.
            at = _served(self._address())[1]
            own = {join(scoped(a), at) for used in self._used for a in used.addresses}
            seen = replace(seen, addresses=tuple(a for a in seen.addresses if a not in own))
        if ours and is_keyed(seen.swarm) and seen.swarm == ours.swarm:
            seen = replace(seen, swarm=None)
        if not seen.addresses or self._seen.get(info.name) == seen:
            return None
        if info.name not in self._seen and len(self._seen) >= self._known:
            del self._seen[next(iter(self._seen))]
        self._seen[info.name] = seen
        return seen


async def browse(seconds: float, interfaces: Sequence[str] = ()) -> list[PeerAnnouncement]:
    """Listen for some seconds and give the nodes that are there, of any swarm and layout.

    Raises:
        NetworkError: a wanted interface does not exist, or none is usable.
    """
    usable(survey(interfaces))
    found: dict[str | None, PeerAnnouncement] = {}
    with suppress(TimeoutError):
        async with (
            asyncio.timeout(seconds),
            aclosing(Mdns(None, interfaces=interfaces).events()) as (events),
        ):
            async for seen in events:
                found.pop(seen.node, None)
                if not seen.gone:
                    found[seen.node] = seen
    return [_shared_last(seen, found.values()) for seen in found.values()]


def _shared_last(seen: PeerAnnouncement, others: Collection[PeerAnnouncement]) -> PeerAnnouncement:
    """The same with addresses last that another device has too: each means itself by them.

    Two nodes are on different devices if each has a host's address that the other lacks.
    """
    ours = {parse(address)[0] for address in seen.addresses}
    shared: set[str] = set()
    for other in others:
        theirs = {parse(address)[0] for address in other.addresses}
        if ours - theirs and theirs - ours:
            shared |= ours & theirs
    order = sorted(seen.addresses, key=lambda address: parse(address)[0] in shared)
    return replace(seen, addresses=tuple(order))


def _served(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]").partition("%")[0], int(port)
