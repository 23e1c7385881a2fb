"""Parsing of `HOST:PORT` addresses, static peers, and translation of addresses in packets.

A remote peer must not be able to make this node connect to its own loopback or to another link. So
a loopback address in a packet refers to the sender's device, and a link-local address to the link
that the packet arrived on.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any

from p2pfl.core.wire.messages import Packet, Rumour, Status
from p2pfl.errors import ConfigError
from p2pfl.ports import Discovery, PeerAnnouncement
from p2pfl.support.frozen import replaced

PORT_MAX = 65_535

_ADDRESS = re.compile(r"(?:\[(?P<six>[^\[\]]{2,80})\]|(?P<host>[^\[\]:]+)):(?P<port>[0-9]{1,5})")
_HOST = re.compile(
    r"(?=.{1,253}\Z)[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?(\.[A-Za-z0-9_-]{1,63})*\.?"
)
_CACHED = 1024
"""Every packet carries several addresses, and mostly the same ones."""
_ZONE_MAX = 32
"""Maximum length of an IPv6 zone; interface names are shorter."""
_PRIVATE_NETWORKS = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)
"""Of LANs and VPNs: RFC 1918, RFC 6598 and RFC 4193."""
_ip_address = lru_cache(_CACHED)(ip_address)


@lru_cache(_CACHED)
def parse(text: str) -> tuple[str, int]:
    """Split `HOST:PORT` or `[IPv6]:PORT`; brackets are not part of the host.

    Raises:
        ConfigError: the text has neither form.
    """
    found = _ADDRESS.fullmatch(text.strip())
    if found is not None and 1 <= int(found["port"]) <= PORT_MAX:
        host = found["six"] or found["host"]
        if _is_ipv6(host) if found["six"] else _is_host(host):
            return host, int(found["port"])
    raise ConfigError(
        f"'{text}' is not an address, expected HOST:PORT as in 192.168.1.5:4000 or [fd00::5]:4000, "
        f"with a port from 1 to {PORT_MAX}"
    )


def join(host: str, port: int) -> str:
    """Format a host and port, with brackets around IPv6; the inverse of `parse`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def canonical(address: str) -> str:
    """Normalise `IP:port` to the form that peers accept.

    Raises:
        ValueError, ConfigError: the text is not a numeric address with a port.
    """
    host, port = parse(address)
    return join(str(_parse_ip(host)), port)


def numeric_host(host: str) -> IPv4Address | IPv6Address | None:
    """The IP address that a host is; None for a name."""
    try:
        return _parse_ip(host)
    except ValueError:
        return None


def is_private(ip: IPv4Address | IPv6Address) -> bool:
    """Whether an address is of a range that the internet does not route."""
    return any(ip in network for network in _PRIVATE_NETWORKS)


class StaticPeers:
    """A `Discovery` that yields each configured peer once, then delegates to another.

    Args:
        addresses: `HOST:PORT`, in the user's order.
        then: the discovery that follows; with None there are no further events.

    Raises:
        ConfigError: naming the first bad address.
    """

    def __init__(self, addresses: Iterable[str], then: Discovery | None = None) -> None:
        self._addresses = tuple(dict.fromkeys(join(*parse(address)) for address in addresses))
        self._then = then

    async def events(self) -> AsyncGenerator[PeerAnnouncement]:
        """Yield peer announcements; never ends."""
        for address in self._addresses:
            yield PeerAnnouncement((address,))
        if self._then is None:
            await asyncio.Event().wait()
        else:
            async with aclosing(self._then.events()) as events:
                async for announcement in events:
                    yield announcement


