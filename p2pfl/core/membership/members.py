"""The member table and the queue of membership rumours to broadcast.

These are data structures only: `membership` makes the state transitions.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from p2pfl.config import MembershipConfig
from p2pfl.core.wire.messages import Rumour, Status

type Version = tuple[int, int]
"""(incarnation, refutation)."""
type _Queued = tuple[int, int, str]
"""A rumour's transmit count, a rank that is lower for newer ones, and its member's id."""

MAX_RUMOUR_LEAD = 1000
"""How many incarnations, refutations or local steps a rumour may be ahead of first-hand knowledge.
An honest rumour exceeds this only after so long a silence that the member is probed anyway."""
ADDRESSES = 4
"""Maximum number of addresses kept per member."""

# globals are faster than enum attributes, and these are read for every rumour
ALIVE, SUSPECT, DEAD = Status.ALIVE, Status.SUSPECT, Status.DEAD
UNKNOWN: Version = (-1, -1)


@dataclass(slots=True)
class Member:
    """The local view of one member.

    Attributes:
        since: time of the last status change.
        last_heard: time of its last message, or of the first rumour about it.
        version: version of this entry, from any source.
        name: the name in its own messages; empty before the first one.
        own_steps: local steps it has taken, newest known by any route.
        direct_version, direct_steps: version and steps in its own last message; the version is
            `UNKNOWN` before the first one.
        max_lead: how far a rumour may be ahead of `direct_version`.
        left: it announced its shutdown.
        must_refute: it contacted us while suspect or dead and has not refuted that yet.
        accusers: members whose suspicions have been counted.
        due: when a suspect is declared dead, or a dead member is probed again.
        retry_s: the next backoff between probes of a dead member.
        is_new: it has just joined and still needs the member list.
        introductions: the members that the next message to it tells of in any case.
        is_gone: its host has refused a direct probe since its last message.
        never_replied: it has failed a probe, and only others say that it is alive.
        lost: addresses that have stopped answering while another one answers.
    """

    node: str
    addresses: tuple[str, ...]
    status: Status
    since: float
    last_heard: float
    version: Version = UNKNOWN
    name: str = ""
    own_steps: int = 0
    direct_version: Version = UNKNOWN
    direct_steps: int = 0
    max_lead: int = MAX_RUMOUR_LEAD
    left: bool = False
    must_refute: bool = False
    accusers: tuple[str, ...] = ()
    due: float = math.inf
    retry_s: float = 0.0
    is_new: bool = False
    is_gone: bool = False
    never_replied: bool = False
    introductions: tuple[str, ...] = ()
    lost: frozenset[str] = frozenset()
    _rumour: tuple[object, Rumour] | None = field(default=None, repr=False, compare=False)

    @property
    def incarnation(self) -> int:
        """How many times the member has been started."""
        return self.version[0]

    def add_addresses(self, addresses: tuple[str, ...], *, best: bool) -> None:
        """Add addresses: before the known ones if `best`, otherwise after them."""
        order = (*addresses, *self.addresses) if best else (*self.addresses, *addresses)
        self.addresses = tuple(dict.fromkeys(order))[:ADDRESSES]

    def rotate(self, failed: str | None = None) -> None:
        """Move the first address to the end after it has failed.

        Args:
            failed: the address of the request. Several that fail there together count as one.
        """
        if failed is None or self.addresses[:1] == (failed,):
            self.addresses = self.addresses[1:] + self.addresses[:1]

    def rumour(self) -> Rumour:
        """Return this entry as a rumour, cached until the entry changes."""
        addresses = () if self.left else self.addresses
        values = (addresses, self.status, *self.version, self.own_steps)
        if self._rumour is None or self._rumour[0] != values:
            self._rumour = values, Rumour(self.node, *values)
        return self._rumour[1]

    def is_plausible(self, rumour: Rumour) -> bool:
        """Whether a rumour is within `max_lead` of the member's own last message."""
        if self.direct_version == UNKNOWN:
            return True
        incarnation, refutation = self.direct_version
        if rumour.incarnation == incarnation:
            return rumour.refutation <= refutation + self.max_lead
        return rumour.incarnation <= incarnation + self.max_lead


