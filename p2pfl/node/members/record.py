"""A node's one record of who trains in its swarm, and who is away. It does no I/O.

    training   it is here, and its count of steps grows at its usual pace
    away       the failure detector misses it, it says that it is paused, it is far below its own
               usual pace (`core/exchange/step_counts.py`), or it has taken no step that counts
               while this node trained for `STALLED_S`; in a shorter break, or while it only lags,
               it is neither training nor away
    given up   it has been away for `GIVEN_UP_S`, or a newcomer has replaced it (`namesakes.py`)
    excluded   it is denied, revoked or retired (`decisions.py`); like given up meanwhile. One that
               is locked out is excluded too, but also counts as away, so its classes are kept

One that is away stays so until it trains. Silence alone says nothing, in a large swarm or on a
slow line. In gossip each checkpoint has the record, and peers tell each other who is away.

Gossip reads it to choose what to serve and to teach (`absence/`). Sealing asks it who is excluded;
who must sign is a matter of the sites' statements (`results/seals/rules/attendance.py`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import NamedTuple

from p2pfl.core.exchange.step_counts import StepCounts
from p2pfl.core.membership.peer_table import Peer, PeerTable
from p2pfl.core.results.node_state import Denial, KnownMember, Retirement
from p2pfl.core.results.provenance import DAY_S, Provenance
from p2pfl.node.members.namesakes import replaced_members

GIVEN_UP_S = 7 * DAY_S
"""So long are a member's classes kept. Serving waits a day, which would not outlast a weekend."""
STALLED_S = 30.0
PATIENCE = 3
"""What a member has done once, to pause or to stay away, may next take so many times as long."""
QUORUM = 0.9
"""More than this share must take part: in a swarm of up to ten, everybody."""
RETIRED_EXTENSION, DENIED_EXTENSION = "retired", "denied"
"""Carry a record's retirements and denials in packets."""
_FINDING_S = 3.0
"""After a restart, a node has so long to find those who were here, before they count as away."""
_PAUSE_MIN_S = 0.3
_PAUSE_KEPT = 0.8
_CHANGES_KEPT = 64


def is_quorum(taking_part: int, members: int) -> bool:
    """Return whether so many stand for a swarm: for the model that it serves, and for a seal."""
    return taking_part > QUORUM * members


class MemberChange(NamedTuple):
    """A member has joined, or else it has left."""

    at: float
    node: str
    name: str
    has_joined: bool


class Advance(NamedTuple):
    """A member's count of steps has changed from `before`, which is None if it is new here.

    `left_at` is the time of that count, if the member has been missed since.
    """

    peer: Peer
    before: int | None
    left_at: float | None


@dataclass(slots=True)
class RecordedMember:
    """What is known of one node.

    Attributes:
        steps, counted_at: its latest count, and when that arrived.
        pause_s: the longest recent time between two of its counts.
        was_missed: since its latest count, or it has not told one yet.
        joined_at: when it was first seen to train; None if it has not trained in this run.
        trained_at, date: when it last did, in monotonic and in Unix seconds.
        expected_until: it is not away before this time.
        stated: its latest extension `classes`; see `absence/absences.py`. This node has one too.
        paused_in: the incarnation that has said that it is paused.
        told_beside: those who were here when a peer told of its absence, so none has replaced it.
        can_seal: its latest packet has said so.
    """

    name: str
    counted_at: float
    steps: int = 0
    pause_s: float = _PAUSE_MIN_S
    was_missed: bool = True
    joined_at: float | None = None
    trained_at: float = -math.inf
    date: float = 0.0
    expected_until: float = -math.inf
    stated: bytes = b""
    paused_in: int | None = None
    is_given_up: bool = False
    told_beside: Container[str] = ()
    can_seal: bool = False


