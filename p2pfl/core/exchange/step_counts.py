"""Measures how fast the members train, and how far this node is ahead of each.

Every release states its count of steps in packets and rumours, so nothing is sent for this. It is
the one measure of speed: the shares in the status, the warnings, waiting, and who is away since it
has slowed down all read it.

A device that swaps or runs a backup stays connected and takes a few steps, too few to stop the
others forgetting its data. So each of its counts of steps is held against a quarter of its usual
speed, and what it falls short by is summed, as in Page's CUSUM test (Biometrika, 1954):

    shortfall = max(shortfall + seconds / 4 - steps / usual speed, 0)

A member *lags* while it has a shortfall, and the model of that time may already lack its data. It
is *slow* once the shortfall is as large as after standing still for three of its usual gaps (five
seconds at least), and until it has made that up against half of its usual speed. That takes two
late counts, since a single one follows any pause, such as a restart or a loop's validation. One
that was always slow has no shortfall.

The usual speed counts only up to the observer's own. A fast device that falls to the others' speed,
or waits for them, still holds its own against them.

A node that waits bounds its lead in steps, as in stale synchronous parallel training. It does not
match the members' speeds: two nodes that did so would keep each other slow after the slow member
has left. What a member's silence does depends on how long its count has stood still:

    a few of its usual gaps    the node waits
    up to `BREAK_S`            the node goes on at the member's speed, since that may be evaluating
    longer                     the member holds nobody back, and its speed is measured anew
"""

from __future__ import annotations

import math
from collections.abc import KeysView, Mapping
from dataclasses import dataclass
from statistics import median_low

from p2pfl.core.limits import put_bounded

BREAK_S = 60.0
_PATIENCE_GAPS = 3
"""A count is overdue after so many of its usual gaps, and `_PATIENCE_MIN_S`."""
_PATIENCE_MIN_S = 5.0
_GAPS_KEPT = 5
"""Their median counts, so that one stall does not lengthen the wait in the next."""
_MEMORY_S = 60.0
"""The time constant of the mean speed."""
_OBSERVED_EVERY_S = 1.0
"""A node that runs observes more often than this."""
SLOW_SHARE, _BACK_SHARE = 0.25, 0.5
SLOW_FOR_GOOD_S = 86_400.0
"""After so long, the lower speed is a member's usual one; a backup is over sooner."""


@dataclass(slots=True)
class _Counter:
    """One member's count of steps.

    Attributes:
        changed_at: when the count last grew; minus infinity if it has not yet.
        gaps: the latest times between two changes.
        steps, seconds: sums that decay alike.
        speed: their ratio, once there is a gap.
        lead: the steps that this node has taken beyond the member's, since it was last behind.
        lead_max: covers the steps of which the news is under way. It never shrinks, or two nodes
            could each be too far ahead of the other.
    """

    count: int
    changed_at: float = -math.inf
    gaps: tuple[float, ...] = ()
    patience_s: float = 0.0
    steps: float = 0.0
    seconds: float = 0.0
    speed: float = 0.0
    lead: int = 0
    lead_max: int = 0

    @property
    def is_measured(self) -> bool:
        """Whether the speed rests on enough counts to be called usual."""
        return len(self.gaps) >= _PATIENCE_GAPS and self.seconds >= _PATIENCE_MIN_S

    def is_leap(self, count: int, gap_s: float) -> bool:
        """Whether this count would double the mean, as when the own clock has stood still."""
        steps = count - self.count
        return (
            steps > self.steps and self.is_measured and steps > self.steps + 2 * self.speed * gap_s
        )

    def advance(self, count: int, now: float) -> None:
        """Take a higher count."""
        steps = count - self.count
        gap_s = now - self.changed_at
        decay = math.exp(-gap_s / _MEMORY_S)
        self.count = count
        self.changed_at = now
        self.steps = decay * self.steps + steps
        self.seconds = decay * self.seconds + gap_s
        self.speed = self.steps / self.seconds
        self.gaps = (*self.gaps, gap_s)[-_GAPS_KEPT:]
        self.patience_s = max(_PATIENCE_GAPS * median_low(self.gaps), _PATIENCE_MIN_S)
        # what this node did while the count was overdue is not held against it
        self.lead = max(min(self.lead, self.lead_max) - steps, 0)
        self.lead_max = max(self.lead_max, math.ceil(self.speed * self.patience_s))

    def room(self, now: float, rest_s: float) -> int:
        """Return how many more steps this node may take."""
        overdue_s = max(now - self.changed_at - self.patience_s - rest_s, 0.0)
        return max(self.lead_max + int(self.speed * overdue_s) - self.lead, 0)