class MemberTable:
    """All known members except this node.

    Attributes:
        known: members by id.
        dead: ids of dead members, oldest first.
        version: grows whenever `live`, `alive` or `verified`, or a name, may have changed.
    """

    def __init__(self, me: str) -> None:
        self.me = me
        self.known: dict[str, Member] = {}
        self.dead: dict[str, None] = {}
        self.version = 0
        # Each change edits these, since scanning all members at every join would be quadratic.
        self._live: tuple[str, ...] = (me,)
        self._alive: tuple[str, ...] = (me,)
        self._verified: tuple[str, ...] = (me,)

    def live(self) -> tuple[str, ...]:
        """Return the sorted ids of alive and suspect members, including this node."""
        return self._live

    def alive(self) -> tuple[str, ...]:
        """Return the sorted ids of alive members, including this node."""
        return self._alive

    def verified(self) -> tuple[str, ...]:
        """Return the live members that have contacted us, including this node.

        Neighbours are chosen among these, because a member known only from rumours may be fake.
        """
        return self._verified

    def set_name(self, member: Member, name: str) -> None:
        """Take the name in a member's own message."""
        member.name = name
        self.version += 1

    def set_direct_version(self, member: Member, version: Version) -> None:
        """Take the version in a member's own message; its first one verifies the member."""
        if member.direct_version == UNKNOWN:
            self._verified = _listed(self._verified, member.node, member.status is not DEAD)
            self.version += 1
        member.direct_version = version

    @property
    def live_count(self) -> int:
        """The length of `live`, computed without sorting."""
        return len(self.known) - len(self.dead) + 1

    def not_dead(self, node: str) -> Member | None:
        """Return a member if it is alive or suspect."""
        member = self.known.get(node)
        return None if member is None or member.status is DEAD else member

    def admit(self, node: str, addresses: tuple[str, ...], now: float) -> Member:
        """Add an unknown member, initially as dead."""
        member = self.known[node] = Member(node, addresses[:ADDRESSES], DEAD, now, now)
        self.dead[node] = None
        return member

    def forget(self, node: str) -> None:
        """Remove a dead member."""
        del self.known[node], self.dead[node]

    def set_status(self, member: Member, status: Status, now: float) -> None:
        """Change a member's status and reset its timers and suspicions."""
        node, is_live = member.node, status is not DEAD
        self._live = _listed(self._live, node, is_live)
        self._alive = _listed(self._alive, node, status is ALIVE)
        self._verified = _listed(self._verified, node, is_live and member.direct_version != UNKNOWN)
        self.version += 1
        member.status, member.since, member.due, member.accusers = status, now, math.inf, ()
        if status is DEAD:
            self.dead[member.node] = None
            member.must_refute = member.is_new = False
        else:
            self.dead.pop(member.node, None)


def _listed(ids: tuple[str, ...], node: str, is_listed: bool) -> tuple[str, ...]:
    """Return the sorted ids with or without this one."""
    at = bisect_left(ids, node)
    if (ids[at : at + 1] == (node,)) == is_listed:
        return ids
    return (*ids[:at], node, *ids[at:]) if is_listed else ids[:at] + ids[at + 1 :]


class BroadcastQueue:
    """Rumours to piggyback on messages: infection-style dissemination (SWIM, section 4.1).

    The queue holds only ids and transmit counts; a rumour is built from the table when it is sent.
    The least transmitted goes first, and the newest wins a tie.
    """

    def __init__(
        self, members: MemberTable, config: MembershipConfig, rng: np.random.Generator
    ) -> None:
        self._members, self._config = members, config
        self._queue: list[_Queued] = []  # sorted
        self._queued: dict[str, _Queued] = {}
        self._added = 0
        self._cursor = int(rng.integers(1 << 30))

    def add(self, node: str) -> None:
        """Queue a rumour about `node`, resetting its transmit count."""
        self.remove(node)
        self._added += 1
        entry = self._queued[node] = 0, -self._added, node
        self._queue.insert(0, entry)

    def remove(self, node: str) -> None:
        """Stop broadcasting about `node`."""
        if (entry := self._queued.pop(node, None)) is not None:
            del self._queue[bisect_left(self._queue, entry)]

    def take(self, recipient: str, limit: int, own: Callable[[], Rumour]) -> list[Rumour]:
        """Return rumours for `recipient`; each is sent mult x ceil(log10(n + 1)) times in all."""
        queue, members = self._queue, self._members
        if not queue:
            return []
        max_transmits = self._config.retransmit_mult * math.ceil(math.log10(members.live_count + 1))
        rumours, first = [], queue[:limit]
        del queue[:limit]
        for transmits, rank, node in first:
            if node != recipient:
                member = members.known.get(node)
                is_known = member is not None or node == members.me
                if is_known:
                    rumours.append(own() if member is None else member.rumour())
                if not is_known or transmits + 1 >= max_transmits:
                    del self._queued[node]
                    continue
                self._queued[node] = transmits + 1, rank, node
            insort(queue, self._queued[node])
        return rumours

    def round_robin(self, recipient: str, limit: int) -> list[Rumour]:
        """Return rumours about alive members in turn, to repair lost broadcasts (anti-entropy)."""
        alive, rumours = self._members.alive(), []
        for _ in range(min(limit, len(alive))):
            node = alive[self._cursor % len(alive)]
            self._cursor += 1
            if node not in (self._members.me, recipient):
                rumours.append(self._members.known[node].rumour())
        return rumours