class MemberRecord:
    """Follows a node's peers, and that node itself; all sets hold ids, as of `observe`.

    Args:
        is_banned: returns whether a node is denied or revoked.
        limit: how many are remembered after the failure detector has forgotten them.

    Attributes:
        here: those that the failure detector does not miss.
        lagging: those whose latest steps are too few to count.
        present, away: the peers that have trained in this run, and are not given up.
        excluded: the members for which `is_excluded` holds.
        locked_out: returns the ids to which the swarm's key is refused.
        retirements, denials: the latest of each member, by id; see `decision_table.py`.
        changes: the latest joins and departures, oldest first.
        has_grown: a member has just joined.
        crowded_out: those for which a full table of peers has just had no room; they may be alive.
    """

    def __init__(
        self, me: str, peers: PeerTable, is_banned: Callable[[str], bool], limit: int, now: float
    ) -> None:
        self.me, self._is_banned = me, is_banned
        self.known = {me: RecordedMember("", now)}
        self.here = {me}
        self.training: set[str] = set()
        self.lagging: Collection[str] = ()
        self.present: set[str] = set()
        self.away: set[str] = set()
        self.excluded: tuple[str, ...] = ()
        self.locked_out: Callable[[], Collection[str]] = tuple
        self.retirements: dict[str, Retirement] = {}
        self.denials: dict[str, Denial] = {}
        self.changes: deque[MemberChange] = deque(maxlen=_CHANGES_KEPT)
        self.has_grown = False
        self.crowded_out: set[str] = set()
        self.run = 1
        self._peers = peers
        self._limit = limit
        self._began_at = now
        self._is_live: dict[str, bool] = {}
        self._stalled_before = -math.inf
        self._usual_speeds: Mapping[str, float] = {}  # of the slow

    def member(self, node: str) -> RecordedMember:
        """Return the entry of a node, which may be a new one."""
        return self.known.get(node) or self.known.setdefault(
            node, RecordedMember("", self._began_at)
        )

    def retired(self) -> dict[str, str]:
        """Return the names by id of the retired; one that seems to be here is still waited for."""
        standing = (one for one in self.retirements.values() if not one.has_returned)
        return {one.node: one.name for one in standing if one.node not in self.here}

    def denied(self) -> dict[str, Denial]:
        """Return the denials that are in force, by id."""
        return {node: one for node, one in self.denials.items() if not one.is_lifted}

    def is_slow(self, node: str) -> bool:
        """Return whether a member is far below its usual pace, or was so when it last trained."""
        return node in self._usual_speeds

    def is_excluded(self, node: str) -> bool:
        """Return whether nobody is to wait for a node, since it may no longer take part."""
        return node in self.locked_out() or self._is_dropped(node)

    def _is_dropped(self, node: str) -> bool:
        """Return whether nothing of a node is kept, since it is denied, revoked or retired."""
        retirement = self.retirements.get(node)
        if retirement is not None and not retirement.has_returned and node not in self.here:
            return True
        return self._is_banned(node)

    def observe(
        self,
        peers: Sequence[Peer],
        now: float,
        today: float,
        idle: Container[str] = (),
        paces: StepCounts | None = None,
    ) -> list[Advance]:
        """Take the counts of all known nodes, this one included, and return those that are news.

        Args:
            idle: those whose learning rate is too low for their steps to count.
            paces: says who lags, whose steps do not count either, and who is slow.
        """
        if paces is not None:
            self.lagging, self._usual_speeds = paces.lagging, paces.usual_speeds()
        self.here, self.training, advances = self._peers.unsuspected(), set(), []
        self.has_grown = False
        for peer in peers:
            node = peer.node
            one = self.known.get(node) or self.member(node)
            is_rumour = peer.name == node[:8]  # which has the id for a name
            if peer.name != one.name and not (is_rumour and one.name):
                self._rename(node, peer.name)
            counts = node in self.here and node not in idle and node not in self.lagging
            if peer.steps and peer.steps != one.steps:
                advances.append(self._count(peer, one, now))
                if counts:
                    self._on_trained(node, one, now, today)
            due = one.counted_at + PATIENCE * one.pause_s
            is_late = now > due and (node == self.me or self._peers.heard_at(node, now) > due)
            if counts and one.steps and not is_late:
                self.training.add(node)
            one.was_missed |= node not in self.here
            if peer.is_member != self._is_live.get(node, node == self.me):
                self.changes.append(MemberChange(now, node, one.name, peer.is_member))
                self.has_grown |= peer.is_member
        was_live, self._is_live = self._is_live, {peer.node: peer.is_member for peer in peers}
        self._forget(was_live)
        self._call_roll(now)
        return advances

    def _rename(self, node: str, name: str) -> None:
        """A member may join by rumour, before its name is known."""
        self.known[node].name = name
        for place, change in enumerate(list(self.changes)):
            if change.node == node:
                self.changes[place] = change._replace(name=name)

    def _count(self, peer: Peer, one: RecordedMember, now: float) -> Advance:
        before = one.steps if peer.node in self._is_live else None
        advance = Advance(peer, before, one.counted_at if one.was_missed else None)
        if not one.was_missed:
            one.pause_s = max(now - one.counted_at, _PAUSE_KEPT * one.pause_s, _PAUSE_MIN_S)
        one.steps, one.counted_at, one.was_missed = peer.steps, now, False
        return advance

    def _on_trained(self, node: str, one: RecordedMember, now: float, today: float) -> None:
        if node == self.me:  # after a common rest, a peer has until this node's second cycle
            self._stalled_before = one.trained_at - STALLED_S
        if one.joined_at is None:
            one.joined_at = now
        one.trained_at, one.date = now, today
        one.expected_until, one.is_given_up = -math.inf, False

    def _forget(self, was_live: Mapping[str, bool]) -> None:
        known, self.crowded_out = self.known, set()
        gone = sorted(known.keys() - self._is_live, key=self._worth_remembering)
        for place, node in enumerate(reversed(gone)):
            was_here = was_live.get(node) or known[node].expected_until > -math.inf
            if was_here and len(self._is_live) >= self._limit and not self._is_banned(node):
                self.crowded_out.add(node)
            if node in self.crowded_out or not self._is_kept(node) or place >= self._limit:
                del known[node]

    def _worth_remembering(self, node: str) -> tuple[bool, float, str]:
        """Order the members so that a full record keeps those that it waits for."""
        one = self.known[node]
        is_awaited = one.joined_at is not None and not (one.is_given_up or self._is_dropped(node))
        return is_awaited, one.trained_at, node

    def _is_kept(self, node: str) -> bool:
        """A denied node stays known in later runs, since `--deny` may give its name."""
        return self.known[node].joined_at is not None or self._is_banned(node)

    def _call_roll(self, now: float) -> None:
        was_away, self.present, self.away = self.away, set(), set()
        gone = self.known.keys() - self.here
        self.excluded = tuple(sorted(filter(self.is_excluded, gone)))
        known = self.known
        for node, one in known.items():
            if node == self.me or one.joined_at is None or one.is_given_up:
                continue
            is_gone = node not in self.here and now > one.expected_until
            must_train = node in was_away or one.trained_at < self._stalled_before
            is_stalled = must_train and node not in self.training
            if not (
                is_gone or is_stalled or node in self._usual_speeds or one.paused_in is not None
            ):
                self.present.add(node)
            elif now - one.trained_at > GIVEN_UP_S:
                one.is_given_up = True
            elif not self._is_dropped(node):
                self.away.add(node)
        if self.away:
            self._give_up_replaced()

    def _give_up_replaced(self) -> None:
        known = self.known
        absent = {node: known[node].name for node in self.away - self.here}
        # after a restart, those who were here have a moment to be found
        present = {node: known[node].name for node in (self.here & known.keys()) | self.present}
        for node in replaced_members(
            absent, present, were_together=self._were_together, levels_of=self.levels_of
        ):
            known[node].is_given_up = True
            self.away.remove(node)

    def _were_together(self, first: str, second: str) -> bool:
        one, other = self.known[first], self.known[second]
        if one.joined_at is None or other.joined_at is None:  # a newcomer has yet to train
            return True
        if first in other.told_beside or second in one.told_beside:
            return True
        return max(one.joined_at, other.joined_at) <= min(one.trained_at, other.trained_at)

    def levels_of(self, node: str) -> bytes | None:
        """Return the bit length of a member's count of each class; see `replaced_members`."""
        stated = self.known[node].stated if node in self.known else b""
        if not stated and node in self._peers.reachability.indirect:
            return None
        return stated[1 : 1 + len(stated) // 2]

    def silent(self) -> list[str]:
        """Return those that have trained, and have lately gone without a goodbye."""
        gone = (node for node in self._is_live if node not in self.here)
        return [node for node in gone if self.known[node].steps and not self._peers.has_left(node)]

    @property
    def has_company(self) -> bool:
        """Whether another member is here that has ever trained."""
        others = (node for node, one in self.known.items() if one.steps and node != self.me)
        return any(map(self._peers.is_member, others))

    def on_run(self, number: int) -> None:
        """Take the number of the node's run; whoever has withdrawn is no member of the next."""
        if number != self.run:
            self.run, self.present, self.away = number, set(), set()
            for one in self.known.values():
                one.joined_at = None

    def on_told(self, node: str, name: str, trained_at: float, date: float, stated: bytes) -> None:
        """Take what a peer knows of an absent member, which revives none that is given up."""
        if node in self.here:
            return
        # members that are given up make room, since they are forgotten first
        if node not in self.known and self._count_current() >= self._limit:
            return
        one = self.member(node)
        if one.name in ("", node[:8]):
            one.name = name
        if one.joined_at is None:
            one.joined_at, one.trained_at = -math.inf, trained_at
            one.told_beside = set(self._peers.present()) - {self.me}
        one.date = max(one.date, date)
        # either of the two may have slept while the member got a new class
        one.stated = bytes(map(max, zip_longest(one.stated, stated, fillvalue=0)))

    def _count_current(self) -> int:
        return sum(not one.is_given_up for one in self.known.values())

    def saved(self, layout: str, now: float) -> tuple[KnownMember, ...]:
        """Return what a restart must know; `layout` identifies the model's classes."""
        return tuple(
            KnownMember(
                node=node,
                name=one.name,
                away_s=min(now - one.trained_at, 2 * GIVEN_UP_S),
                layout=layout,
                stated=one.stated.hex(),
                date=one.date,
                was_present=node in self.present,
                is_given_up=one.is_given_up or one.joined_at is None,
                can_seal=one.can_seal,
                usual_speed=self._usual_speeds.get(node, 0.0),
            )
            for node, one in self.known.items()
            if self._is_kept(node) and node != self.me
        )

    def restore(self, saved: Provenance, layouts: Container[str], now: float) -> None:
        """Continue from a checkpoint; the time for which the node was off does not count.

        Args:
            layouts: those of `saved` under which a member's counts are of the present classes.
        """
        self.run, self.excluded = saved.run, saved.node_state.excluded
        self.retirements = {one.node: one for one in saved.node_state.retirements}
        self.denials = {one.node: one for one in saved.node_state.denials}
        if saved.node_state.members:  # so it is no newcomer, and takes nobody's name
            self.known[self.me].joined_at = -math.inf
        for kept in saved.node_state.members:
            one = self.member(kept.node)
            one.name, one.joined_at, one.trained_at = kept.name, -math.inf, now - kept.away_s
            one.date, one.is_given_up = kept.date or saved.date - kept.away_s, kept.is_given_up
            one.stated = bytes.fromhex(kept.stated) if kept.layout in layouts else b""
            one.can_seal = kept.can_seal
            if kept.was_present and not self.is_excluded(kept.node):
                one.expected_until = now + _FINDING_S
