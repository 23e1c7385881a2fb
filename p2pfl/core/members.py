"""The member table: what is believed of every other member, who is live, and what news there is.

Rule of the file: tables and no decisions; `membership` decides, `failure_detector` reads.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from heapq import nsmallest
from typing import TypeAlias

import numpy as np

from p2pfl.config import MembershipConfig
from p2pfl.core.messages import Rumour, Status

Version: TypeAlias = tuple[int, int]
"""(incarnation, refutation)."""

MAX_RUMOUR_LEAD = 1000
"""Hearsay may be ahead by this many starts, refutations or local steps; honest news is not, unless
the member has not spoken to us for so long that it will be asked anyway."""
ADDRESSES = 4
"""Addresses kept of a member, best first."""

UNKNOWN: Version = (-1, -1)


@dataclass(slots=True)
class Member:
    """What is believed of one member.

    Attributes:
        since: when it took its status.
        last_heard: when it last spoke to us, or when we first heard of it.
        version: of the belief.
        name: what it calls itself, in its own words; empty before the first of them.
        own_steps: local steps it has taken, newest known by any route.
        direct_version, direct_steps: version and steps in its own words; `UNKNOWN` before the first of them.
        max_lead: how far hearsay may be ahead of `direct_version`.
        left: it said goodbye.
        must_refute: it spoke to us while it was believed suspect or dead, and has yet to refute that.
        accusers: whose suspicions are counted.
        due: when a suspect is dead, or a dead one is asked again.
        retry_s: the pause before the retry after that.
        is_new: it has to be told who else there is.
        is_gone: since it spoke last, its device refused a direct probe: nobody listens there.
        never_replied: we were told of it and asked it, and it never spoke to us.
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

    @property
    def incarnation(self) -> int:
        """How often it was started."""
        return self.version[0]

    def add_addresses(self, addresses: tuple[str, ...], *, best: bool) -> None:
        """Add addresses, in front of the known ones if they are the best."""
        order = (*addresses, *self.addresses) if best else (*self.addresses, *addresses)
        self.addresses = tuple(dict.fromkeys(order))[:ADDRESSES]

    def rotate(self) -> None:
        """The first address failed; another one's turn."""
        self.addresses = self.addresses[1:] + self.addresses[:1]

    def rumour(self) -> Rumour:
        """The belief, as others are told of it."""
        addresses = () if self.left else self.addresses
        return Rumour(self.node, addresses, self.status, *self.version, self.own_steps)

    def is_plausible(self, rumour: Rumour) -> bool:
        """Whether hearsay is not too far ahead of what the member itself told us."""
        if self.direct_version == UNKNOWN:
            return True
        incarnation, refutation = self.direct_version
        if rumour.incarnation == incarnation:
            return rumour.refutation <= refutation + self.max_lead
        return rumour.incarnation <= incarnation + self.max_lead


class MemberTable:
    """All members but this node.

    Attributes:
        known: by id.
        dead: ids of the dead, the oldest first.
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
        """Sorted ids of the alive and the suspect, this node included; kept until it changes."""
        if self._live is None:
            self._live = tuple(sorted([self.me, *(self.known.keys() - self.dead.keys())]))
        return self._live

    def alive(self) -> tuple[str, ...]:
        """Sorted ids of those nobody suspects, this node included; kept until it changes."""
        if self._alive is None:
            self._alive = self._select(lambda member: member.status is Status.ALIVE)
        return self._alive

    def verified(self) -> tuple[str, ...]:
        """Of `live`, those that ever spoke to us, this node included; kept until it changes.

        Neighbours are chosen among these: whoever is only heard of may be made up.
        """
        if self._verified is None:
            self._verified = self._select(lambda member: member.direct_version != UNKNOWN)
        return self._verified

    def _select(self, predicate: Callable[[Member], bool]) -> tuple[str, ...]:
        known = self.known
        return tuple([n for n in self.live() if n == self.me or predicate(known[n])])

    def invalidate_verified(self) -> None:
        """A member that was only heard of spoke, or one has another name now."""
        self._verified = None
        self.version += 1

    @property
    def live_count(self) -> int:
        """How many are in `live`, without sorting them."""
        return len(self.known) - len(self.dead) + 1

    def not_dead(self, node: str) -> Member | None:
        """A member that is alive or suspect."""
        member = self.known.get(node)
        return None if member is None or member.status is Status.DEAD else member

    def admit(self, node: str, addresses: tuple[str, ...], now: float) -> Member:
        """Enter a stranger: dead until something better is said of it."""
        member = self.known[node] = Member(node, addresses[:ADDRESSES], Status.DEAD, now, now)
        self.dead[node] = None
        return member

    def forget(self, node: str) -> None:
        """Strike a dead member off."""
        del self.known[node], self.dead[node]

    def set_status(self, member: Member, status: Status, now: float) -> None:
        """Change a status, and begin all that is counted from that moment anew."""
        if (member.status is Status.DEAD) != (status is Status.DEAD):
            self._live = self._verified = None
        self._alive = None
        self.version += 1
        member.status, member.since, member.due, member.accusers = status, now, math.inf, ()
        if status is Status.DEAD:
            self.dead[member.node] = None
            member.must_refute = member.is_new = False
        else:
            self.dead.pop(member.node, None)


class BroadcastQueue:
    """What rides on messages: infection-style dissemination (SWIM, section 4.1).

    A rumour is made when it is told, from what is believed then; the queue knows only of whom there
    is news, and how often it was told. The least often told goes first, and the newest of these.
    """

    def __init__(
        self, members: MemberTable, config: MembershipConfig, rng: np.random.Generator
    ) -> None:
        self._members, self._config = members, config
        self._transmits: dict[str, int] = {}
        self._cursor = int(rng.integers(1 << 30))

    def add(self, node: str) -> None:
        """There is something new to be said of `node`, as yet to nobody."""
        self._transmits.pop(node, None)
        self._transmits[node] = 0

    def remove(self, node: str) -> None:
        """Say no more of `node`."""
        self._transmits.pop(node, None)

    def take(self, recipient: str, limit: int, own: Rumour) -> Iterator[Rumour]:
        """News for `recipient`, each told mult x ceil(log10(n + 1)) times in all."""
        if not self._transmits:
            return
        max_transmits = self._config.retransmit_mult * math.ceil(
            math.log10(self._members.live_count + 1)
        )
        for node in nsmallest(limit, reversed(self._transmits), key=self._transmits.__getitem__):
            if node == recipient:
                continue
            member = self._members.known.get(node)
            self._transmits[node] += 1
            if self._transmits[node] >= max_transmits or (
                member is None and node != self._members.me
            ):
                del self._transmits[node]
            if node == self._members.me:
                yield own
            elif member is not None:
                yield member.rumour()

    def round_robin(self, recipient: str, limit: int) -> Iterator[Rumour]:
        """Members in turn, so that lost news arrives in the end."""
        alive = self._members.alive()
        for _ in range(min(limit, len(alive))):
            node = alive[self._cursor % len(alive)]
            self._cursor += 1
            if node not in (self._members.me, recipient):
                yield self._members.known[node].rumour()
