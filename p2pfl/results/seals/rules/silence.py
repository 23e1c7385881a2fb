"""Tells which absent members may only stand still, and so are worth a short wait.

The failure detector takes a member for dead after some seconds, as routing needs. But a process
that swaps or is suspended is just as silent, and nobody can tell which it is. So that verdict alone
never makes a result partial. A member that has said that it leaves, or whose device refuses
connections, is not awaited.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pfl.core.membership.peer_table import PeerTable

SILENCE_S = 90.0
"""Outlasts a stall of a minute, and the time until the member is heard again."""


class Silence:
    """Call `awaited` regularly.

    Args:
        wait_s: the limit of any wait for a member, which may be below `SILENCE_S`.
    """

    def __init__(self, peers: PeerTable, wait_s: float) -> None:
        self._peers = peers
        self._limit_s = min(SILENCE_S, wait_s)
        self._since: dict[str, float] = {}

    def awaited(self, absent: Iterable[str], now: float) -> frozenset[str]:
        """Take the ids of all absent members, and return those that are still waited for."""
        self._since = {node: self._since.get(node, now) for node in absent}
        return frozenset(
            node
            for node, since in self._since.items()
            if now - since < self._limit_s and not self._peers.has_exited(node)
        )
