"""Outbound connections through a company's HTTP proxy (CONNECT, RFC 9110 section 9.3.6).

    this device, its subnets, `NO_PROXY`     direct only
    private addresses, and names of these    direct, then through the proxy
    everything else                          through the proxy, then direct

The route that worked is tried first the next time, so a proxy variable never cuts off a peer that
can be reached without it. Only TLS is tunnelled: the proxy sees no model, and an open swarm never
uses it. No message repeats the proxy's password.

A tunnel may take longer to open than a request may wait. It then goes on opening, for the next one.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import ssl
from base64 import b64encode
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any
from urllib.parse import unquote
from urllib.request import getproxies, getproxies_environment, proxy_bypass
from weakref import WeakSet

import aiohttp
from aiohttp import hdrs
from aiohttp.connector import Connection
from aiohttp.tracing import Trace
from yarl import URL

from p2pfl.core.limits import put_bounded
from p2pfl.errors import ConfigError
from p2pfl.lan.addresses import is_private, join, numeric_host
from p2pfl.lan.interfaces import local_networks

log = logging.getLogger(__name__)

_DEFAULT_PORT = 80
_LOOKUP_S = 0.5
"""A name that takes longer to resolve is not one of the LAN."""
_FALLBACK_S = 1.0
"""Limit on the second route, so that the first one's error arrives within a request's timeout."""
TUNNEL_S = 6.0
"""How long a request waits for the proxy, its reply and the handshake with the peer."""
_LATE_TUNNEL_S = 30.0
"""How long a tunnel goes on opening."""
_SYSTEM = "the system's proxy setting"
_ADDRESSES_KEPT = 1024
_EXPECTED = "expected http://HOST:PORT, with USER:PASSWORD@ before HOST if it needs a login"


class ProxyError(aiohttp.ClientConnectionError):
    """The proxy opened no tunnel to a node; the text says why, and the fix."""


@dataclass(frozen=True, slots=True)
class ForwardProxy:
    """An HTTP proxy.

    Attributes:
        address: its `host:port`.
        authorization: the value of `Proxy-Authorization`; empty without a user.
        exceptions: the entries of `NO_PROXY`.
        source: where it was set, for messages.
    """

    address: str
    authorization: str = field(default="", repr=False)
    exceptions: tuple[str, ...] = ()
    source: str = "HTTPS_PROXY"

    @classmethod
    def parse(cls, url: str, no_proxy: str = "", source: str = "HTTPS_PROXY") -> ForwardProxy:
        """Parse the values of `HTTPS_PROXY` and `NO_PROXY`.

        Raises:
            ConfigError: the URL is not that of an HTTP proxy.
        """
        scheme, _, rest = (url if "://" in url else f"http://{url}").strip().partition("://")
        if scheme.lower() != "http":
            raise ConfigError(f"{source} does not begin with http://, {_EXPECTED}")
        # split by hand: people rarely escape the #, / and @ of a password
        login, _, place = rest.rpartition("@")
        try:
            found = URL(f"http://{place}")
            host, port = found.raw_host, found.port or _DEFAULT_PORT
        except ValueError:
            host = None
        if not host:
            raise ConfigError(f"{source} has no valid host and port, {_EXPECTED}")
        authorization = ""
        if login:
            user, _, password = login.partition(":")
            pair = f"{unquote(user)}:{unquote(password)}".encode(errors="surrogateescape")
            authorization = f"Basic {b64encode(pair).decode()}"
        exceptions = tuple(no_proxy.lower().replace(",", " ").split())
        return cls(join(host, port), authorization, exceptions, source)

    @classmethod
    def from_environment(cls) -> ForwardProxy | None:
        """That of `HTTPS_PROXY`, of `ALL_PROXY`, or of the settings of Windows or macOS; or None.

        Raises:
            ConfigError: see `parse`.
        """
        variables = getproxies_environment()
        found = variables or getproxies()
        for scheme in ("https", "all"):
            if scheme in found:
                source = f"{scheme.upper()}_PROXY" if variables else _SYSTEM
                return cls.parse(found[scheme], found.get("no", ""), source)
        return None

    def is_excepted(self, host: str, port: int) -> bool:
        """Whether `NO_PROXY` has `*`, this host, its domain or its network; a port must match."""
        host = host.lower().rstrip(".")
        ip = numeric_host(host)
        for entry in self.exceptions:
            pattern = entry.removesuffix(f":{port}").strip("[]")
            domain = pattern.lstrip("*.").rstrip(".")
            if pattern == "*" or host == domain or (ip is None and host.endswith(f".{domain}")):
                return True
            with suppress(ValueError):
                if ip is not None and ip in ip_network(pattern, strict=False):
                    return True
        return False

    def explain(self, error: Exception, target: str) -> str:
        """Say why there is no tunnel to `target`, and what to do."""
        proxy = f"the proxy {self.address}"
        if isinstance(error, aiohttp.ClientHttpProxyError):
            return f"{proxy} {self._explain_status(error, target)}"
        if isinstance(error, aiohttp.ClientProxyConnectionError | aiohttp.ClientConnectorDNSError):
            return f"{proxy} takes no connection; check {self.source}"
        if isinstance(error, TimeoutError):
            return f"{proxy} opened no tunnel in time; check {self.source}, and that the node runs"
        if isinstance(error.__cause__, ssl.SSLError):
            return (
                f"behind {proxy} it does not answer with this swarm's key; if the proxy inspects "
                f"TLS, have {target} exempted"
            )
        return f"{proxy} broke off the tunnel; check that it is an HTTP proxy"

    def _explain_status(self, error: aiohttp.ClientHttpProxyError, target: str) -> str:
        if error.status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            offered = error.headers.getall(hdrs.PROXY_AUTHENTICATE, []) if error.headers else []
            if offered and not any("basic" in scheme.lower() for scheme in offered):
                return "wants a login other than Basic (407); put a relay such as px in between"
            lacks = "refuses this password" if self.authorization else "wants a password"
            return f"{lacks} (407); put USER:PASSWORD@ before its host in HTTPS_PROXY"
        if error.status < HTTPStatus.MULTIPLE_CHOICES:  # RFC 9110 allows it, aiohttp does not
            return f"answers {error.status} in place of 200; put a relay such as px in between"
        if error.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            return f"cannot reach it ({error.status}); check that the node runs there"
        return f"forbids it ({error.status}); have {target} allowed, most proxies allow port 443"


def configured_proxy() -> ForwardProxy | None:
    """As `ForwardProxy.from_environment`, but an unusable value only logs a warning."""
    try:
        return ForwardProxy.from_environment()
    except ConfigError as error:
        log.warning("%s; connecting without a proxy", error)
        return None


class Route(Enum):
    """A way to an address."""

    DIRECT = "direct"
    PROXY = "proxy"


async def routes_to(host: str, port: int, proxy: ForwardProxy) -> list[Route]:
    """The routes to try, best first; see the module's table."""
    if proxy.is_excepted(host, port):
        return [Route.DIRECT]
    if proxy.source == _SYSTEM and await asyncio.to_thread(proxy_bypass, host):
        return [Route.DIRECT]
    ip = numeric_host(host)
    ips = [ip] if ip is not None else await _look_up(host)
    is_local = any(one in network for network in local_networks() for one in ips)
    if is_local and ip is not None:
        return [Route.DIRECT]
    is_near = is_local or host.endswith(".local") or any(map(is_private, ips))
    return [Route.DIRECT, Route.PROXY] if is_near else [Route.PROXY, Route.DIRECT]


