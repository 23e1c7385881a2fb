"""Group membership by SWIM with the Lifeguard extensions, as a sans-I/O state machine.

    packet arrives    on_message(sender, ...), on_rumours(...); reply with rumours_for
    request failed    on_failure(peer)
    periodically      tick() -> probes to send; report them: on_ack, on_nack, on_timeout
    shutdown          leave()

Entries are ordered by version = (incarnation, refutation), then by status (dead > suspect > alive).
The larger one wins, so rumours may be reordered and duplicated. Only the member itself creates
versions: an incarnation when it starts, and a refutation when it is suspected or when it leaves. A
member that has left is dead and has no address.

Invariants:
- A direct message makes its sender alive at once, whatever rumours say. Our next message informs it
  of the suspicion (`rumours_for`); it then increments its refutation counter and broadcasts that.
- A suspicion is forwarded only after our own probe has failed or enough others have confirmed it.
  So every sender counts as a confirmation, and each one shortens Lifeguard's timeout.
- A member known only from rumours that fails a probe may be fake. It is marked dead at once,
  without a broadcast. It is retried like any dead member, but only its own message revives it.
  So is a member that another vouches for (`reachability.py`): it is only out of this node's reach.
- A rumour may be at most `MAX_RUMOUR_LEAD` ahead of the member's own last message, and not ahead at
  all once the member has disproved one. A false rumour lasts until the next direct contact: dead
  members are probed at least every `RETRY_MAX_S` until they are forgotten.
- A late `tick` means that this process was stalled. It counts against local health, not peers.

SWIM: Das, Gupta & Motivala, DSN 2002. Lifeguard: Dadgar, Phillips & Currey, arXiv:1707.00788.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from heapq import heapify, heappop, heappush

import numpy as np

from p2pfl.config import MembershipConfig
from p2pfl.core.events import MemberChanged
from p2pfl.core.membership.failure_detector import FailureDetector, ProbeRequest
from p2pfl.core.membership.members import (
    ALIVE,
    DEAD,
    MAX_RUMOUR_LEAD,
    SUSPECT,
    UNKNOWN,
    BroadcastQueue,
    Member,
    MemberTable,
    Version,
)
from p2pfl.core.wire.messages import Rumour, Status

JOIN_RUMOURS = 56
"""Rumours in the first message to a joining member; a message holds at most 64."""
JOINS_PER_INTERVAL = 4
"""Members per probe interval that get `JOIN_RUMOURS`; a simultaneous start does not need them."""
REFUSED_FACTOR = 0.5
"""Scales the suspicion timeout of a member whose host refuses connections."""

_RANK = {ALIVE: 0, SUSPECT: 1, DEAD: 2}


class Membership:
    """One node's view of the swarm's members.

    Args:
        me: this node's id.
        incarnation: how many times this node has been started.
        config: intervals, timeouts and multipliers.
        rng: source of randomness.
        max_peers: maximum size of the member table, dead members included; `keep` may exceed it.

    Attributes:
        refutation: this incarnation's refutation counter; every packet carries it.
        due: when `tick` has something to do; before that it returns at once.
        table: the members; others only read it, as caches do its `version`.
        live, alive, verified: see `MemberTable`.
        kept, banned: the ids given to `keep` and to `ban`.
        overflowed_at: when the table last lacked room and had no dead member to evict.
        on_ack: records a successful probe; the ack's header goes to `on_message`.
        on_nack: see `FailureDetector`.
        is_vouched_for: whether another member says that it hears from this one.
    """

    def __init__(
        self,
        me: str,
        incarnation: int,
        config: MembershipConfig,
        rng: np.random.Generator,
        *,
        max_peers: int,
    ) -> None:
        self.refutation, self.due = 0, -math.inf
        self._me, self._incarnation = me, incarnation
        self._config, self._max_peers = config, max_peers
        self.table = members = MemberTable(me)
        self._known = members.known
        self._detector = FailureDetector(members, config, rng)
        self._broadcasts = BroadcastQueue(members, config, rng)
        self._expiries: list[tuple[float, str]] = []
        self._changes: list[MemberChanged] = []
        self._expected_tick = math.inf
        self._stalled_s = 0.0
        self.banned: set[str] = set()
        self.kept: frozenset[str] = frozenset()
        self.overflowed_at = -math.inf
        self._leaving = False
        self._join_budget_due, self._join_budget = -math.inf, JOINS_PER_INTERVAL
        self.live, self.alive, self.verified = members.live, members.alive, members.verified
        self.on_ack = self._detector.on_ack
        self.on_nack = self._detector.on_nack
        self.is_vouched_for: Callable[[str], bool] = lambda _: False

    # --- input

    def on_message(
        self,
        node: str,
        addresses: tuple[str, ...],
        incarnation: int,
        refutation: int,
        own_steps: int,
        now: float,
        name: str = "",
    ) -> list[MemberChanged]:
        """Process the header of a request or reply from a member.

        A version older than its last message is ignored: the packet was delayed, or comes from an
        earlier incarnation.

        Args:
            addresses: where it was reached or claims to listen; empty for a relayed message.
        """
        member, version = self._known.get(node), (incarnation, refutation)
        if (
            member is not None
            and member.direct_version == version == member.version
            and member.status is ALIVE
        ):
            member.last_heard = now
            if own_steps > member.direct_steps:
                member.direct_steps = own_steps
                member.own_steps = max(member.own_steps, own_steps)
            for address in addresses:
                if address not in member.addresses:
                    member.add_addresses(addresses, best=True)
            return []
        if member is None:
            member = self._admit(node, addresses, now, is_direct=True) if addresses else None
        elif version < member.direct_version or (
            member.left and version == member.direct_version == member.version
        ):
            member = None
        if member is not None and (member.addresses or addresses):
            member.add_addresses(addresses, best=True)
            if member.name != name:
                self.table.set_name(member, name)
            self._apply_direct(member, version, own_steps, now)
        return self.changes()

    def on_failure(self, node: str, now: float, address: str | None = None) -> list[MemberChanged]:
        """Handle a request that failed at `address`: switch to the next one and probe the member.

        Only a failed probe turns to a lost address, since a model may just have been too slow.
        """
        member = self._known.get(node)
        if member is not None:
            if member.lost.isdisjoint(member.addresses[1:2]):
                member.rotate(address)
            if member.status is not DEAD:
                self._probe_now(node, now)
        return self.changes()

    def prefer(self, node: str, address: str) -> None:
        """Make the address at which a member has just replied its first."""
        if (member := self._known.get(node)) is not None:
            member.add_addresses((address,), best=True)

    def rank(self, node: str, addresses: tuple[str, ...], lost: frozenset[str]) -> None:
        """Put a member's measured addresses first, and note those that have stopped answering."""
        if (member := self._known.get(node)) is not None:
            member.add_addresses(addresses, best=True)
            member.lost = lost

    def ban(self, node: str, now: float) -> list[MemberChanged]:
        """Remove a member and ignore all further messages from it and rumours about it."""
        self.banned.add(node)
        if node in self._known:
            self._evict(node, now, "denied")
        return self.changes()

    def unban(self, node: str) -> None:
        """Take messages from a banned node again, and rumours about it."""
        self.banned.discard(node)

    def on_rumours(self, rumours: Iterable[Rumour], sender: str, now: float) -> list[MemberChanged]:
        """Merge rumours from `sender`, and refute those that accuse this node."""
        for rumour in rumours:
            if rumour.node == self._me:
                self._refute(rumour)
                continue
            member = self._known.get(rumour.node)
            if member is None and (rumour.addresses or rumour.status is DEAD):
                member = self._admit(rumour.node, rumour.addresses, now, is_direct=False)
            if member is not None and member.is_plausible(rumour):
                self._apply_rumour(member, rumour, sender, now)
        return self.changes()

    def keep(self, rumours: Sequence[Rumour], now: float) -> list[MemberChanged]:
        """Hold these members beside `max_peers` others until the next call; probe the unmet."""
        before, self.kept = self.kept, frozenset(rumour.node for rumour in rumours)
        for node in sorted(before - self.kept):
            if node in self._known and self._unkept_count() > self._max_peers:
                self._evict(node, now)
        changes = self.on_rumours(rumours, "", now)
        for node in sorted(self.kept.difference(self.verified())):
            self._probe_now(node, now)
        return changes

    # --- probing

    def tick(self, now: float, stalled_s: float = 0.0) -> list[ProbeRequest]:
        """Run the timers and return the probes to send; `changes` has the status changes.

        Args:
            stalled_s: for how long this node has not run so far; no deadline counts that time.
        """
        late_s = now - self._expected_tick if now >= self.due else 0.0
        if late_s > self._config.probe_interval_s:
            self._detector.on_stall()
            self._postpone(max(late_s, stalled_s - self._stalled_s))
        elif stalled_s > self._stalled_s:
            self._postpone(stalled_s - self._stalled_s)
        self._stalled_s = stalled_s
        if now < self.due:
            return []
        for target in self._detector.overdue(now):
            self._on_probe_failed(target, now)
        self._expire(now)
        probes = self._detector.poll(now)
        expiry = self._expiries[0][0] if self._expiries else math.inf
        self._expected_tick = self.due = min(self._detector.due(), expiry)
        return probes

    def on_timeout(self, target: str, now: float, *, is_gone: bool = False) -> list[MemberChanged]:
        """Record a failed probe. Indirect probes also expire without this call.

        Args:
            is_gone: the host refused a direct probe's connection, so no process listens there.
        """
        member = self._known.get(target)
        if member is not None:
            member.is_gone |= is_gone
        self._on_probe_failed(target, now)
        self.due = min(self.due, now)
        return self.changes()

    def changes(self) -> list[MemberChanged]:
        """Return and clear the status changes since the last call."""
        changes, self._changes = self._changes, []
        return changes

    # --- rumours

    def rumours_for(
        self, node: str, limit: int | None = None, *, is_brief: bool = False
    ) -> tuple[Rumour, ...]:
        """Return the rumours to piggyback for a member, starting with any that it must refute.

        Args:
            node: the recipient; empty if unknown. Each call counts as a transmission.
            limit: maximum number, by default `rumours_per_message`. A joining member gets
                `JOIN_RUMOURS` once.
            is_brief: give only news, as for the many small messages of a run by epochs.
        """
        limit = self._config.rumours_per_message if limit is None else limit
        rumours = [self._own_rumour()] if self._leaving else []
        recipient = self._known.get(node)
        if recipient is not None and (recipient.must_refute or recipient.status is not ALIVE):
            status = DEAD if recipient.status is DEAD else SUSPECT
            rumours.append(replace(recipient.rumour(), status=status))
        if recipient is not None and recipient.introductions:
            introduced = map(self.table.not_dead, recipient.introductions)
            rumours += [member.rumour() for member in introduced if member is not None]
            recipient.introductions = ()
        rumours += self._broadcasts.take(node, max(0, limit - len(rumours)), self._own_rumour)
        if len(rumours) < limit and not is_brief:
            rumours += self._broadcasts.round_robin(node, 1)
        if recipient is not None and recipient.is_new:
            recipient.is_new = False
            rumours += self._broadcasts.round_robin(node, JOIN_RUMOURS - len(rumours))
        return tuple(rumours)

    def introduce(self, nodes: Iterable[str], recipient: str) -> None:
        """Tell of these members in the next message to `recipient`; the newest that fit."""
        if (member := self._known.get(recipient)) is not None:
            newest = sorted(nodes, key=lambda node: -self._known[node].since)
            member.introductions = tuple(newest[: self._config.rumours_per_message])

    def leave(self) -> Rumour:
        """Stop refuting and return the leave rumour, which every later message carries first."""
        if not self._leaving:
            self._leaving = True
            self.refutation += 1
        return self._own_rumour()

    # --- queries

    def last_heard(self, node: str) -> float:
        """Return the time of a member's last message, or -inf if there was none."""
        member = self._known.get(node)
        return (
            -math.inf if member is None or member.direct_version == UNKNOWN else member.last_heard
        )

    def names(self) -> dict[str, str]:
        """Return the names of the other verified members, by id."""
        return {node: self._known[node].name for node in self.verified() if node != self._me}

    def members(self) -> tuple[Member, ...]:
        """Return copies of all entries, sorted by id."""
        return tuple(map(replace, self.entries()))

    def entries(self) -> Iterator[Member]:
        """Yield all entries, sorted by id; they must not be changed."""
        return map(self._known.__getitem__, sorted(self._known))

    def member(self, node: str) -> Member | None:
        """Return a member's entry, which must not be changed; None if it is unknown."""
        return self._known.get(node)

    @property
    def has_unreached(self) -> bool:
        """Whether a member is said to be alive, but has not replied to this node."""
        return any(
            member.never_replied or (member.direct_version == UNKNOWN and member.status is ALIVE)
            for member in self._known.values()
        )

    def status_of(self, node: str) -> Status | None:
        """Return a member's status, or None if it is unknown."""
        member = self._known.get(node)
        return None if member is None else member.status

    def steps_of(self, node: str) -> int:
        """Return a member's latest known count of local steps, or 0 if it is unknown."""
        member = self._known.get(node)
        return 0 if member is None else member.own_steps

    def addresses(self, node: str) -> tuple[str, ...]:
        """Return a member's addresses, best first; never empty for a live member."""
        member = self._known.get(node)
        return () if member is None else member.addresses

    # --- state transitions

    def _apply_direct(self, member: Member, version: Version, own_steps: int, now: float) -> None:
        """Update an entry from the member's own message."""
        before, was = member.version, member.status
        if version[0] < before[0] or (version < before and was is not ALIVE):
            member.version, member.max_lead = version, 0
        else:
            member.version = max(before, version)
            if version > member.direct_version:
                member.max_lead = MAX_RUMOUR_LEAD
        is_new_incarnation = version[0] > member.direct_version[0]
        member.own_steps = own_steps if is_new_incarnation else max(member.own_steps, own_steps)
        member.never_replied = False
        self.table.set_direct_version(member, version)
        member.direct_steps, member.last_heard = own_steps, now
        restarted = version[0] > before[0]
        if was is not ALIVE or restarted:
            reason = "met" if before == UNKNOWN else "restarted" if restarted else "heard"
            self._transition(member, ALIVE, reason, now)
        if was is DEAD or restarted:
            if now >= self._join_budget_due:
                self._join_budget_due = now + self._config.probe_interval_s
                self._join_budget = JOINS_PER_INTERVAL
            member.is_new = self._join_budget > 0
            self._join_budget -= member.is_new
        if version > before:
            member.must_refute = False
            self._broadcasts.add(member.node)
        elif was is not ALIVE:
            member.must_refute = True

    def _apply_rumour(self, member: Member, rumour: Rumour, sender: str, now: float) -> None:
        """Update an entry from a rumour that `sender` forwarded."""
        version = (rumour.incarnation, rumour.refutation)
        before, was, status = member.version, member.status, rumour.status
        if member.never_replied and version[0] == before[0] and self.is_vouched_for(member.node):
            member.own_steps = max(member.own_steps, rumour.own_steps)
        if (version, _RANK[status]) < (before, _RANK[was]):
            return
        restarted, steps = version[0] > before[0], rumour.own_steps
        if member.direct_version[0] == version[0]:
            steps = min(steps, member.direct_steps + MAX_RUMOUR_LEAD)
        member.own_steps = steps if restarted else max(member.own_steps, steps)
        if member.addresses != rumour.addresses:
            member.add_addresses(rumour.addresses, best=restarted)
        if version == before and status is was:
            if was is SUSPECT:
                self._add_suspicion(member, sender, now)
            return
        if status is not DEAD and (member.never_replied or not member.addresses):
            return
        member.version = version
        if sender == member.node:
            self.table.set_direct_version(member, version)
        if status is ALIVE:
            member.must_refute = False
            if was is not ALIVE or restarted:
                self._transition(member, ALIVE, "rumour", now)
            self._broadcasts.add(member.node)
        elif status is SUSPECT:
            self._transition(member, SUSPECT, f"suspected by {sender}", now)
            self._add_suspicion(member, sender, now)
            self._probe_now(member.node, now)
        elif was is not DEAD and self._was_heard_recently(member, sender, before, now):
            if was is ALIVE:
                self._transition(member, SUSPECT, f"dead to {sender}", now)
            self._expire_at(member, now + self._suspicion_s())
            self._probe_now(member.node, now)
        else:
            left = not rumour.addresses
            if was is not DEAD or left != member.left or before == UNKNOWN:
                reason = "left" if left else "rumour"
                self._transition(member, DEAD, reason, now, left=left)
            self._broadcasts.add(member.node)

    def _was_heard_recently(self, member: Member, sender: str, before: Version, now: float) -> bool:
        """Whether a rumour of death conflicts with a message within the suspicion timeout.

        A leave rumour from the member itself is always accepted; a forwarded one may be forged.
        """
        is_first_hand = member.direct_version == member.version == before
        return (
            is_first_hand
            and sender != member.node
            and now - member.last_heard < self._suspicion_s()
        )

    def _refute(self, rumour: Rumour) -> None:
        """Refute a rumour that this incarnation is suspect or dead."""
        if rumour.incarnation != self._incarnation or rumour.status is ALIVE:
            return
        if 0 <= rumour.refutation - self.refutation <= MAX_RUMOUR_LEAD and not self._leaving:
            self.refutation = rumour.refutation + 1
            self._detector.degrade_health()
            self._broadcasts.add(self._me)

    def _transition(
        self, member: Member, status: Status, reason: str, now: float, *, left: bool = False
    ) -> None:
        was_dead = member.status is DEAD
        member.left = left
        if status is ALIVE:
            member.is_gone = False
        self.table.set_status(member, status, now)
        self._broadcasts.remove(member.node)
        if status is DEAD:
            self._detector.schedule_retry(member, now)
            self.due = min(self.due, member.due)
        elif was_dead:
            self._detector.add_member(member.node)
            if member.direct_version == UNKNOWN and self._detector.is_idle:
                self._probe_now(member.node, now)
        self._changes.append(
            MemberChanged(now, member.node, status.value, member.incarnation, reason)
        )

    def _admit(
        self, node: str, addresses: tuple[str, ...], now: float, *, is_direct: bool
    ) -> Member | None:
        """Add an unknown member if there is room.

        A full table evicts its oldest dead member; on direct contact also an unverified one.
        """
        if node == self._me or node in self.banned:
            return None
        if node not in self.kept and self._unkept_count() >= self._max_peers:
            evicted = next((dead for dead in self.table.dead if dead not in self.kept), None)
            if evicted is None:
                self.overflowed_at = now
            if evicted is None and is_direct:
                unmet = (m.node for m in self._known.values() if m.direct_version == UNKNOWN)
                evicted = next((other for other in unmet if other not in self.kept), None)
            if evicted is None:
                return None
            self._evict(evicted, now)
        return self.table.admit(node, addresses, now)

    def _unkept_count(self) -> int:
        return len(self._known) - (len(self._known.keys() & self.kept) if self.kept else 0)

    def _evict(self, node: str, now: float, reason: str = "made room") -> None:
        if self._known[node].status is not DEAD:
            self._transition(self._known[node], DEAD, reason, now)
        self._forget(node)

    def _forget(self, node: str) -> None:
        self.table.forget(node)
        self._broadcasts.remove(node)

    # --- suspicion

    def _suspicion_s(self) -> float:
        """Return the minimum suspicion timeout: mult x max(1, log10(n + 1)) probe intervals."""
        scale = max(1.0, math.log10(self.table.live_count + 1))
        return self._config.suspicion_mult * scale * self._config.probe_interval_s

    def _add_suspicion(self, member: Member, accuser: str, now: float) -> None:
        """Count a suspicion (Lifeguard, LHA-Suspicion).

        With c of k expected confirmations, the timeout is max - (max - min) log(c+1) / log(k+1). A
        refused connection rules out loss and slowness, so only a restart is worth waiting for and
        the timeout is scaled by `REFUSED_FACTOR`.
        """
        expected = max(0, round(self._config.suspicion_mult) - 2)
        if self.table.live_count - 2 < expected:
            expected = 0
        is_enough = len(member.accusers) > expected
        if accuser in member.accusers or (is_enough and accuser != self._me):
            return
        member.accusers += (accuser,)
        confirmed = len(member.accusers) - 1
        least = self._suspicion_s() * (REFUSED_FACTOR if member.is_gone else 1.0)
        most = least * max(1.0, self._config.suspicion_max_mult)
        share = min(1.0, math.log(confirmed + 1) / math.log(expected + 1)) if expected else 1.0
        self._expire_at(member, member.since + most - share * (most - least))
        if accuser == self._me or confirmed >= expected:
            self._broadcasts.add(member.node)

    def _on_probe_failed(self, target: str, now: float) -> None:
        if self._detector.on_timeout(target, now):
            member = self._known[target]
            is_vouched_for = self.is_vouched_for(target)
            if member.direct_version == UNKNOWN or is_vouched_for:
                member.never_replied = True
                self._transition(member, DEAD, "never answered", now)
                if is_vouched_for:
                    self._changes.pop()  # it is only out of reach, and shown as alive
                return
            if member.status is ALIVE:
                self._transition(member, SUSPECT, "no answer", now)
            self._add_suspicion(member, self._me, now)

    def _expire_at(self, member: Member, at: float) -> None:
        if at < member.due:
            member.due = at
            heappush(self._expiries, (at, member.node))
            self.due = min(self.due, at)

    def _expire(self, now: float) -> None:
        while self._expiries and self._expiries[0][0] <= now:
            at, node = heappop(self._expiries)
            member = self._known.get(node)
            if member is not None and member.status is SUSPECT and member.due == at:
                self._transition(member, DEAD, "suspicion confirmed", now)
                self._broadcasts.add(node)

    def _postpone(self, late_s: float) -> None:
        """Extend all probes and suspicions by the time for which this process was stalled."""
        self._detector.postpone(late_s)
        suspects = [m for m in self._known.values() if m.status is SUSPECT]
        for member in suspects:
            member.since += late_s
            member.due += late_s
        self._expiries = [(member.due, member.node) for member in suspects]
        heapify(self._expiries)

    def _probe_now(self, node: str, now: float) -> None:
        self._detector.probe_now(node)
        self.due = min(self.due, now)

    def _own_rumour(self) -> Rumour:
        status = DEAD if self._leaving else ALIVE
        return Rumour(self._me, (), status, self._incarnation, self.refutation)
