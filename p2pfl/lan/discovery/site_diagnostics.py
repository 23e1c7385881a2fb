"""The doctor's checks of what lies beyond the LAN: a proxy, a NAT, and members at other sites.

Each check names entries of `diagnostics.FINDINGS`, with the values that their texts need.
"""

from __future__ import annotations

import platform
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from p2pfl.core.wire import releases
from p2pfl.errors import ConfigError
from p2pfl.lan.addresses import join, parse
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.discovery.link_diagnostics import with_second_look
from p2pfl.lan.interfaces import Interface
from p2pfl.lan.transport.forward_proxy import ForwardProxy
from p2pfl.lan.transport.status_request import StatusReply, request_statuses
from p2pfl.node.member_status import HOST, OUTBOUND_ONLY
from p2pfl.node.peers.peering import GIVEN_AS_PEER
from p2pfl.support.units import list_text

type Check = tuple[str, dict[str, Any]]

_FAR_S = 8.0
"""Time for a status from another site, by either route."""
_MIRRORED_INTERFACE = "loopback0"
"""WSL has it only in mirrored mode."""
_NAMES_SHOWN = 5
_NOT_REACHED = ("silent", "refused", "unreachable")


def wsl_checks(interfaces: Sequence[Interface]) -> Iterator[Check]:
    """Whether this is WSL 2, whose network hides a node from the LAN."""
    if "wsl2" in platform.release().lower():
        is_mirrored = any(interface.name == _MIRRORED_INTERFACE for interface in interfaces)
        yield "wsl mirrored" if is_mirrored else "wsl nat", {}


def proxy_checks(credentials: Credentials | None) -> Iterator[Check]:
    """Whether a node that is started like this command would use a proxy."""
    try:
        proxy = ForwardProxy.from_environment()
    except ConfigError as error:
        yield "proxy unusable", {"why": error}
        return
    if proxy is not None:
        yield "proxy unused" if credentials is None else "proxy used", {"proxy": proxy.address}


def live_members(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """The members that an untrusted status has heard from or has a vouch for."""
    members = status.get("members")
    return [
        member
        for member in (members if isinstance(members, list) else ())
        if isinstance(member, dict) and member.get("status") == "alive" and member.get("is_met")
    ]


def member_checks(ours: StatusReply, nearby: Sequence[str | None]) -> Iterator[Check]:
    """How this device's node reaches its members.

    Args:
        nearby: ids of the nodes that mDNS sees, which have findings of their own.
    """
    groups: dict[str, list[str]] = {}
    for member in live_members(ours.status):
        name = f"'{member.get('name')}'"
        reach = member.get("reach")
        if member.get("via"):
            groups.setdefault("indirect", []).append(f"{name} {reach}")
        elif member.get("node") not in nearby:
            check = "calls out" if reach == HOST else "callers" if reach == OUTBOUND_ONLY else "far"
            groups.setdefault(check, []).append(name)
    for check, names in groups.items():
        yield check, {"who": list_text(names, _NAMES_SHOWN)}


def silent_peers(ours: StatusReply | None) -> list[str]:
    """The addresses that this device's node was given, and has not reached."""
    addresses = []
    for address, why in _left_out(ours).items():
        with suppress(ConfigError):
            if why.startswith(GIVEN_AS_PEER):
                addresses.append(join(*parse(address)))
    return addresses


def release_checks(reply: StatusReply) -> Iterator[Check]:
    """Report a node whose status shows a release that is too old."""
    if releases.is_outdated_version(reply.status.get("version")):
        yield "outdated", {"who": _label(reply), "why": releases.OUTDATED}


def name_check(reply: StatusReply, name: str | None) -> Check | None:
    """Report a node that has the key of the swarm with this name, but calls its own otherwise."""
    theirs = reply.text("swarm")
    if name is None or theirs in (None, name):
        return None
    return "other name", {"who": _label(reply), "theirs": theirs, "name": name}


def outdated_callers(ours: StatusReply, asked: Collection[str]) -> Iterator[Check]:
    """Report the outdated nodes that only this device's node knows, such as those behind a NAT.

    Args:
        asked: the addresses that have findings of their own.
    """
    for address, why in _left_out(ours).items():
        if why.endswith(releases.MUST_UPGRADE) and address not in asked:
            yield "outdated", {"who": f"the node at {address}", "why": why}


def _left_out(ours: StatusReply | None) -> dict[str, str]:
    """Why this device's node does not mix with a peer, by address."""
    found = ours.status.get("incompatible") if ours is not None else None
    return {at: str(why) for at, why in found.items()} if isinstance(found, dict) else {}


def _label(reply: StatusReply) -> str:
    return f"'{reply.text('name')}' (node {str(reply.text('node'))[:8]})"


async def peer_checks(
    addresses: Sequence[str],
    credentials: Credentials | None,
    *,
    has_members: bool,
    name: str | None = None,
) -> list[Check]:
    """Connect to each address as a node would; one that answers is enough to join.

    Args:
        has_members: this device's node has joined already.
        name: of the swarm, if it has a key.
    """
    replies = await request_statuses(addresses, credentials, _FAR_S) if addresses else []
    if not (has_members or any(reply.outcome == "node" for reply in replies)):
        replies = await with_second_look(replies, credentials)
    has_joined = has_members or any(reply.outcome == "node" for reply in replies)
    checks: list[Check] = []
    for reply in replies:
        facts = {"topic": "peer", "why": reply, "port": parse(reply.address)[1]}
        if misnamed := name_check(reply, name):
            checks.append(misnamed)
        elif reply.outcome == "node":
            check = "late" if reply.is_late else "answers"
            checks.append((check, {"topic": "peer", "who": _label(reply), "where": reply.address}))
            checks += release_checks(reply)
        elif has_joined and reply.outcome != "denied":
            checks.append(("spare", facts))
        else:
            checks.append(
                ("not reached" if reply.outcome in _NOT_REACHED else reply.outcome, facts)
            )
    return checks
