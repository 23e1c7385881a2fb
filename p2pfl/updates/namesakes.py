"""Gives a member that has lost its state directory its old place: it comes back under its name.

Names need not be unique, so a seat is replaced only by one that was never seen here beside it.
"""

from __future__ import annotations

from collections.abc import Collection

from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.updates.rules.seats import Seat

VOUCHING_S = 10.0
"""Updates pass a host at once, while the news of who is a member takes some seconds."""


class Namesakes:
    """Call `replaced` regularly.

    Args:
        is_resumed: this member has trained in the run before, so it has a place already.
    """

    def __init__(self, own: Seat, peers: PeerTable, *, is_resumed: bool) -> None:
        self._own = own
        self._peers = peers
        self._is_resumed = is_resumed
        self._known_since: dict[str, float] = {}
        self._seen: set[str] = set()

    def replaced(self, seats: list[Seat], present: Collection[str], now: float) -> list[Seat]:
        """Return the absent members' seats that have a successor now, given the ids of the rest."""
        newcomers = {seat.name: seat for seat in seats if seat.node not in self._known_since}
        self._known_since = {one.node: self._known_since.get(one.node, now) for one in seats}
        # a mere rumour may be of a member that has just crashed
        self._seen |= self._peers.trainers().keys() & present
        found = []
        for seat in seats:
            if seat.node in present:
                continue
            heir = newcomers.get(seat.name, seat)
            if heir is not seat and seat.node in self._seen:
                found.append(seat._replace(successor=heir.key))
            elif self._was_this_member(seat, now):
                found.append(seat._replace(successor=self._own.key))
        return found

    def _was_this_member(self, seat: Seat, now: float) -> bool:
        """The others cannot tell if it came back before they missed it, or if they restarted."""
        if self._is_resumed or seat.name != self._own.name or self._peers.was_heard(seat.node):
            return False
        is_overdue = now - self._known_since[seat.node] > VOUCHING_S
        return is_overdue or seat.node in self._peers.acquaintances()
