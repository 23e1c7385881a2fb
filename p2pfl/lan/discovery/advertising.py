"""The addresses that a node gives to others: in packets, and in its invitation.

Packets carry IP addresses only, because a name from a peer would cause a lookup; but see
`host_names.py`. An invitation may hold names, and so outlives a change of address. It lists members
outside this LAN too, so that one from a site that nobody can reach still leads to the swarm.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Sequence
from typing import Protocol

from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.addresses import canonical, is_private, join, numeric_host, parse
from p2pfl.lan.interfaces import Network, announced_addresses, local_networks, survey, usable

log = logging.getLogger(__name__)

LOOKUP_EVERY_S = 60.0
"""Interval between lookups of an advertised name, which dynamic DNS may move."""


class Advertiser(Protocol):
    """A transport whose `address` goes into its packets."""

    address: str


def check_advertised(address: str) -> None:
    """Check the value of `--advertise`.

    Raises:
        ConfigError: it is not HOST:PORT.
    """
    try:
        parse(address)
    except ConfigError:
        raise ConfigError(
            f"advertise is '{address}', expected HOST:PORT as in hub.example.org:443 or "
            "203.0.113.7:4000"
        ) from None


async def follow_name(advertised: str, transport: Advertiser) -> None:
    """Keep the transport's address at what the advertised name resolves to, until cancelled."""
    name, port = parse(advertised)
    has_warned = False
    while numeric_host(name) is None:
        try:
            found = await asyncio.get_running_loop().getaddrinfo(name, port)
        except (OSError, UnicodeError) as error:
            if not has_warned:
                log.warning("the advertised name %s does not resolve here: %s", name, error)
            has_warned = True
        else:
            *_, (ip, *_) = min(found, key=lambda info: info[0] != socket.AF_INET)
            transport.address = canonical(join(str(ip), port))
        await asyncio.sleep(LOOKUP_EVERY_S)


def own_addresses(listening: str, config: DeviceConfig) -> list[str]:
    """The addresses, as `host:port`, at which a node is reached, best first.

    Args:
        listening: the address of its socket, whose host may be unspecified.
        config: has `advertise` and `interfaces`.
    """
    host, port = parse(config.advertise or listening)
    ip = numeric_host(host)
    if ip is None or not ip.is_unspecified:
        return [join(host, port)]
    try:
        found = announced_addresses(usable(survey(config.interfaces)), host)
    except NetworkError:
        found = []
    # browsers do not support the zone of a link-local address
    found = [text for text in found if not _is_link_local(text)]
    found.sort(key=lambda text: ":" in text)
    return [join(text, port) for text in found] or [f"localhost:{port}"]


def seed_addresses(listening: str, config: DeviceConfig, peers: Sequence[str]) -> list[str]:
    """The addresses for an invitation, best first; the caller keeps the first few.

    Args:
        listening, config: see `own_addresses`.
        peers: addresses of other members, best first. Those that mean nothing outside this LAN
            are left out.
    """
    own = own_addresses(listening, config)
    peers = [join(*parse(address)) for address in peers]
    public = [address for address in peers if is_public(address)]
    networks = local_networks() if peers else []
    far = [address for address in peers if not _is_local(address, networks)]
    far_public = [address for address in public if address in far]
    return list(dict.fromkeys([*own[:1], *far_public, *own[1:], *public, *far]))


def _is_link_local(host: str) -> bool:
    ip = numeric_host(host)
    return ip is not None and ip.is_link_local


def _is_local_name(host: str) -> bool:
    return host == "localhost" or host.endswith(".local")


def _is_local(address: str, networks: Sequence[Network]) -> bool:
    host = parse(address)[0]
    ip = numeric_host(host)
    return _is_local_name(host) if ip is None else any(ip in network for network in networks)


def is_public(address: str) -> bool:
    """Whether `host:port` means something outside this LAN."""
    host = parse(address)[0]
    ip = numeric_host(host)
    if ip is None:
        return not _is_local_name(host)
    return not (ip.is_loopback or ip.is_link_local or is_private(ip))
