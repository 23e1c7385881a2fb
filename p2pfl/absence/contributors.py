"""For which members a node waits, before it takes the swarm's mean for the model of all.

The swarm has trained *together* when nearly all that it waits for have done their part since that
was last so. It waits for everyone who has contributed, except for the excluded, and for devices
that sleep in turn: some of those are always missing, and waiting for all would hand out old models.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from p2pfl.node.members.record import PATIENCE, Advance, MemberRecord, is_quorum

_FAR_BEHIND = 2
"""A member is far behind if another has taken more than so many times its steps."""
_UPDATES_OF_SLOW = 3
"""So many updates tell a slow member from one that is finishing."""
_AWAKE_MIN = 1 / 3
"""Of the swarm at its largest; fewer do not stand for it, as at the end of a run."""


class Contributors:
    """Counts what each member of a record has done since the swarm last trained together.

    Attributes:
        last: names by id of those who last trained together.
        awaited: the ids of those who must take part next time.
        peer_updated_at: when another member was last seen to have taken steps.
    """

    def __init__(self, record: MemberRecord, last: Mapping[str, str]) -> None:
        self.last = dict(last)
        self.awaited = set(last)
        self.peer_updated_at = -math.inf
        self._record = record
        self._parts: dict[str, tuple[int, int]] = {}  # by id, the steps and the updates
        self._largest = len(last)
        self._sleepers: set[str] = set()  # no longer awaited, and no newcomers when they return
        self._sleep_from = self._sleep_until = -math.inf

    def observe(self, advances: Iterable[Advance], now: float, idle: Iterable[str] = ()) -> None:
        """Take what the record has just found; the steps of the `idle` do not count."""
        record, silent = self._record, self._record.silent()
        for peer, before, left_at in advances:
            # a starved member comes and goes all the time, and that is no sleeping in turn
            is_back = silent and peer.node in record.here
            if is_back and left_at is not None and left_at <= self._last_seen_at(peer.node):
                self._on_return(left_at, now)
            is_peer = peer.node != record.me
            was_partner = is_peer and peer.node in self.last and record.me in self.last
            if not before and (was_partner or not peer.is_member):
                continue  # its past steps are no news
            if peer.node in record.lagging:
                continue  # the others have forgotten more meanwhile than these steps teach
            steps, updates = self._parts.get(peer.node, (0, 0))
            if before is None:  # its past steps are its part, and put nobody else behind
                self._parts[peer.node] = 0, _UPDATES_OF_SLOW
            else:  # a crash sets a count back
                self._parts[peer.node] = steps + max(peer.steps - before, 1), updates + 1
            if is_peer:
                self.peer_updated_at = now
        for node in (*idle, *(self._parts.keys() - record.known.keys())):
            self._parts.pop(node, None)
        for node in silent:
            is_asleep = self._sleep_from <= self._last_seen_at(node) <= self._sleep_until
            if is_asleep and len(self.awaited) - 1 > max(_AWAKE_MIN * self._largest, 1):
                self._sleepers |= self.awaited & {node}
                self.awaited.discard(node)
        self.awaited -= record.crowded_out
        self.awaited -= {node for node in self.awaited - record.here if record.is_excluded(node)}

    def _last_seen_at(self, node: str) -> float:
        """Return when a member last told a count; for one that lags, when it last kept pace."""
        one = self._record.known[node]
        return one.trained_at if node in self._record.lagging else one.counted_at

    def _on_return(self, left_at: float, now: float) -> None:
        """A member has come while another is silent, so the devices sleep in turn.

        That is taken to hold for a time in proportion to its absence, before and after. So a site's
        restart does not write off another that crashed an hour ago.
        """
        span_s = PATIENCE * (now - left_at)
        begin, end = now - span_s, now + span_s
        self._sleep_from = begin if begin > self._sleep_until else min(begin, self._sleep_from)
        self._sleep_until = max(self._sleep_until, end)

    @property
    def are_training(self) -> bool:
        """Whether nearly all that the swarm waits for train at present."""
        return is_quorum(len(self.awaited & self._record.training), len(self.awaited))

    @property
    def missing(self) -> float:
        """The share of those that do not; 1 if all have been retired or denied."""
        if not self.awaited:
            return 1.0
        return len(self.awaited - self._record.training) / len(self.awaited)

    @property
    def have_trained(self) -> bool:
        """Whether the swarm has trained together since `advance` was called."""
        # a newcomer takes the place of one that has gone, as does a device with a new identity
        members = self.awaited | (self._sleepers & self._parts.keys() & self._record.here)
        expected = max(len(members), len((self._parts.keys() | members) & self._record.here))
        done = len(self._done())
        return done > 1 and is_quorum(done, expected)

    def _done(self) -> dict[str, str]:
        """Return the names by id of those who have done their part."""
        known = self._record.known
        if not self.last:  # any model of all is better than none
            return {node: known[node].name for node in self._parts}
        most_steps = max((steps for steps, _ in self._parts.values()), default=0)
        return {
            node: known[node].name
            for node, (steps, updates) in self._parts.items()
            if node in self.awaited or node in self._record.here
            # a few last steps of one member do not outweigh many of another
            if _FAR_BEHIND * steps >= most_steps or updates >= _UPDATES_OF_SLOW
        }

    def advance(self) -> None:
        """Begin to count anew; requires `have_trained`."""
        self.last = self._done()
        newcomers = len(self.last.keys() - self.awaited - self._sleepers)
        self._sleepers = self._sleepers.intersection(self._record.known).difference(self.last)
        replaced = sorted(self.awaited - self._record.here - self.last.keys())[:newcomers]
        self.awaited = self.awaited.difference(replaced).union(self.last)
        self._largest = max(self._largest, len(self.awaited))
        self._parts.clear()

    def on_idle(self) -> None:
        """This node has stopped training, so its last steps no longer vouch for the model."""
        self._parts.pop(self._record.me, None)

    def regroup(self) -> None:
        """Stop waiting for the missing: those who train from now on are the swarm."""
        self.last, self.awaited, self._largest = {}, set(), 0
        self._parts.clear()
