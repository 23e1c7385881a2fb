"""Resolve command-line arguments to running nodes, by address or through mDNS.

If no node matches, the error lists what was seen instead and which option to give.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pfl.cli.access import KEY_FIX
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.addresses import join, parse
from p2pfl.lan.discovery.mdns import browse, is_keyed, keyed_name

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials
    from p2pfl.ports import PeerAnnouncement

BROWSE_S = 2.0


def address_of(text: str, credentials: Credentials | None) -> str:
    """Return `host:port` of an address, which may have a scheme and a path.

    Raises:
        ConfigError: the address is invalid, or has the wrong scheme.
    """
    scheme, colons, rest = text.partition("://")
    if colons and scheme == "https" and credentials is None:
        raise ConfigError(
            f"'{text}': a node that speaks https is in a swarm with a key; give its key: {KEY_FIX}"
        )
    if colons and scheme not in ("http", "https"):
        raise ConfigError(f"'{text}': nodes speak http, with a key https; give HOST:PORT")
    return join(*parse((rest if colons else text).partition("/")[0]))


async def discover(
    interfaces: Sequence[str],
    credentials: Credentials | None,
    *,
    swarm: str | None = None,
    name: str | None = None,
) -> list[PeerAnnouncement]:
    """Return the matching nodes that mDNS sees now; each has at least one address.

    Args:
        interfaces: the values of `--interface`.
        credentials: select the swarm with this key; `swarm` is then ignored.
        swarm: name of an open swarm; None: any.
        name: a node's name, id or first eight id digits; None: any.

    Raises:
        NetworkError: no node matches; the text says what was seen, and what to do.
    """
    seen = [one for one in await browse(BROWSE_S, interfaces) if one.addresses]
    if not seen:
        raise NetworkError(
            "no node was seen; start one with `p2pfl node TASK`, give the address that it prints "
            "(HOST:PORT), or ask `p2pfl doctor`"
        )
    named = [one for one in seen if name in (None, one.name, one.node, (one.node or "")[:8])]
    if not named:
        names = sorted({one.name or (one.node or "?")[:8] for one in seen})
        raise NetworkError(
            f"no node '{name}' was seen, but {', '.join(names)}; give one of these, an address "
            "HOST:PORT, or a state directory"
        )
    wanted = swarm if credentials is None else keyed_name(credentials.tag)
    matches = [one for one in named if (one.swarm == wanted if wanted else not is_keyed(one.swarm))]
    if matches:
        return matches
    swarms = sorted({one.swarm or "?" for one in named})
    others = ", ".join(one if is_keyed(one) else f"'{one}'" for one in swarms)
    if wanted is None:
        why = f"only nodes of swarms with a key were seen ({others}); give its key: {KEY_FIX}"
    else:
        why = f"no node of this swarm was seen, only nodes of {others}"
        if credentials is None and any(map(is_keyed, swarms)):
            why += f"; a swarm with a key does not show its name, so give {KEY_FIX}"
    if credentials is not None:
        why += "; `p2pfl key show` tells whether two devices have the same key; in a strict swarm "
        why += "give the --cert of that swarm"
    raise NetworkError(why)
