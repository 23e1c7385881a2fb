"""Failure detector: schedules probes and decides when a member is suspect (SWIM, Lifeguard).

Each probe interval allows one round-robin probe, a bounded number of urgent probes, and one retry
of a dead member. A failed direct probe is repeated through relays before it counts. Intervals and
timeouts grow as local health degrades (Lifeguard, LHA-Probe). The caller sends the probes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import heappop, heappush

import numpy as np

from p2pfl.config import MembershipConfig
from p2pfl.core.membership.members import ALIVE, DEAD, SUSPECT, UNKNOWN, Member, MemberTable

RETRY_MAX_S = 30.0
"""Longest pause between two probes of a dead member; it bounds the time to heal a partition."""
RETRY_ALONE_S = 10.0
"""The same for a node that has lost all members: it cannot mix, and has no other traffic."""
URGENT_PROBES = 4
"""Urgent probes per probe interval; it bounds the traffic that suspicions can trigger."""


@dataclass(frozen=True, slots=True)
class ProbeRequest:
    """A probe that the caller should send now.

    Attributes:
        target: id of the member to probe.
        addresses: its addresses, best first; trying the first one is enough.
        timeout_s: how long to wait for the ack.
        via: (id, address) of each relay of an indirect probe; empty for a direct one.
    """

    target: str
    addresses: tuple[str, ...]
    timeout_s: float
    via: tuple[tuple[str, str], ...] = ()


@dataclass(slots=True)
class _PendingProbe:
    """A probe in flight; it fails at `deadline` even if the caller reports no outcome."""

    sent: float
    deadline: float
    is_direct: bool
    has_nack: bool = False
    address: str | None = None


class FailureDetector:
    """Schedules periodic, urgent and indirect probes, and retries of dead members.

    Attributes:
        health: Lifeguard's local health, 0 is best; intervals and timeouts scale by 1 + health.
    """

    def __init__(
        self, members: MemberTable, config: MembershipConfig, rng: np.random.Generator
    ) -> None:
        self.health = 0
        self._members, self._config, self._rng = members, config, rng
        self._next_turn = self._next_retry = -math.inf
        self._round: list[str] = []
        self._urgent: dict[str, None] = {}
        self._budget = URGENT_PROBES
        self._indirect: dict[str, float] = {}
        self._probes: dict[str, _PendingProbe] = {}
        self._retries: list[tuple[float, str]] = []

    def poll(self, now: float) -> list[ProbeRequest]:
        """Return the probes to send now."""
        return [
            *self._periodic(now),
            *self._urgent_probes(now),
            *self._indirect_probes(now),
            *self._retry_dead(now),
        ]

    def due(self) -> float:
        """Return the next time at which `poll` or `overdue` has work."""
        due = min([self._next_turn, *(probe.deadline for probe in self._probes.values())])
        return min(due, max(self._retries[0][0], self._next_retry)) if self._retries else due

    def add_member(self, node: str) -> None:
        """Insert a new member at a random position of the current round."""
        if len(self._round) < self._members.live_count:
            self._round.insert(int(self._rng.integers(len(self._round) + 1)), node)

    def probe_now(self, node: str) -> None:
        """Queue an urgent probe of a member."""
        self._urgent[node] = None

    @property
    def is_idle(self) -> bool:
        """Whether the urgent queue has room for a low-priority probe."""
        return len(self._urgent) < URGENT_PROBES

    def degrade_health(self) -> None:
        """Count one sign that this node itself is slow or cut off."""
        self.health = min(self.health + 1, self._config.awareness_max - 1)

    def on_stall(self) -> None:
        """Drop pending probes after this process was stalled and could not receive acks."""
        self.degrade_health()
        self._probes.clear()
        self._indirect.clear()

    def postpone(self, seconds: float) -> None:
        """Give the pending probes so much longer."""
        for probe in self._probes.values():
            probe.deadline += seconds

    def on_ack(self, target: str) -> None:
        """Record a successful probe."""
        if self._probes.pop(target, None) is not None:
            self.health = max(0, self.health - 1)

    def on_nack(self, target: str) -> None:
        """Record that a relay could not reach the target, which shows that our network works."""
        if target in self._probes:
            self._probes[target].has_nack = True

    def overdue(self, now: float) -> list[str]:
        """Return the targets whose probe has passed its deadline."""
        return [target for target, probe in self._probes.items() if now >= probe.deadline]

    def on_timeout(self, target: str, now: float) -> bool:
        """Record a failed probe; return True if no route is left and the target is suspect."""
        probe, member = self._probes.pop(target, None), self._members.known.get(target)
        if probe is None or member is None:
            return False
        if probe.is_direct:
            member.rotate(probe.address)
        if member.status is DEAD or member.last_heard > probe.sent:
            return False
        if now > probe.deadline + self._config.probe_interval_s:
            self.degrade_health()
            return False
        others = len(self._members.alive()) - 1 - (member.status is ALIVE)
        if probe.is_direct and self._config.indirect_probes and others:
            self._indirect[target] = probe.sent
            return False
        if not probe.has_nack:
            self.degrade_health()
        return True

    def schedule_retry(self, member: Member, now: float) -> None:
        """Schedule the next probe of a dead member, with exponential backoff and jitter."""
        if member.due == math.inf:
            member.retry_s = RETRY_MAX_S if member.left else self._config.probe_interval_s
        if self._members.live_count == 1 and not member.left:
            member.retry_s = min(member.retry_s, RETRY_ALONE_S)
        member.due = now + member.retry_s * self._rng.uniform(0.75, 1.0)
        member.retry_s = min(2 * member.retry_s, RETRY_MAX_S)
        heappush(self._retries, (member.due, member.node))

    def _periodic(self, now: float) -> Iterator[ProbeRequest]:
        """Probe the next member of a shuffled round, skipping those just heard from."""
        if now < self._next_turn:
            return
        interval = self._config.probe_interval_s
        if self._next_turn == -math.inf:
            # nodes that start together do not probe together
            self._next_turn = now + interval * self._rng.random()
            return
        self._next_turn = now + interval * (1 + self.health)
        self._budget = URGENT_PROBES
        for refilled in (False, True):
            if refilled:
                live = self._members.live()
                self._round = [live[i] for i in self._rng.permutation(len(live))]
            while self._round:
                member = self._members.not_dead(self._round.pop())
                if member is None or member.node in self._probes:
                    continue
                is_fresh = now - member.last_heard < self._config.probe_timeout_s
                if not is_fresh or member.direct_version == UNKNOWN or member.status is SUSPECT:
                    yield self._direct(member, now)
                    return

    def _urgent_probes(self, now: float) -> Iterator[ProbeRequest]:
        while self._urgent and self._budget:
            node = next(iter(self._urgent))
            del self._urgent[node]
            member = self._members.not_dead(node)
            if member is not None and node not in self._probes:
                self._budget -= 1
                yield self._direct(member, now)

    def _indirect_probes(self, now: float) -> Iterator[ProbeRequest]:
        """Probe through relays, with a doubled timeout because there are two hops."""
        most, alive = self._config.indirect_probes, self._members.alive()
        timeout = 2 * self._config.probe_timeout_s * (1 + self.health)
        for target, sent in self._indirect.items():
            member = self._members.not_dead(target)
            if member is None or member.last_heard > sent:
                continue
            chosen = self._rng.choice(len(alive), min(len(alive), most + 2), replace=False)
            relays = [alive[i] for i in chosen if alive[i] not in (self._members.me, target)]
            via = tuple((n, self._members.known[n].addresses[0]) for n in relays[:most])
            self._probes[target] = _PendingProbe(sent, now + timeout, is_direct=False)
            yield ProbeRequest(target, member.addresses, timeout, via)
        self._indirect.clear()

    def _retry_dead(self, now: float) -> Iterator[ProbeRequest]:
        """Probe at most one dead member per interval."""
        while self._retries and max(self._retries[0][0], self._next_retry) <= now:
            at, node = heappop(self._retries)
            member = self._members.known.get(node)
            if member is None or member.status is not DEAD or member.due != at:
                continue
            if now - member.since > self._config.forget_dead_after_s:
                self._members.forget(node)
                continue
            self.schedule_retry(member, now)
            if member.addresses:
                self._next_retry = now + self._config.probe_interval_s
                yield self._direct(member, now)

    def _direct(self, member: Member, now: float) -> ProbeRequest:
        timeout = self._config.probe_timeout_s * (1 + self.health)
        deadline = now + timeout + self._config.probe_interval_s
        address = next(iter(member.addresses), None)
        self._probes[member.node] = _PendingProbe(now, deadline, is_direct=True, address=address)
        return ProbeRequest(member.node, member.addresses, timeout)
