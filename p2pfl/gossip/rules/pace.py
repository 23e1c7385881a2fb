"""The pace of a node: its measured costs decide how long it trains between two exchanges.

A cycle's *cost* is the CPU time of all that is no step: handing the update over, adding it, and the
exchanges, whoever began them. A longer cycle spreads that cost over more steps, but the models
drift apart with each of them. The sum of both losses is least if the steps grow as the root of the
cost, as in Young's interval between checkpoints (CACM 17(9), 1974):

    K = BALANCED_STEPS * sqrt(cost / step)

Where that cost exceeds `SHARE` of the cycle, the node trains on until it does not, but only for a
moment unless the members' data are known to be alike. A peer's call may end a cycle from its middle
on, and a node refuses calls that would take over twice that share. Robust mode does not: attackers
are never busy, so each honest refusal would give them more of the exchanges.

`links/budget.py` chooses the exchange for such a cycle, and lengthens it for a slow line. Keys of
`[train]` and `[gossip]` that the user has set take precedence.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Callable
from statistics import median_low

from p2pfl.config import NodeConfig
from p2pfl.core.cycle.cues import Cues, LoopPlan
from p2pfl.core.durations import Stopwatch
from p2pfl.core.limits import StepController

BALANCED_STEPS = 6
"""K where a cycle costs as much as a step."""
SHARE = 0.2
_MOMENT_S = 0.1
_LOOP_MIN_S = 0.04
_REQUESTS_SHARE = 0.8
_CALLABLE_FROM = 0.5
"""Of two cycles that overlap, one then always ends in the second half of the other."""
_AFTER_CALL = 1.25
"""A node that was called plans a longer cycle, or both would call next time, at twice the cost."""
_IDLE_SHARE = 0.002
"""For hand-overs that no exchange carries off: they serve only the checkpoints."""
_IDLE_MIN_S, _IDLE_MAX_S = 2.0, 300.0
_FREE_ANSWERS = 2.0
"""So many models a cycle are mixed whatever they cost; the next cycle is longer for it."""
_KEPT = 3
"""The median of so many measurements counts, so that one stall or fresh memory decides nothing."""


def cycle_floor_s(config: NodeConfig, *, is_loop: bool) -> float:
    """Return what `train.cycle_min_s` stands for, unless the budget chooses the cycle."""
    is_quick = is_loop and config.train.is_auto("cycle_min_s")
    return _LOOP_MIN_S if is_quick else config.train.cycle_min_s


def asked_exchanges(config: NodeConfig) -> int:
    """Return the exchanges that even the shortest cycle must have room for."""
    return 1 if config.gossip.is_auto("exchanges_per_cycle") else config.gossip.exchanges_per_cycle


class Pace:
    """The plan for the present cycle, and the measurements for the next.

    Args:
        cues: of the learner, if it has some.
        is_loop: whether that is a loop of the user's, which cannot be made to wait.
        is_small: whether its model is one chunk. Such cycles are cheap, and longer ones cost a
            point (`board.py script-joined`), so only `SHARE` counts.
        by_epochs: whether a run by epochs takes the cycles. Its updates have a pace of their own,
            so only `SHARE` counts.
        cpu_clock: seconds for which the node's thread has computed.

    Attributes:
        work: runs while the node adds an update or exchanges.
        step_s: the mean of the latest cycle. A loop's is the least of its latest few, since its
            cycles also hold validations, checkpoints and a loader's start, which are no steps.
        steps: about as many as are planned for the present cycle.
        line_s: the shortest cycle whose update the line carries.
        often_s: the cycle that the budget has chosen for small exchanges; else 0.
        floor_s: the shortest cycle without those.
        are_alike: whether the members' data are known to be so alike that nobody drifts.
    """

    def __init__(
        self,
        config: NodeConfig,
        cues: Cues | None = None,
        *,
        is_loop: bool = False,
        is_small: bool = False,
        by_epochs: bool = False,
        cpu_clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.work = Stopwatch(cpu_clock)
        self.steps = self.step_s = self.line_s = self.often_s = 0.0
        train = config.train
        if train.steps_max == 1:  # a target cannot change such cycles, so no budget may count on it
            train = train.model_copy(update={"cycle_target_s": "auto"})
        self._train = train
        self._cues, self._is_small, self._by_epochs = cues, is_small, by_epochs
        self.are_alike = False
        # without cues, nothing but its count of steps would end a cycle
        self._is_loop = is_loop = is_loop and cues is not None
        is_auto = train.is_auto("cycle_target_s")
        self.floor_s = self._least_s = cycle_floor_s(config, is_loop=is_loop)
        self._usual_s = self.floor_s if is_loop and is_auto else train.cycle_target_s
        # a run of so many cycles would get fewer steps from shorter ones
        self._is_free = is_auto and train.is_auto("cycle_min_s") and config.stop.cycles is None
        # a peer admits only so many requests, and a probe may precede each exchange
        allowed_per_s = _REQUESTS_SHARE * config.limits.requests_per_peer_per_s
        self._shortest_s = 2 * asked_exchanges(config) / allowed_per_s
        self._steps_max = sys.maxsize if is_loop and train.is_auto("steps_max") else train.steps_max
        self._may_refuse = config.fault_model != "byzantine"
        self._controller = StepController(train)
        self._costs = deque([0.0], _KEPT)
        self._steps_s = deque([0.0], _KEPT)
        self._spent_before = self._handed_over_s = self._answered = 0.0
        self._processor_share = 1.0
        self._began = self._exchanged_at = -math.inf
        self._planned_s = 0.0

    # --- a cycle ----------------------------------------------------------------------------------

    def begin_cycle(self, now: float, *, was_called: bool = False) -> int:
        """Plan a cycle, and return K; for a loop that is only a limit."""
        train, cost_s = self._train, median_low(self._costs)
        training_s, by_line_s, alone_s = self._usual_s, 0.0, self._usual_s
        self._least_s, steps_max = self.floor_s, self._steps_max
        has_free_steps = not self._is_loop and train.is_auto("steps_max")
        if self.often_s and self._is_free:
            self._least_s = min(self.floor_s, max(self.often_s, cost_s / SHARE))
            training_s = max(self.often_s - cost_s, 0.0)
            if has_free_steps:  # as many steps a second
                steps_max = max(round(steps_max * self._least_s / self.floor_s), 1)
        if train.is_auto("cycle_target_s"):
            training_s = max(training_s, self._training_s)
            if has_free_steps and (self.are_alike or self._by_epochs):  # else the device waits
                longer = self._training_s / max(self.floor_s, self._usual_s)
                steps_max = max(steps_max, round(self._steps_max * longer))
            idle_s = min(cost_s / _IDLE_SHARE, _IDLE_MAX_S)
            by_line_s, alone_s = min(self.line_s, idle_s), max(idle_s, _IDLE_MIN_S)
        steps_s = min(max(training_s, self.step_s), steps_max * self.step_s)
        self._controller.target_s, self._controller.steps_max = training_s, steps_max
        # a task's `step_s` includes its waits for the processor, which take no steps from a cycle
        is_timed = self._is_loop and self.step_s
        self.steps = steps_s / self.step_s if is_timed else self._controller.steps
        self._began, self._planned_s = now, max(steps_s + cost_s, self._least_s)
        training_s = max(training_s, by_line_s) * (_AFTER_CALL if was_called else 1)
        if not self._is_loop:
            self._controller.target_s = training_s
            return self._controller.steps
        if self._cues is not None:
            least_s = min(self._least_s, training_s) if self._is_free else self._least_s
            self._cues.plan = LoopPlan(least_s, training_s, alone_s)
        return self._steps_max

    def end_cycle(self, steps: int, seconds: float, queued_s: float = 0.0) -> None:
        """Record the steps, once their update is added.

        Args:
            queued_s: the part of their `seconds` in which the node did not run. It is no
                training: shorter cycles would only add to the load.
        """
        if self._cues is not None and not self._is_loop:  # a task hands over within its call
            seconds = max(seconds - (self._cues.work.seconds - self._handed_over_s), 0.0)
            self._handed_over_s = self._cues.work.seconds
        trained_s = max(seconds - queued_s, 0.0)
        self._controller.record_cycle(steps, trained_s)
        self._steps_s.append(seconds / steps)
        self.step_s = min(self._steps_s) if self._is_loop else seconds / steps
        self._processor_share = trained_s / seconds if seconds else 1.0
        spent_s = self._spent_s
        # further answers must not lengthen the cycle, or it would have room for ever more of them
        self._costs.append(spent_s * min((1 + _FREE_ANSWERS) / (1 + self._answered), 1))
        self._spent_before += spent_s
        self._answered = 0.0

    @property
    def cost_s(self) -> float:
        """That of a usual cycle."""
        return median_low(self._costs)

    @property
    def _training_s(self) -> float:
        """What the measured costs ask for."""
        cost_s = median_low(self._costs)
        by_share_s = cost_s / SHARE - cost_s
        if self._is_small or self._by_epochs:
            return by_share_s
        balanced_s = BALANCED_STEPS * math.sqrt(cost_s * min(self._steps_s))
        return max(balanced_s, by_share_s if self.are_alike else min(by_share_s, _MOMENT_S))

    @property
    def affordable_s(self) -> float:
        """The shortest cycle that its cost allows; 0 if the user has set the cycle."""
        return self._training_s + self.cost_s if self._train.is_auto("cycle_target_s") else 0.0

    @property
    def least_cycle_s(self) -> float:
        """The shortest cycle that the budget may choose; one that the user has set stays."""
        if self._is_free:
            return max(self._shortest_s, self.step_s)
        return max(self._usual_s, self.floor_s, self.step_s)

    def pause_s(self, seconds: float) -> float:
        """Return the wait after a cycle of this length, for `train.cycle_min_s`."""
        return 0.0 if self._is_loop else max(self._least_s - seconds, 0.0)

    @property
    def _spent_s(self) -> float:
        """The cost of the present cycle so far."""
        of_learner = self._cues.work.seconds if self._cues else 0.0
        return self.work.seconds + of_learner - self._spent_before

    # --- the node's own exchanges -----------------------------------------------------------------

    def has_turn(self, now: float, *, was_called: bool) -> bool:
        """Whether exchanges follow the cycle whose steps have just ended.

        A call stands in for them, but not for good: two nodes that are always called by others
        would never meet.
        """
        return not was_called or now >= self._exchanged_at + self._planned_s

    def take_turn(self, now: float, *, was_called: bool) -> bool:
        """As `has_turn`, when the exchanges would begin."""
        if has_turn := self.has_turn(now, was_called=was_called):
            self._exchanged_at = now
        return has_turn

    def affords_another(self) -> bool:
        """Whether a further exchange fits into a cycle that the budget need not lengthen."""
        shortest_s = max(self._usual_s, self.floor_s, self.step_s)
        # its peers do likewise, so the node will also answer one more
        cost_s = median_low(self._costs) + 2 * self._spent_s
        return cost_s <= SHARE * self._processor_share * shortest_s

    # --- those of peers ---------------------------------------------------------------------------

    def is_callable(self, now: float) -> bool:
        """Whether the cycle has steps that are worth a hand-over."""
        return now - self._began >= _CALLABLE_FROM * self._planned_s

    def hand_over_s(self, now: float) -> float:
        """Return the longest that the learner should need to end its step."""
        left_s = self._began + self._planned_s - now
        return left_s if 0 < left_s < self.step_s else self.step_s

    def on_answer(self, share: float) -> None:
        """Record an exchange that a peer has begun, of this share of the model."""
        self._answered += share

    def busy_s(self, now: float) -> float:
        """Return for how long the budget has no room for a peer's exchange; else 0."""
        if self._answered < _FREE_ANSWERS or not self._may_refuse:
            return 0.0
        with_next_s = self._spent_s * (1 + 1 / self._answered)
        cycle_s = max(now - self._began, _CALLABLE_FROM * self._planned_s)
        return max(_CALLABLE_FROM * with_next_s / SHARE - cycle_s, 0.0)
