"""Gives a member that has lost its state directory its old place: it comes back under its name.

Names need not be unique, so a seat is replaced only if it has not trained beside its namesake.
"""

from __future__ import annotations

from collections.abc import Collection

from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.epochs.rules.plan.progress import Work
from p2pfl.epochs.rules.plan.seats import Seat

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
        self._heirs: dict[tuple[str, int], Seat] = {}

    def replaced(self, work: Collection[Work], present: Collection[str], now: float) -> list[Seat]:
        """Return the absent members' seats that have a successor now, given the ids of the rest."""
        seats = [one.seat for one in work]
        newcomers = {seat.name: seat for seat in seats if seat.node not in self._known_since}
        for one in work:
            # It may be missed only later. A further step of its own shows that they are two.
            heir, node = newcomers.get(one.seat.name, one.seat), one.seat.node
            if heir is not one.seat and node in self._seen and (one.batches or node not in present):
                self._heirs[node, one.batches] = heir
        self._known_since = {one.node: self._known_since.get(one.node, now) for one in seats}
        self._heirs = {
            old: heir
            for old, heir in self._heirs.items()
            if old[0] in self._known_since and heir.node in self._known_since
        }
        # a mere rumour may be of a member that has just crashed
        self._seen |= self._peers.trainers().keys() & present
        found = []
        for seat, batches, *_ in work:
            if seat.node in present:
                continue
            if (seat.node, batches) in self._heirs:
                found.append(seat._replace(successor=self._heirs[seat.node, batches].key))
            elif self._was_this_member(seat, now):
                found.append(seat._replace(successor=self._own.key))
        return found

    def _was_this_member(self, seat: Seat, now: float) -> bool:
        """The others cannot tell if they have restarted, or got its last update late."""
        if self._is_resumed or seat.name != self._own.name or self._peers.was_heard(seat.node):
            return False
        is_overdue = now - self._known_since[seat.node] > VOUCHING_S
        return is_overdue or seat.node in self._peers.acquaintances()
