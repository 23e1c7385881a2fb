"""Which members train the model, judged by their counts of local steps.

Being alive does not make a contributor: a member may have no data, be paused, or have finished its
loop. The swarm has trained *together* when nearly all of its contributors have done their part
since that was last so. A few last steps of one member do not outweigh many of another, so one that
is far behind counts only once it has shown that it goes on. The swarm's size is the most
contributors that it has had; see `Contributors.regroup`.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pfl.core.membership.peer_table import Peer

QUORUM = 0.9
"""More than this share must take part: in a swarm of up to ten, everybody."""
_FAR_BEHIND = 2
"""A member is far behind if another has taken more than so many times its steps."""
_UPDATES_OF_SLOW = 3
"""So many updates tell a slow member from one that is finishing."""
_CHANGES_KEPT = 64


@dataclass(frozen=True, slots=True)
class Change:
    """A member has joined, or else it has left."""

    at: float
    node: str
    name: str
    has_joined: bool


class Contributors:
    """Follows the progress of the members.

    Args:
        me: this node's id.
        last: names by id of those who last trained together, before a restart.

    Attributes:
        last: names by id of those who last trained together.
        changes: the latest joins and departures of other members, oldest first.
        peer_updated_at: when another member was last seen to have taken steps.
    """

    def __init__(self, me: str, last: Mapping[str, str]) -> None:
        self.last = dict(last)
        self.changes: deque[Change] = deque(maxlen=_CHANGES_KEPT)
        self.peer_updated_at = -math.inf
        self._me = me
        self._size = len(last)
        self._steps: dict[str, int] = {}
        self._live = {me}
        self._advanced: dict[str, str] = {}
        self._new_steps = Counter[str]()
        self._updates = Counter[str]()

    def observe(self, members: Sequence[Peer], now: float) -> bool:
        """Note the progress of all known members; return whether one has joined."""
        live = {member.node for member in members if member.is_member}
        for member in members:
            before = self._steps.get(member.node, 0 if member.is_member else member.steps)
            has_changed = member.steps and member.steps != before  # a crash sets the count back
            if has_changed and (before or not self._was_partner(member.node)):
                self._advanced[member.node] = member.name
                if member.node != self._me:
                    self.peer_updated_at = now
                if member.node in self._steps:
                    self._new_steps[member.node] += max(member.steps - before, 1)
                    self._updates[member.node] += 1
                else:  # its past steps are its part, and put nobody else behind
                    self._updates[member.node] = _UPDATES_OF_SLOW
            if member.is_member != (member.node in self._live):
                self.changes.append(Change(now, member.node, member.name, member.is_member))
        has_joined = bool(live - self._live)
        self._live = live
        self._steps = {member.node: member.steps for member in members}
        self._advanced = {n: name for n, name in self._advanced.items() if n in self._steps}
        return has_joined

    @property
    def known(self) -> int:
        """How many members, present or not, were last observed."""
        return len(self._steps)

    def _was_partner(self, node: str) -> bool:
        """Whether it has trained with this node, so that its past steps are no news."""
        return node != self._me and {node, self._me} <= self.last.keys()

    @property
    def have_trained(self) -> bool:
        """Whether the swarm has trained together since `advance` was called."""
        expected = self._advanced.keys() | (self.last.keys() & self._live)
        return self._count_parts_done() > max(QUORUM * max(self._size, len(expected)), 1)

    def _count_parts_done(self) -> int:
        if not self.last:  # any model of all is better than none
            return len(self._advanced)
        most = max((self._new_steps[node] for node in self._advanced), default=0)
        return sum(
            _FAR_BEHIND * self._new_steps[node] >= most or self._updates[node] >= _UPDATES_OF_SLOW
            for node in self._advanced
        )

    def advance(self) -> None:
        """Begin to count anew; requires `have_trained`."""
        self.last = self._advanced
        self._count_anew()
        self._size = max(self._size, len(self.last))

    def on_idle(self) -> None:
        """This node has stopped training, so its last steps no longer vouch for the model."""
        self._advanced.pop(self._me, None)

    def regroup(self) -> None:
        """Stop waiting for the missing: those who train from now on are the swarm."""
        self.last = {}
        self._count_anew()
        self._size = 0

    def _count_anew(self) -> None:
        self._advanced = {}
        self._new_steps.clear()
        self._updates.clear()
