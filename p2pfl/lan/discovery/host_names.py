"""The names that hosts advertise, passed on to all members of a swarm with a key.

A proxy that allows hosts by name refuses their IP addresses, which are all that packets carry. So
a host publishes its name as a signed document, and a site behind a proxy calls it by that name. No
other node looks such a name up.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from p2pfl.core.replication.documents import DocumentStore
from p2pfl.core.replication.kinds import declare
from p2pfl.core.replication.reader import Reader
from p2pfl.errors import ConfigError, WireError
from p2pfl.lan.addresses import join, numeric_host, parse
from p2pfl.lan.discovery.advertising import is_public
from p2pfl.node import Node
from p2pfl.ports import PeerAnnouncement

_POLL_S = 1.0


def _parse(data: bytes) -> str:
    if address := _public_name(data.decode("ascii", "replace")):
        return address
    raise WireError("it is no public name with a port")


DOCUMENT = declare("host-name-1", _parse, tells_of_data=False)
"""Its data are `NAME:PORT` in ASCII."""


def names_in(store: DocumentStore) -> dict[str, str]:
    """The `name:port` of each host that has published one, by its id."""
    return Reader(DOCUMENT).read(store)


def live_names(node: Node) -> list[str]:
    """The names of the other hosts that are members now, for an invitation."""
    names = names_in(node.documents.store)
    return sorted(names[host] for host in names if host != node.id and node.peers.is_member(host))


async def share_names(node: Node, advertised: str | None, *, has_proxy: bool) -> None:
    """Publish this node's name, and behind a proxy contact hosts by theirs, until cancelled."""
    store = node.documents.store
    store.publish(DOCUMENT, _public_name(advertised or "").encode(), node.clock())
    known: dict[str, str] = {}
    while has_proxy:
        await asyncio.sleep(_POLL_S)
        names = {host: name for host, name in names_in(store).items() if host != node.id}
        for host, name in known.items() - names.items():
            node.peering.on_announcement(PeerAnnouncement((name,), host, gone=True))
        for host, name in names.items() - known.items():
            node.peering.on_announcement(PeerAnnouncement((name,), host))
        known = names


def _public_name(address: str) -> str:
    """The address if it has a name that means something outside its LAN; else empty."""
    with suppress(ConfigError):
        host, port = parse(address)
        if numeric_host(host) is None and is_public(address):
            return join(host, port)
    return ""
