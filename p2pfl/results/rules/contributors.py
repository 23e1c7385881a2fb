"""Which members train the model, and for which of the others the swarm waits.

Being alive does not make a contributor: a member may have no data, be paused, have finished its
loop, or have a learning rate near zero. So members are judged by their counts of local steps. One
has stopped only if it says so, if the failure detector misses it, or if it has itself told the same
count for long. Not having heard from it says nothing, in a large swarm or on a slow line.

The swarm has trained *together* when nearly all that it waits for have done their part since that
was last so. It waits for everyone who has contributed, except for devices that sleep in turn: some
of those are always missing, and waiting for all would hand out old models.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass

from p2pfl.core.membership.peer_table import Peer, PeerTable

QUORUM = 0.9
"""More than this share must take part: in a swarm of up to ten, everybody."""
_FAR_BEHIND = 2
"""A member is far behind if another has taken more than so many times its steps."""
_UPDATES_OF_SLOW = 3
"""So many updates tell a slow member from one that is finishing."""
_PATIENCE = 3
"""What a member has done once, to pause or to stay away, may next take so many times as long."""
_PAUSE_MIN_S = 0.3
_PAUSE_KEPT = 0.8
_AWAKE_MIN = 1 / 3
"""Of the swarm at its largest; fewer do not stand for it, as at the end of a run."""
_CHANGES_KEPT = 64


@dataclass(frozen=True, slots=True)
class Change:
    """A member has joined, or else it has left."""

    at: float
    node: str
    name: str
    has_joined: bool


@dataclass(slots=True)
class _Record:
    """One member.

    Attributes:
        pause_s: the longest recent time between two of its counts.
        was_away: it has been missed since its latest count, or has not told one yet.
        new_steps, updates: since the swarm last trained together.
    """

    name: str
    steps: int
    advanced_at: float
    pause_s: float = _PAUSE_MIN_S
    was_away: bool = True
    new_steps: int = 0
    updates: int = 0


class Contributors:
    """Follows the progress of one node's members, and of that node itself.

    Args:
        me: this node's id.
        last: names by id of those who last trained together, before a restart.

    Attributes:
        last: names by id of those who last trained together.
        training: the ids of those who train at present.
        changes: the latest joins and departures of other members, oldest first.
        peer_updated_at: when another member was last seen to have taken steps.
    """

    def __init__(self, me: str, last: Mapping[str, str], peers: PeerTable, now: float) -> None:
        self.last = dict(last)
        self.changes: deque[Change] = deque(maxlen=_CHANGES_KEPT)
        self.peer_updated_at = -math.inf
        self._me = me
        self._peers = peers
        self._began_at = now
        self._records: dict[str, _Record] = {}
        self._live = {me}
        self._here = {me}
        self.training: set[str] = set()
        self._awaited = set(last)
        self._largest = len(last)
        self._sleep_from = self._sleep_until = -math.inf

    def observe(self, members: Sequence[Peer], now: float, idle: Container[str] = ()) -> bool:
        """Take the present counts of all known members; return whether one has joined.

        Args:
            idle: those who say that their steps no longer count.
        """
        peers, known = self._peers, self._records
        here = self._here = peers.unsuspected()
        silent = [
            n for n, r in known.items() if n not in here and r.steps and not peers.has_left(n)
        ]
        self._records, self.training = {}, set()
        for member in members:
            node = member.node
            record = self._records[node] = known.get(node) or _Record("", 0, self._began_at)
            record.name = member.name
            if member.steps and member.steps != record.steps:
                if record.was_away and silent and node in here:
                    self._on_return(record.advanced_at, now)
                self._count(member, record, now, is_new=node not in known)
            if node in idle:
                record.new_steps = record.updates = 0
            elif node in here and record.steps:
                due = record.advanced_at + _PATIENCE * record.pause_s
                has_stalled = now > due and (node == self._me or peers.heard_at(node, now) > due)
                if not has_stalled:
                    self.training.add(node)
            record.was_away |= node not in here
            if member.is_member != (node in self._live):
                self.changes.append(Change(now, node, member.name, member.is_member))
        for node in silent:
            is_asleep = self._sleep_from <= known[node].advanced_at <= self._sleep_until
            if is_asleep and len(self._awaited) - 1 > max(_AWAKE_MIN * self._largest, 1):
                self._awaited.discard(node)
        before, self._live = self._live, {member.node for member in members if member.is_member}
        return bool(self._live - before)

    def _count(self, member: Peer, record: _Record, now: float, *, is_new: bool) -> None:
        is_peer = member.node != self._me
        was_partner = is_peer and member.node in self.last and self._me in self.last
        if record.steps or (member.is_member and not was_partner):  # or its past steps are no news
            if is_new:  # its past steps are its part, and put nobody else behind
                record.updates = _UPDATES_OF_SLOW
            else:
                record.new_steps += max(member.steps - record.steps, 1)  # a crash sets it back
                record.updates += 1
            if is_peer:
                self.peer_updated_at = now
        if not record.was_away:
            pause_s = now - record.advanced_at
            record.pause_s = max(pause_s, _PAUSE_KEPT * record.pause_s, _PAUSE_MIN_S)
        record.steps, record.advanced_at, record.was_away = member.steps, now, False

    def _on_return(self, left_at: float, now: float) -> None:
        """A member has come while another is silent, so the devices sleep in turn.

        That is taken to hold for a time in proportion to its absence, before and after. So a site's
        restart does not write off another that crashed an hour ago.
        """
        span_s = _PATIENCE * (now - left_at)
        begin, end = now - span_s, now + span_s
        self._sleep_from = begin if begin > self._sleep_until else min(begin, self._sleep_from)
        self._sleep_until = max(self._sleep_until, end)

    @property
    def known(self) -> int:
        """How many members, present or not, were last observed."""
        return len(self._records)

    @property
    def has_company(self) -> bool:
        """Whether another member is here that has ever trained."""
        others = (node for node, one in self._records.items() if one.steps and node != self._me)
        return any(map(self._peers.is_member, others))

    @property
    def are_training(self) -> bool:
        """Whether nearly all that the swarm waits for train at present."""
        return len(self._awaited & self.training) > QUORUM * len(self._awaited)

    @property
    def missing(self) -> float:
        """The share of those that do not."""
        return len(self._awaited - self.training) / max(len(self._awaited), 1)

    @property
    def have_trained(self) -> bool:
        """Whether the swarm has trained together since `advance` was called."""
        advanced = {node for node, record in self._records.items() if record.updates}
        # a newcomer takes the place of one that has gone, as does a device with a new identity
        expected = max(len(self._awaited), len((advanced | self._awaited) & self._here))
        return len(self._done()) > max(QUORUM * expected, 1)

    def _done(self) -> dict[str, str]:
        """Return the names by id of those who have done their part."""
        advanced = {node: record for node, record in self._records.items() if record.updates}
        if not self.last:  # any model of all is better than none
            return {node: record.name for node, record in advanced.items()}
        most_steps = max((record.new_steps for record in advanced.values()), default=0)
        return {
            node: record.name
            for node, record in advanced.items()
            if node in self._awaited or node in self._here
            # a few last steps of one member do not outweigh many of another
            if _FAR_BEHIND * record.new_steps >= most_steps or record.updates >= _UPDATES_OF_SLOW
        }

    def advance(self) -> None:
        """Begin to count anew; requires `have_trained`."""
        self.last = self._done()
        newcomers = len(self.last.keys() - self._awaited)
        replaced = sorted(self._awaited - self._here - self.last.keys())[:newcomers]
        self._awaited = self._awaited.difference(replaced).union(self.last)
        self._largest = max(self._largest, len(self._awaited))
        self._count_anew()

    def on_idle(self) -> None:
        """This node has stopped training, so its last steps no longer vouch for the model."""
        if own := self._records.get(self._me):
            own.new_steps = own.updates = 0

    def regroup(self) -> None:
        """Stop waiting for the missing: those who train from now on are the swarm."""
        self.last, self._awaited, self._largest = {}, set(), 0
        self._count_anew()

    def _count_anew(self) -> None:
        for record in self._records.values():
            record.new_steps = record.updates = 0