# --- addresses in packets ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Endpoints:
    """The remote end of a connection, against which the addresses in its packets are resolved.

    Attributes:
        remote: the peer's IP address, or the name by which a proxy has reached it.
        is_local: the peer runs on this device.
    """

    remote: IPv4Address | IPv6Address | str
    is_local: bool

    def packet(self, packet: Packet, port: int | None = None) -> Packet:
        """Translate the addresses in a received packet so that they are valid on this device.

        Args:
            packet: as received.
            port: the port we connected to, for a reply; None for a request.
        """
        if port is None:
            where = self._translate(packet.address) or self._at(parse(packet.address)[1])
        else:
            where = self._at(port)
        rumours = tuple([self._rumour(rumour) for rumour in packet.rumours])
        return replaced(packet, address=where, rumours=rumours)

    def _rumour(self, rumour: Rumour) -> Rumour:
        found = tuple([here for address in rumour.addresses if (here := self._translate(address))])
        return rumour if found == rumour.addresses else replace(rumour, addresses=found)

    def _translate(self, address: str) -> str | None:
        """Translate one address; None if it cannot be reached from this device."""
        host, port = parse(address)
        ip = _ip_address(host)
        if ip.is_unspecified or (ip.is_loopback and not self.is_local):
            return self._at(port)
        if not ip.is_link_local:
            return address
        if isinstance(self.remote, str):
            return None
        if not self.remote.is_link_local or ip.version != self.remote.version:
            return None
        zone = self.remote.scope_id if isinstance(self.remote, IPv6Address) else None
        return join(f"{ip}%{zone}" if zone else str(ip), port)

    def _at(self, port: int) -> str:
        return join(str(self.remote), port)


def without_names(packet: Packet) -> Packet:
    """Take the names by which a proxy reaches members out of a packet's rumours: peers refuse them.

    A death is then not told at all, because without an address it would mean a leave.
    """
    if all(_is_numeric(address) for rumour in packet.rumours for address in rumour.addresses):
        return packet
    rumours = []
    for rumour in packet.rumours:
        numeric = tuple(filter(_is_numeric, rumour.addresses))
        if numeric or not rumour.addresses or rumour.status is not Status.DEAD:
            rumours.append(replace(rumour, addresses=numeric))
    return replace(packet, rumours=tuple(rumours))


def _is_numeric(address: str) -> bool:
    """Whether `host:port` has an IP address; the last label of a name is never a number."""
    return address.startswith("[") or address.rpartition(":")[0].rpartition(".")[2].isdigit()


def endpoints_of(transport: Any) -> Endpoints:
    """Read the endpoints of an asyncio transport.

    Raises:
        ConnectionError: the connection is closed.
    """
    theirs, ours = (transport and transport.get_extra_info(end) for end in ("peername", "sockname"))
    if not theirs or not ours:
        raise ConnectionResetError("the connection is gone")
    remote = _socket_ip(*theirs)
    return Endpoints(remote, remote.is_loopback or remote == _socket_ip(*ours))


def _socket_ip(host: str, _port: int, _flow: int = 0, zone: int = 0) -> IPv4Address | IPv6Address:
    """Convert a socket address, which carries the IPv6 zone separately, to an IP address."""
    return _parse_ip(f"{host}%{zone}" if zone and "%" not in host else host)


@lru_cache(_CACHED)
def _parse_ip(host: str) -> IPv4Address | IPv6Address:
    """Parse an IP address, unwrapping the IPv4-mapped form of dual-stack sockets."""
    ip = ip_address(host)
    return ip.ipv4_mapped or ip if isinstance(ip, IPv6Address) else ip


def _is_host(text: str) -> bool:
    """Whether this is a host name or IPv4 address; a numeric last label implies the latter."""
    if text.rpartition(".")[2].isdigit():
        return _parses_as(IPv4Address, text)
    return _HOST.fullmatch(text) is not None


def _is_ipv6(text: str) -> bool:
    return _parses_as(IPv6Address, text) and len(text.partition("%")[2]) <= _ZONE_MAX


def _parses_as(kind: type[IPv4Address] | type[IPv6Address], text: str) -> bool:
    try:
        kind(text)
    except ValueError:
        return False
    return True
