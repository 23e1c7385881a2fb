"""A node's listening sockets: on every address, on one, or on those of the chosen interfaces.

With interfaces, the node has one socket for each of their addresses and for loopback, where the
commands of this device reach it. All have one port, and they follow the addresses as these change.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from p2pfl.errors import NetworkError
from p2pfl.lan.addresses import join
from p2pfl.lan.interfaces import Verdict, present, scoped
from p2pfl.machine.forks import close_on_fork

log = logging.getLogger(__name__)

_BACKLOG = 256
_POLL_S = 1.0
_LOOPBACK = "127.0.0.1"
_EVERYWHERE = "0.0.0.0"  # noqa: S104 (a node is meant to be reached; --bind narrows it)


def listen(bind: str, port: int) -> socket.socket:
    """Open a listening socket; an empty `bind` gives a dual-stack socket if IPv6 is available.

    Raises:
        NetworkError: the port is in use, or the address is not of this device.
    """
    host = bind or _any_host()
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    is_dual = not bind and family == socket.AF_INET6
    try:
        # only the longer form of an address has the zone of a link-local one
        address = socket.getaddrinfo(host, port, family)[0][4] if "%" in host else (host, port)
        listening = socket.create_server(
            address, family=family, backlog=_BACKLOG, dualstack_ipv6=is_dual
        )
    except OSError as error:
        if port and error.errno == errno.EADDRINUSE:
            raise NetworkError(
                f"port {port} is in use; give another --port, or 0 for any free one"
            ) from None
        if 0 < port < 1024 and error.errno == errno.EACCES:
            raise NetworkError(
                f"port {port} is not open to this user; give a --port from 1024 on, or the "
                "capability CAP_NET_BIND_SERVICE (in a systemd unit: AmbientCapabilities)"
            ) from None
        reason = str(error.strerror).partition(" (")[0]
        raise NetworkError(
            f"cannot listen on {join(host, port)}: {reason}; give another --bind or --port "
            "(without them: every address, any free port)"
        ) from None
    close_on_fork(listening)
    listening.setblocking(False)
    return listening


def _any_host() -> str:
    return "::" if socket.has_dualstack_ipv6() else _EVERYWHERE


def _free_port() -> int:
    """Return a port that no address of this device uses; nothing listens meanwhile."""
    with socket.socket() as probe:
        probe.bind((_EVERYWHERE, 0))
        return int(probe.getsockname()[1])


class ListeningSockets:
    """Opens the sockets.

    Args:
        bind: the one address to listen on; if empty, those of `interfaces`, or else all.

    Attributes:
        host: where it listens; unspecified if that is on several addresses.

    Raises:
        NetworkError: as `listen`.
    """

    def __init__(self, bind: str, port: int, interfaces: Sequence[str] = ()) -> None:
        self._interfaces = () if bind else tuple(interfaces)
        self._sockets: dict[str, socket.socket] = {}
        if not self._interfaces:
            self._sockets[bind] = listen(bind, port)
            self.host, self.port = self._sockets[bind].getsockname()[:2]
            return
        self.host, self.port = _any_host(), port or _free_port()
        try:
            for host in self._hosts():
                self._sockets[host] = listen(host, self.port)
        except NetworkError:
            self.close()
            raise

    def close(self) -> None:
        """Close all sockets; idempotent."""
        for listening in self._sockets.values():
            listening.close()

    async def run(self, accept: Callable[[socket.socket], Coroutine[Any, Any, None]]) -> None:
        """Run `accept` on each socket for as long as that is open, until cancelled."""
        failed: set[str] = set()
        async with asyncio.TaskGroup() as group:
            tasks = {
                host: group.create_task(accept(listening), name=f"accept {host}")
                for host, listening in self._sockets.items()
            }
            while self._interfaces:
                await asyncio.sleep(_POLL_S)
                hosts = self._hosts()
                for host in tasks.keys() - hosts:
                    tasks[host].cancel()
                    await asyncio.wait([tasks.pop(host)])
                    self._sockets.pop(host).close()
                for host in hosts - tasks.keys():
                    try:
                        self._sockets[host] = listening = listen(host, self.port)
                    except NetworkError as error:
                        if host not in failed:
                            log.warning("the node is not reached at %s yet: %s", host, error)
                        failed.add(host)
                    else:
                        tasks[host] = group.create_task(accept(listening), name=f"accept {host}")

    def _hosts(self) -> set[str]:
        found = present(["::1", *self._interfaces])
        chosen = [one for one in found if one.verdict is not Verdict.NOT_CHOSEN]
        return {_LOOPBACK, *(scoped(address) for one in chosen for address in one.addresses)}
