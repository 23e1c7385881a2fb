"""Unequal speeds in gossip, where a member's data count in proportion to its steps.

A node says how much each member really counts, and warns of one that counts far too little, or has
fallen far below its own usual pace. With `train.wait_for_slow` it waits for the slowest member. No
update is ever weighted by speed.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from p2pfl.core.exchange.step_counts import BREAK_S, StepCounts
from p2pfl.core.results.node_state import KnownMember
from p2pfl.core.update.rest import QUIET_S
from p2pfl.core.wire.capabilities import COMMON_END, EARLIER_EPOCHS
from p2pfl.node import weighting

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_TOO_LITTLE = 0.25
"""A member that counts under this part of its intended share is warned of."""
_WINDOW_S = 15.0
"""It must do so in two windows of this length in a row."""
_SET_STEPS = COMMON_END | EARLIER_EPOCHS
"""The run of such a trainer sets its steps."""


class _Speed(NamedTuple):
    """The lower and the higher of a member's mean speed and that of the latest window.

    The mean is too high for minutes after a node has begun to wait, and a window may fall between
    two steps.
    """

    low: float
    high: float


class Speeds:
    """One node's view of the members' speeds.

    Args:
        known: the members of the checkpoint that the node starts from.
    """

    def __init__(self, node: Components, known: Iterable[KnownMember] = ()) -> None:
        self._warnings: list[str] = []
        self._node = node
        self._counts = StepCounts(node.id, node.config.limits.max_peers + 1)
        # a run with an end waits for its sites by their statements
        self._judges_pace = node.config.may_wait and not node.config.stop.members
        if self._judges_pace:
            slow = {one.node: one.usual_speed for one in known if one.usual_speed > 0}
            self._counts.restore(slow, node.clock())
        self._told_slow: set[str] = set()
        self._waits = node.config.waits_for_slow and not node.learner.is_loop
        self._waited_at: dict[str, float] = {}
        self._window_began = node.clock()
        self._window_counts: dict[str, int] = {}
        self._too_slow: set[str] = set()
        self._warned_of: set[str] = set()

    def steps_allowed(self) -> int:
        """Return how many steps the next cycle may have; 0 while the node has to wait."""
        if not self._waits:
            return sys.maxsize
        self._observe()
        now = self._node.clock()
        room = self._counts.room(now, self._node.rest.pause_s(now))
        self._waited_at = {peer: at for peer, at in self._waited_at.items() if peer in room}
        self._waited_at |= {peer: now for peer, steps in room.items() if not steps}
        return min(room.values(), default=sys.maxsize)

    def waits_for(self) -> list[str]:
        """Return the ids of the members that have lately held this node back."""
        since = self._node.clock() - BREAK_S
        return sorted(peer for peer, at in self._waited_at.items() if at > since)

    def actual_shares(self, intended: Mapping[str, float]) -> dict[str, float]:
        """Return how much these members count; none for one whose speed is not measured yet."""
        speeds, standing = self._counts.speeds(), self._counts.standing
        weights = {
            member: share * speeds.get(member, 0.0)
            for member, share in intended.items()
            if member in speeds or member in standing
        }
        total = sum(weights.values())
        return {member: weight / total for member, weight in weights.items()} if total else {}

    def paces(self) -> StepCounts:
        """Take the latest counts, and return what says who lags and who is slow."""
        if self._judges_pace:
            self._observe()
        return self._counts

    def slow_members(self) -> set[str]:
        """Return the ids of the members that are far below their usual pace, and have not gone."""
        return set(filter(self.is_still_there, self._counts.long_slow(self._node.clock())))

    def is_still_there(self, peer: str) -> bool:
        """Tell a slow member from one that has gone; between its bursts it may be declared dead."""
        node = self._node
        if node.peers.has_left(peer) or node.trust.is_banned(peer):
            return False
        return node.peers.is_member(peer) or self._counts.has_stepped_lately(peer, node.clock())

    def warnings(self) -> list[str]:
        """Return one warning of each kind at most, for as long as its cause lasts."""
        of_slow = [self._slow_warning(slow)] if (slow := self.slow_members()) else []
        # packets prompt `check`, and a node that is left alone gets none
        return of_slow + ([] if self._node.peers.is_alone() else self._warnings)

    def check(self) -> None:
        """Measure the speeds, and log each member that counts too little once."""
        node = self._node
        if node.keeper is None and node.status is None:
            return  # a lean simulation cannot afford a counter for each pair of nodes
        self._observe()
        if untold := self.slow_members() - self._told_slow:
            self._told_slow |= untold
            log.warning("%s", self._slow_warning(untold))
        if node.clock() - self._window_began >= _WINDOW_S:
            self._judge(self._end_window())

    def _end_window(self) -> dict[str, _Speed]:
        """Return the speeds of those that have trained since the last call."""
        now = self._node.clock()
        before, counts = self._window_counts, self._counts.counts()
        seconds = now - self._window_began
        self._window_counts = counts
        self._window_began = now
        return {
            member: _Speed(*sorted((mean, max(counts[member] - before[member], 0) / seconds)))
            for member, mean in self._counts.speeds().items()
            if member in before and member not in self._counts.slow
        }

    def _judge(self, speeds: Mapping[str, _Speed]) -> None:
        was_too_slow = self._too_slow
        self._too_slow = _count_too_little(speeds, weighting.intended(self._node))
        self._warnings = []
        lasting = self._too_slow & was_too_slow  # a cold start or a single stall passes
        if not lasting or self._node.lateness.is_overloaded:  # its own warning has the cause
            return
        slowest = min(speeds[member].high for member in lasting)
        faster = [member for member, speed in speeds.items() if slowest < _TOO_LITTLE * speed.low]
        fast = [member for member in faster if member not in self._too_slow]
        slow = {member for member in lasting if not self._has_like_data(member, fast)}
        if not slow:
            return
        ratio = max(speed.low for speed in speeds.values()) / slowest
        self._warnings = [self._warning(slow, fast, ratio)]
        if not slow <= self._warned_of:
            self._warned_of |= slow
            log.warning("%s", *self._warnings)

    def _observe(self) -> None:
        node = self._node
        now = node.clock()
        counts, first_hand = node.peers.step_counts(self._gossiping_peers())
        if self._is_gossiping and node.learner.has_data and not node.state.rule.schedule.is_idle:
            counts[node.id] = node.state.own_steps
        rest_s = node.rest.pause_s(now)
        self._counts.observe(node.state.own_steps, counts, now, rest_s)
        if self._judges_pace:
            # a starved member's bursts may be too short to refute that it is dead
            if others := self._counts.known_peers() - first_hand.keys():
                first_hand |= node.peers.step_counts(others - node.peers.unsuspected())[1]
            for peer in node.peers.metered:  # its data plan sets its pace, after a fast start
                first_hand.pop(peer, None)
                self._counts.forget_pace(peer)
            # a node that is paused has no rest of its own, but hears of the others'
            is_resting = rest_s or (node.rest.is_held_back and node.rest.quiet_s(now) > QUIET_S)
            self._counts.judge(first_hand, now, is_paced=bool(is_resting or self.waits_for()))

    @property
    def _is_gossiping(self) -> bool:
        return self._node.mode.takes_exchanges and self._node.learner.plan is None

    def _gossiping_peers(self) -> list[str]:
        """Return the peers whose steps reach this node's model, at a rate that counts."""
        if not self._is_gossiping:
            return []
        node = self._node
        idle = node.state.rule.schedule.idle_peers
        return [
            peer
            for peer in node.rpc.mixing(tuple(node.peers.trainers()))
            if peer not in idle and not node.peers.supports(peer, _SET_STEPS)
        ]

    def _has_like_data(self, member: str, others: list[str]) -> bool:
        classes = self._node.mode.absences
        return classes is not None and classes.are_alike(member, others)

    def _slow_warning(self, slow: set[str]) -> str:
        return (
            f"slow, at under a quarter of the usual pace: {weighting.names(self._node, slow)}; "
            "such a member counts as away until it is back at half, so look for what takes its "
            "processor or memory"
        )

    def _warning(self, slow: set[str], fast: list[str], ratio: float) -> str:
        node = self._node
        of_fast = weighting.names(node, fast)
        if not node.config.may_wait:
            advice = "nodes cannot wait for each other with privacy or in robust mode"
        elif node.learner.is_loop and node.id in fast:
            advice = "a loop cannot wait in gossip, but by epochs it can, with at_most=1"
        else:
            advice = f"set train.wait_for_slow = true at {of_fast} (a task can wait, a loop cannot)"
        return (
            f"the data of {weighting.names(node, slow)} count under a quarter of their share, "
            f"beside up to {ratio:.0f} times as many steps at {of_fast}; {advice}"
        )


def _count_too_little(speeds: Mapping[str, _Speed], intended: Mapping[str, float]) -> set[str]:
    if not speeds:
        return set()
    # where an older member states no rule, the shares are unknown, but speed counts as ever
    shares = {member: intended.get(member, 1 / len(speeds)) for member in speeds}
    mean = sum(shares[member] * speeds[member].low for member in speeds) / sum(shares.values())
    return {member for member, speed in speeds.items() if speed.high < _TOO_LITTLE * mean}
