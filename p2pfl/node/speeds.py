"""Unequal speeds in gossip, where a member's data count in proportion to its steps.

A node says how much each member really counts, and waits for those whose data it would outvote
(`gossip/rules/exchange/outvoting.py`); with `train.wait_for_slow = true`, for all. No update is
ever weighted by speed. Unless that key is set, two rules keep the waiting from doing harm:

- A member that is overloaded or throttled, or falls far below its own speed, holds nobody back.
- A node keeps pace with a fast member that does not wait, such as one of an earlier release. Else
  that member would outvote this node too.
"""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from p2pfl.core.exchange.step_counts import BREAK_S, SLOW_SHARE, StepCounts
from p2pfl.core.results.node_state import KnownMember
from p2pfl.core.update.rest import QUIET_S
from p2pfl.core.wire import Value
from p2pfl.core.wire.capabilities import Capability
from p2pfl.gossip.rules.exchange.outvoting import SLOWER_MAX, TOO_LITTLE, Outvoting, are_alike
from p2pfl.node import weighting

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_WINDOW_S = 15.0
"""The mean speed is too high for minutes after a change, so windows of this length show changes."""


class Speeds:
    """One node's view of the members' speeds.

    Args:
        known: the members of the checkpoint that the node starts from.

    Attributes:
        may_be_held: whether `steps_allowed` may be finite; a loop's thread reads it at each step.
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
        self.may_be_held = self._waits_for_all = node.config.waits_for_slow
        self._outvoting = Outvoting()
        self._awaited: set[str] = set()
        self._awaits_since = math.inf
        self._not_waiting: set[str] = set()
        self._stalled: set[str] = set()
        self._waited_at: dict[str, float] = {}
        self._window_began = node.clock()
        self._window_counts: dict[str, int] = {}
        self._loss_counts: dict[str, int] = {}
        self._too_slow: set[str] = set()
        self._warned_of: set[str] = set()
        self._told_awaited: set[str] = set()

    def steps_allowed(self) -> int:
        """Return how many steps the next cycle may have; 0 while the node has to wait."""
        if not self.may_be_held:
            return sys.maxsize
        self._observe()
        now = self._node.clock()
        room = self._counts.room(now, self._node.rest.pause_s(now))
        if not self._waits_for_all:
            least = max((room.get(peer, 0) for peer in self._not_waiting), default=0)
            room = {peer: max(room[peer], least) for peer in self._awaited if peer in room}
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
        """Measure the speeds, choose whom to wait for, and log each change once."""
        node = self._node
        if node.keeper is None and node.status is None:
            return  # a lean simulation cannot afford a counter for each pair of nodes
        self._observe()
        if untold := self.slow_members() - self._told_slow:
            self._told_slow |= untold
            log.warning("%s", self._slow_warning(untold))
        self._find_outvoted()
        if node.clock() - self._window_began >= _WINDOW_S:
            self._end_window()
        if node.config.waits_for_outvoted:
            self._choose_awaited()

    def _find_outvoted(self) -> None:
        node, outvoting, speeds = self._node, self._outvoting, self._counts.usual()
        if math.isnan(outvoting.first_loss) and node.progress.first_loss is not None:
            outvoting.first_loss = node.progress.first_loss
        slowest, fastest = min(speeds.values(), default=0.0), max(speeds.values(), default=0.0)
        are_even = slowest >= TOO_LITTLE * fastest and not outvoting.outvoted
        if not are_even:
            before, self._loss_counts = self._loss_counts, self._counts.counts()
            for member in speeds:
                loss = self._stated(member).get("loss")
                is_new = before.get(member) != self._loss_counts[member]
                if is_new and isinstance(loss, float) and math.isfinite(loss):
                    outvoting.on_loss(member, loss)
        rows = classes.stated_rows if (classes := node.mode.absences) else lambda _: None
        outvoting.update(speeds, {} if are_even else weighting.intended(node), rows, node.clock())
        node.pace.are_alike = are_alike([node.id, *node.peers.trainers()], rows)

    def _stated(self, member: str) -> Mapping[str, Value]:
        """Return the status that a member has gossiped; what it withholds decides nothing."""
        return self._node.status.gossip.values_of(member) if self._node.status else {}

    def _choose_awaited(self) -> None:
        node, speeds = self._node, self._outvoting.speeds
        least, own = max(speeds.values(), default=0.0) / SLOWER_MAX, speeds.get(node.id, 0.0)
        self._awaited = {
            member
            for member in self._outvoting.outvoted - self._stalled
            if least <= speeds[member] < own and not self._is_held_back(member)
        }
        self.may_be_held = bool(self._awaited)
        if not self._awaited:
            self._awaits_since, self._not_waiting, self._waited_at = math.inf, set(), {}
            return
        self._awaits_since = min(self._awaits_since, node.clock())
        far_slower = {member for member in self._awaited if 2 * speeds[member] < own}
        if untold := far_slower - self._told_awaited:
            self._told_awaited |= untold
            log.warning(
                "this node keeps to the pace of %s, up to %.0f times slower, whose data it would "
                "otherwise outvote; train.wait_for_slow = false stops that",
                weighting.names(node, untold),
                own / min(speeds[member] for member in untold),
            )

    def _is_held_back(self, member: str) -> bool:
        stated = self._stated(member)
        is_throttled = stated.get("state") == "throttled" or member in self._node.peers.metered
        return is_throttled or stated.get("overloaded") is True

    def _end_window(self) -> None:
        """Find who has stalled, who does not wait, and who still counts too little."""
        node, outvoting, began = self._node, self._outvoting, self._window_began
        before, counts = self._window_counts, self._counts.counts()
        self._window_counts, self._window_began = counts, node.clock()
        seconds, means = node.clock() - began, self._counts.speeds()
        steps = {m: max(counts[m] - before[m], 0) for m in outvoting.speeds if m in before}
        # a window may fall between two counts
        high = {m: max(n, self._counts.steps_per_count(m)) / seconds for m, n in steps.items()}
        low = {m: min(n / seconds, means[m]) for m, n in steps.items()}
        slow = outvoting.outvoted & steps.keys()
        self._stalled = {m for m in slow if high[m] < SLOW_SHARE * outvoting.speeds[m]}
        pace = min((high[m] for m in self._awaited if m in high), default=math.inf)
        if began - self._awaits_since >= _WINDOW_S / 2:  # the others have had time to begin too
            self._not_waiting = {m for m in low if pace < TOO_LITTLE * low[m]} - {node.id}
        fastest, was_too_slow = max(low.values(), default=0.0), self._too_slow
        self._too_slow = {m for m in slow if high[m] < TOO_LITTLE * fastest}
        self._warnings = []
        lasting = self._too_slow & was_too_slow  # waiting takes a while to show
        if not lasting or node.lateness.is_overloaded:  # its own warning has the cause
            return
        slowest = min(high[member] for member in lasting)
        fast = [member for member in low if slowest < TOO_LITTLE * low[member]]
        self._warnings = [self._warning(lasting, fast, fastest / slowest)]
        if not lasting <= self._warned_of:
            self._warned_of |= lasting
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
            is_paced = is_resting or (self._waits_for_all and self.waits_for())
            self._counts.judge(first_hand, now, is_paced=bool(is_paced))

    @property
    def _is_gossiping(self) -> bool:
        return self._node.learner.plan is None

    def _gossiping_peers(self) -> list[str]:
        """Return the peers whose steps reach this node's model, at a rate that counts."""
        if not self._is_gossiping:
            return []
        node = self._node
        idle = node.state.rule.schedule.idle_peers
        gossiping = node.peers.lacking(
            node.rpc.mixing(tuple(node.peers.trainers())), Capability.UPDATES
        )
        return [peer for peer in gossiping if peer not in idle]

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
        elif ratio > SLOWER_MAX or slow & self._stalled or any(map(self._is_held_back, slow)):
            advice = (
                "waiting would halt the swarm, so move those data to a faster device, or set "
                f"train.wait_for_slow = true at {of_fast}"
            )
        else:
            advice = f"set train.wait_for_slow = true at {of_fast}"
        return (
            f"the data of {weighting.names(node, slow)} count far less than their share, "
            f"beside up to {ratio:.0f} times as many steps at {of_fast}; {advice}"
        )