async def _look_up(name: str) -> Sequence[IPv4Address | IPv6Address]:
    try:
        async with asyncio.timeout(_LOOKUP_S):
            found = await asyncio.get_running_loop().getaddrinfo(name, None)
    except OSError, UnicodeError:
        return ()
    return [ip_address(address[0]) for *_, address in found]


@dataclass(slots=True)
class _Routes:
    """The routes to one address, in the order of trying; `has_worked` is about the first."""

    order: list[Route]
    has_worked: bool = False

    def on_success(self, route: Route) -> None:
        if route is not self.order[0]:
            self.order.reverse()
        self.has_worked = True

    def on_stall(self, route: Route) -> None:
        """Time ran out: let the other route go first, unless this one worked the last time."""
        if route is self.order[0] and not self.has_worked:
            self.order.reverse()
        self.has_worked = False


class ProxyConnector(aiohttp.TCPConnector):
    """A connection pool that connects directly or through a proxy.

    Args:
        proxy: None always connects directly.
        options: those of `aiohttp.TCPConnector`.
    """

    def __init__(self, proxy: ForwardProxy | None, **options: Any) -> None:
        # With aiodns installed, aiohttp would bypass the system's resolver, and miss `pi.local`.
        super().__init__(resolver=aiohttp.ThreadedResolver(), **options)
        self._proxy = proxy
        self._routes: dict[str, _Routes] = {}
        self._tunnels: WeakSet[ssl.SSLObject] = WeakSet()
        self._opening: set[asyncio.Task[Connection]] = set()
        self._lookups: set[asyncio.Task[Any]] = set()
        self._late: set[str] = set()
        """Targets of the tunnels for which no request waits any more; one each."""

    async def close(self, *, abort_ssl: bool = False) -> None:
        """Close all connections, also those that are still opening; overrides aiohttp."""
        for opening in (*self._opening, *self._lookups):
            opening.cancel()
        await asyncio.gather(*self._opening, *self._lookups, return_exceptions=True)
        await super().close(abort_ssl=abort_ssl)

    def is_tunnelled(self, tls: ssl.SSLObject | None) -> bool:
        """Whether a TLS session goes through the proxy."""
        return tls is not None and tls in self._tunnels

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> Connection:
        """Return a connection on the first route that works; overrides aiohttp.

        Raises:
            ProxyError, aiohttp.ClientError: none works.
        """
        if self._proxy is None or not req.is_ssl():
            return await super().connect(req, traces, timeout)
        routes = await self._routes_to(req.host, req.port or 0, self._proxy)
        errors: dict[Route, aiohttp.ClientError] = {}
        first = routes.order[0]
        for route in tuple(routes.order):
            try:
                async with asyncio.timeout(None if route is first else _FALLBACK_S):
                    connection = await self._connect_by(route, req, traces, timeout)
            except aiohttp.ClientError as error:
                errors[route] = error
            except TimeoutError:
                routes.on_stall(first)
            except asyncio.CancelledError:
                routes.on_stall(first)
                raise
            else:
                routes.on_success(route)
                return connection
        raise _most_telling(errors)

    async def _resolve_host(
        self, host: str, port: int, traces: Sequence[Trace] | None = None
    ) -> Any:
        """Look a name up in a task that no timeout cancels; overrides aiohttp.

        That shields its lookup, and from Python 3.14 on, a cancelled `shield` logs a late error
        with its traceback.
        """
        if numeric_host(host) is not None:
            return await super()._resolve_host(host, port, traces)
        # no TaskGroup: the task may outlive the request, and `close` ends it
        lookup = asyncio.get_running_loop().create_task(super()._resolve_host(host, port, traces))
        self._lookups.add(lookup)
        lookup.add_done_callback(self._on_lookup)
        await asyncio.wait([lookup])
        return lookup.result()

    def _on_lookup(self, lookup: asyncio.Task[Any]) -> None:
        self._lookups.discard(lookup)
        if not lookup.cancelled():
            lookup.exception()  # or asyncio would log it, if no request waits any more

    async def _routes_to(self, host: str, port: int, proxy: ForwardProxy) -> _Routes:
        address = join(host, port)
        routes = self._routes.get(address) or _Routes(await routes_to(host, port, proxy))
        put_bounded(self._routes, address, routes, _ADDRESSES_KEPT)
        return routes

    async def _connect_by(
        self,
        route: Route,
        req: aiohttp.ClientRequest,
        traces: list[Trace],
        timeout: aiohttp.ClientTimeout,
    ) -> Connection:
        proxy = self._proxy
        if route is Route.DIRECT or proxy is None:
            req.update_proxy(None, None, None)
            return await super().connect(req, traces, timeout)
        target = join(req.host, req.port or 0)
        # no TaskGroup: the task may outlive the request, and `close` ends it
        opening = asyncio.get_running_loop().create_task(
            self._tunnel(copy.copy(req), traces, proxy)
        )
        self._opening.add(opening)
        opening.add_done_callback(self._opening.discard)
        try:
            async with asyncio.timeout(TUNNEL_S):
                try:
                    # From Python 3.14 on, `shield` logs a late error, which holds the password.
                    await asyncio.wait([opening])
                except asyncio.CancelledError:
                    self._abandon(target, opening)
                    raise
            return opening.result()
        except (aiohttp.ClientError, OSError) as error:
            raise ProxyError(proxy.explain(error, target)) from None

    async def _tunnel(
        self, req: aiohttp.ClientRequest, traces: list[Trace], proxy: ForwardProxy
    ) -> Connection:
        # aiohttp adds `Host` after it has made the pool's key from these headers
        headers = {hdrs.HOST: req.headers[hdrs.HOST]}
        if proxy.authorization:
            headers[hdrs.PROXY_AUTHORIZATION] = proxy.authorization
        req.update_proxy(URL(f"http://{proxy.address}"), None, headers)
        async with asyncio.timeout(_LATE_TUNNEL_S):
            # not the limits of a direct connection: some proxies answer first, and connect then
            connection = await super().connect(req, traces, aiohttp.ClientTimeout())
        if connection.transport is not None:
            self._tunnels.add(connection.transport.get_extra_info("ssl_object"))
        return connection

    def _abandon(self, target: str, opening: asyncio.Task[Connection]) -> None:
        """Let a tunnel open into the pool, unless another one to its target already does."""
        is_first = target not in self._late
        if not is_first:
            opening.cancel()
        self._late.add(target)
        opening.add_done_callback(partial(self._on_late_tunnel, target, is_first))

    def _on_late_tunnel(
        self, target: str, is_first: bool, opening: asyncio.Task[Connection]
    ) -> None:
        if is_first:
            self._late.discard(target)
        if opening.cancelled() or opening.exception() is not None:
            return
        opening.result().release()
        if (routes := self._routes.get(target)) is not None:
            routes.on_success(Route.PROXY)


def _most_telling(errors: dict[Route, aiohttp.ClientError]) -> aiohttp.ClientError:
    """Prefer the proxy's error, unless the peer itself has answered with the wrong key."""
    direct = errors.get(Route.DIRECT)
    if direct is not None and isinstance(direct.__cause__, ssl.SSLError):
        return direct
    return errors.get(Route.PROXY) or direct or aiohttp.ConnectionTimeoutError()
