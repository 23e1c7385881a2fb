"""The member table and the queue of membership rumours to broadcast.

These are data structures only: `membership` makes the state transitions.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from p2pfl.config import MembershipConfig
from p2pfl.core.wire.messages import Rumour, Status

type Version = tuple[int, int]
"""(incarnation, refutation)."""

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
        self._live: tuple[str, ...] | None = None
        self._alive: tuple[str, ...] | None = None
        self._verified: tuple[str, ...] | None = None

    def live(self) -> tuple[str, ...]:
        """Return the sorted ids of alive and suspect members, including this node (cached)."""
        if self._live is None:
            self._live = tuple(sorted([self.me, *(self.known.keys() - self.dead.keys())]))
        return self._live

    def alive(self) -> tuple[str, ...]:
        """Return the sorted ids of alive members, including this node (cached)."""
        if self._alive is None:
            me, known = self.me, self.known
            self._alive = tuple([n for n in self.live() if n == me or known[n].status is ALIVE])
        return self._alive

    def verified(self) -> tuple[str, ...]:
        """Return the live members that have contacted us, including this node (cached).

        Neighbours are chosen among these, because a member known only from rumours may be fake.
        """
        if self._verified is None:
            me, known = self.me, self.known
            met = [n for n in self.live() if n == me or known[n].direct_version != UNKNOWN]
            self._verified = tuple(met)
        return self._verified

    def invalidate_verified(self) -> None:
        """Drop the cache after a member's first message or a change of its name."""
        self._verified = None
        self.version += 1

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
        if (member.status is DEAD) != (status is DEAD):
            self._live = self._verified = None
        self._alive = None
        self.version += 1
        member.status, member.since, member.due, member.accusers = status, now, math.inf, ()
        if status is DEAD:
            self.dead[member.node] = None
            member.must_refute = member.is_new = False
        else:
            self.dead.pop(member.node, None)


class BroadcastQueue:
    """Rumours to piggyback on messages: infection-style dissemination (SWIM, section 4.1).

    The queue holds only ids and transmit counts; a rumour is built from the table when it is sent.
    The least transmitted goes first, and the newest wins a tie.
    """

    def __init__(
        self, members: MemberTable, config: MembershipConfig, rng: np.random.Generator
    ) -> None:
        self._members, self._config = members, config
        self._transmits: dict[str, int] = {}
        self._cursor = int(rng.integers(1 << 30))

    def add(self, node: str) -> None:
        """Queue a rumour about `node`, resetting its transmit count."""
        self._transmits.pop(node, None)
        self._transmits[node] = 0

    def remove(self, node: str) -> None:
        """Stop broadcasting about `node`."""
        self._transmits.pop(node, None)

    def take(self, recipient: str, limit: int, own: Callable[[], Rumour]) -> list[Rumour]:
        """Return rumours for `recipient`; each is sent mult x ceil(log10(n + 1)) times in all."""
        transmits, members = self._transmits, self._members
        if not transmits:
            return []
        max_transmits = self._config.retransmit_mult * math.ceil(math.log10(members.live_count + 1))
        rumours, newest_first = [], reversed(transmits)
        for node in sorted(newest_first, key=transmits.__getitem__)[:limit]:
            if node == recipient:
                continue
            member = members.known.get(node)
            if member is None and node != members.me:
                del transmits[node]
            else:
                rumours.append(own() if member is None else member.rumour())
                transmits[node] += 1
                if transmits[node] >= max_transmits:
                    del transmits[node]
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