@dataclass(slots=True)
class UsualPace:
    """One member's pace.

    Attributes:
        speed: its mean steps a second when it last kept pace; 0 until that is measured.
        patience_s: how long it may stand still; several of the usual gaps between its counts.
        shortfall_s: in seconds of its usual training.
        slow_since: when it became slow; infinity unless it is.
        count, counted_at: its latest count that was judged, and the observer's running time then.
        heard_at: when that was.
    """

    speed: float = 0.0
    patience_s: float = 0.0
    shortfall_s: float = 0.0
    slow_since: float = math.inf
    count: float = math.inf
    counted_at: float = 0.0
    heard_at: float = -math.inf

    @property
    def is_slow(self) -> bool:
        """Whether it counts as away."""
        return self.slow_since < math.inf

    def judge(self, count: int, running_s: float, speed_max: float, now: float) -> None:
        """Take a count; one that a crash has set back only begins a new measurement.

        Args:
            running_s: for how long the observer has itself kept pace; other time is no evidence.
            speed_max: the observer's own speed.
        """
        steps, seconds = count - self.count, running_s - self.counted_at
        self.count, self.counted_at, self.heard_at = count, running_s, now
        if steps < 0 or not self.speed:
            return
        expected_s = (_BACK_SHARE if self.is_slow else SLOW_SHARE) * seconds
        limit_s = SLOW_SHARE * self.patience_s
        trained_s = steps / min(self.speed, speed_max)
        has_lagged = self.shortfall_s > 0
        self.shortfall_s = min(max(self.shortfall_s + expected_s - trained_s, 0), limit_s)
        if now - self.slow_since > SLOW_FOR_GOOD_S:
            self.speed = self.shortfall_s = 0.0
        if not self.shortfall_s:
            self.slow_since = math.inf
        elif has_lagged and self.shortfall_s == limit_s:
            self.slow_since = min(self.slow_since, now)

    def begin_slow(self, speed: float, patience_s: float, now: float) -> None:
        """Take the usual speed of a member that was slow before the observer's restart."""
        self.speed, self.patience_s, self.slow_since = speed, patience_s, now
        self.shortfall_s = SLOW_SHARE * patience_s


