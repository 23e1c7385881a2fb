"""Protection against DNS rebinding and cross-origin requests.

Another site must not be able to use a visitor's browser to read from or send to a node. A request
is refused if its `Host` is neither an IP address nor this device's name, or if it comes from
another origin.

Nodes never send the headers that browsers add.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Mapping

from aiohttp import hdrs

from p2pfl.lan.addresses import numeric_host
from p2pfl.support.text import printable


def refusal(headers: Mapping[str, str], names: Collection[str]) -> str | None:
    """Return why a read request is refused, with the fix; None if it is allowed.

    Args:
        headers: the request's headers, case-insensitive.
        names: host names to accept besides IP addresses and this device's name.
    """
    host, origin = headers.get(hdrs.HOST, ""), headers.get(hdrs.ORIGIN)
    if not is_own_host(host, {*names, *device_names()}):
        return (
            f"'{printable(host[:80])}' is not an address of this node: use its IP address, as in "
            "http://192.168.1.7:4000/"
        )
    is_foreign = origin is not None and origin.partition("://")[2].lower() != host.lower()
    is_embedded = (
        headers.get("Sec-Fetch-Site") == "cross-site"
        and headers.get("Sec-Fetch-Mode") != "navigate"
    )
    return "cross-origin requests are not allowed" if is_foreign or is_embedded else None


def is_from_browser(headers: Mapping[str, str]) -> bool:
    """Whether a POST comes from a browser, which always sends `Origin`; nodes never do."""
    return hdrs.ORIGIN in headers


def device_names() -> set[str]:
    """This device's full, short and mDNS host names."""
    full = socket.gethostname().lower()
    short = full.partition(".")[0]
    # no other .local name: any device on the network can claim one
    return {full, short, f"{short}.local"}


def is_own_host(host: str, names: Collection[str]) -> bool:
    """Whether a `Host` header is an IP address, localhost or one of `names`.

    Args:
        host: the header's value; its port is ignored.
        names: accepted host names, in lower case.
    """
    bare = host.strip().lower()
    if bare.startswith("["):
        bare = bare[1:].partition("]")[0]
    elif bare.count(":") == 1:
        bare = bare.partition(":")[0]
    bare = bare.rstrip(".")
    if bare == "localhost" or bare.endswith(".localhost") or bare in names:
        return True
    return numeric_host(bare.partition("%")[0]) is not None
