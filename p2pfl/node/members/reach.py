"""Tells an operator how far a decision has spread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from p2pfl.core.wire.capabilities import Capability
from p2pfl.node.members.owner import Owner

_SPREAD_S, _POLL_S = 10.0, 0.1

type Reach = dict[str, list[str]]
"""The names of the present members. The "told" have the decision, and the "pending" not yet. The
"unable" are in another mode, or are reached only through a node that is. "indirect" ones
cannot be asked from here."""


def reach(node: Owner, has_it: Callable[[str], bool], needed: Capability | None) -> Reach:
    """Sort the members by what is known here; `needed` is None if every mode can follow."""
    peers = node.peers
    found: Reach = {"told": [], "pending": [], "unable": [], "indirect": []}
    for member in sorted(set(peers.present()) - {node.id}):
        indirect = peers.reachability.indirect.get(member)
        link = indirect.via if indirect else member
        if needed and peers.was_heard(link) and not peers.supports(link, needed):
            kind = "unable"
        elif indirect:
            kind = "indirect"
        else:
            kind = "told" if has_it(member) else "pending"
        found[kind].append(peers.peer(member).name)
    return found


async def wait_for_peers(look: Callable[[], Reach]) -> Reach:
    """Wait for a while, until no member is pending; return the last look."""
    for _ in range(round(_SPREAD_S / _POLL_S)):
        if not look()["pending"]:
            break
        await asyncio.sleep(_POLL_S)
    return look()