class StepCounts:
    """Follows the counts of the members that train, and that of this node, `me`.

    Args:
        limit: how many members are remembered, also while they are gone.

    Attributes:
        lagging, slow: the peers that are so, whether or not they are here.
        standing: the members that are here, and in a break.
    """

    def __init__(self, me: str, limit: int = 1024) -> None:
        self.lagging: set[str] = set()
        self.slow: set[str] = set()
        self.standing: set[str] = set()
        self._me = me
        self._limit = limit
        self._counters: dict[str, _Counter] = {}
        self._paces: dict[str, UsualPace] = {}
        self._stepping: dict[str, _Counter] = {}
        self._own_steps = 0
        self._observed_at = -math.inf
        self._running_s = self._earned_s = self._own_speed = 0.0

    def observe(self, own_steps: int, counts: Mapping[str, int], now: float, rest_s: float) -> None:
        """Take the present counts; the members that are not among them are gone for now.

        Args:
            counts: by id, with this node's if it trains.
            rest_s: the pause between all members' cycles while the swarm rests.
        """
        taken = own_steps - self._own_steps
        self._own_steps = own_steps
        self._stepping, self.standing = {}, set()
        for member, count in counts.items():
            counter = known = self._counters.get(member)
            if counter is None or count < counter.count:  # a crash sets a count back
                counter = _Counter(count)
            counter.lead += taken
            if count > counter.count and (gap_s := now - counter.changed_at) > 0:
                if gap_s > BREAK_S + rest_s or counter.is_leap(count, gap_s):
                    counter = _Counter(count, now)  # a break says nothing of its speed
                else:
                    counter.advance(count, now)
            if counter is not known:
                put_bounded(self._counters, member, counter, self._limit)
            if BREAK_S + rest_s < now - counter.changed_at < math.inf:
                self.standing.add(member)
            elif counter.gaps:
                self._stepping[member] = counter
        own = self._stepping.get(self._me)
        self._own_speed = own.speed if own else 0.0
        if own:
            most_s = max(_PATIENCE_GAPS * own.gaps[-1], _OBSERVED_EVERY_S)
            self._earned_s = min(self._earned_s + taken / self._own_speed, most_s, own.patience_s)
        else:
            self._earned_s = _OBSERVED_EVERY_S

    def judge(self, first_hand: Mapping[str, int], now: float, *, is_paced: bool) -> None:
        """Find who lags and who is slow, after `observe`.

        A peer's time passes only as far as this node has taken its own usual steps. So a node that
        has slept or is starved itself judges nobody.

        Args:
            first_hand: the peers' latest counts, without rumours that may be old.
            is_paced: the members train below their speed on purpose, so nobody falls short.
        """
        passed_s = 0.0 if is_paced else min(now - self._observed_at, self._earned_s)
        self._observed_at = now
        self._running_s += passed_s
        self._earned_s -= passed_s
        for peer, count in first_hand.items():
            pace = self._paces.get(peer) or self._new_pace(peer)
            if count != pace.count:
                self._judge(peer, pace, count, now)

    def _judge(self, peer: str, pace: UsualPace, count: int, now: float) -> None:
        pace.judge(count, self._running_s, self._own_speed or self._slowest_beside(peer), now)
        counter = self._stepping.get(peer)
        if pace.shortfall_s:
            self.lagging.add(peer)
            if pace.is_slow:
                self.slow.add(peer)
            return
        if counter is not None and peer in self.slow and pace.speed:
            # that spell says nothing of its speed
            counter.speed, counter.steps = pace.speed, pace.speed * counter.seconds
        elif counter is not None and counter.is_measured:
            pace.speed, pace.patience_s = counter.speed, counter.patience_s
        self.lagging.discard(peer)
        self.slow.discard(peer)

    def _slowest_beside(self, peer: str) -> float:
        """Return the speed that stands for this node's own, if it does not train."""
        others = (one.speed for member, one in self._stepping.items() if member != peer)
        return min(others, default=math.inf)

    def _new_pace(self, peer: str) -> UsualPace:
        put_bounded(self._paces, peer, UsualPace(), self._limit)
        self.lagging &= self._paces.keys()
        self.slow &= self._paces.keys()
        return self._paces[peer]

    def forget_pace(self, peer: str) -> None:
        """Drop what is known of a peer's pace, so that it neither lags nor is slow."""
        self._paces.pop(peer, None)
        self.lagging.discard(peer)
        self.slow.discard(peer)

    def usual_speeds(self) -> dict[str, float]:
        """Return the usual steps a second of the slow peers, which a restart must know."""
        return {peer: self._paces[peer].speed for peer in self.slow}

    def restore(self, usual_speeds: Mapping[str, float], now: float) -> None:
        """Continue from what `usual_speeds` has returned."""
        for peer, speed in usual_speeds.items():
            self._new_pace(peer).begin_slow(speed, _PATIENCE_MIN_S, now)
            self.lagging.add(peer)
            self.slow.add(peer)

    def long_slow(self, now: float) -> set[str]:
        """Return the slow peers, without those that may just have come back from an absence."""
        paces = self._paces
        return {peer for peer in self.slow if now - paces[peer].slow_since > paces[peer].patience_s}

    def has_stepped_lately(self, member: str, now: float) -> bool:
        """Return whether a peer's count has changed within `BREAK_S`, here or not."""
        return member in self._paces and now - self._paces[member].heard_at <= BREAK_S

    def known_peers(self) -> KeysView[str]:
        """Return the ids of all peers whose counts have been judged."""
        return self._paces.keys()

    def counts(self) -> dict[str, int]:
        """Return the counts of all that are not in a break."""
        return {member: counter.count for member, counter in self._stepping.items()}

    def speeds(self) -> dict[str, float]:
        """Return the steps a second of all that are not in a break."""
        return {member: counter.speed for member, counter in self._stepping.items()}

    def usual(self) -> dict[str, float]:
        """As `speeds`, without those that are slow or have had too few counts."""
        return {
            member: counter.speed
            for member, counter in self._stepping.items()
            if counter.is_measured and member not in self.slow
        }

    def steps_per_count(self, member: str) -> float:
        """Return by how much the count of a member of `speeds` usually grows at once."""
        counter = self._stepping[member]
        return counter.speed * median_low(counter.gaps)

    def room(self, now: float, rest_s: float) -> dict[str, int]:
        """Return how many more steps this node may take beside each peer that it waits for."""
        return {
            member: counter.room(now, rest_s)
            for member, counter in self._stepping.items()
            if member != self._me and member not in self.slow
        }
