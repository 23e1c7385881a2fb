"""Detects a lasting fall of a node's score, and a node whose accuracy stays at chance.

Single evaluations are noisy, so only the median of a window counts. A fall is measured from the
best such median since the node started.

A model that learns the classes of other sites has more wrong answers to choose from, so it loses
some accuracy here. That is no fall while it tells this site's classes apart as well as before.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable

from p2pfl.core.events import CHANCE, FALL
from p2pfl.core.results.provenance import Score
from p2pfl.results.rules.members import Change
from p2pfl.support.units import duration_text, list_text

_WINDOW_S = 8.0
_WINDOW_SCORES = 3
_FALL_ACCURACY = 0.03
_FALL_LOSS_SHARE = 0.25
_KEPT_SHARE_MIN = 0.5
"""Of the best accuracy; with less, other sites' classes have crowded out those of this one."""
_CHANCE_S = 20.0
_CHANCE_FROM_AGE = 100
_CHANCE_MARGIN = 0.1
"""Share of the way from chance to a perfect score that still counts as chance."""
_BEFORE_S = 120.0
_SAME_TIME_S = 10.0
_NAMED = 5


class ScoreWatch:
    """Judges the evaluations of one node.

    Attributes:
        warnings: a sentence for each of `FALL` and `CHANCE`, while it holds.
    """

    def __init__(self) -> None:
        self.warnings: dict[str, str] = {}
        self._previous: Score | None = None
        self._window: deque[tuple[float, float]] = deque()  # time, and a figure that should grow
        self._narrow: deque[float] = deque()  # for each entry of the window
        self._peak = self._narrow_peak = -math.inf
        self._good_at = 0.0
        self._fell_at: float | None = None
        self._at_chance_since: float | None = None

    def record(
        self,
        score: Score,
        chance: float | None,
        age: int,
        changes: Iterable[Change],
        now: float,
        narrow_accuracy: float | None = None,
    ) -> None:
        """Take an evaluation.

        Args:
            chance: the accuracy of always answering the commonest class, if known.
            age: of the model.
            changes: who joined and left, oldest first.
            narrow_accuracy: as in `Evaluation`.
        """
        if self._previous is not None and not score.is_comparable(self._previous):
            self._window.clear()
            self._narrow.clear()
            self._peak = self._narrow_peak = -math.inf
            self.warnings.clear()
        self._previous = score
        window = self._window
        window.append((now, -(score.loss or 0.0) if score.accuracy is None else score.accuracy))
        self._narrow.append(window[-1][1] if narrow_accuracy is None else narrow_accuracy)
        while len(window) > _WINDOW_SCORES and now - window[1][0] >= _WINDOW_S:
            window.popleft()
            self._narrow.popleft()
        if len(window) >= _WINDOW_SCORES:
            level = statistics.median(figure for _, figure in window)
            self._judge_fall(score, level, changes, now)
            if score.accuracy is not None and chance is not None and chance < 1:
                self._judge_chance(level, chance, age, changes, now)

    def _judge_fall(
        self, score: Score, level: float, changes: Iterable[Change], now: float
    ) -> None:
        self._peak = max(self._peak, level)
        margin = self._margin(score)
        narrow = statistics.median(self._narrow)
        self._narrow_peak = max(self._narrow_peak, narrow)
        fall = self._peak - level
        if score.accuracy is not None and level >= _KEPT_SHARE_MIN * self._peak:
            fall = min(fall, self._narrow_peak - narrow)
        if fall <= margin / 2:
            self._good_at = self._window[len(self._window) // 2][0]
            self.warnings.pop(FALL, None)
        if fall <= margin:
            self._fell_at = None
            return
        if self._fell_at is None:
            self._fell_at = now
        if now - self._fell_at >= _WINDOW_S / 2 and FALL not in self.warnings:
            if score.accuracy is None:
                what = f"the test loss has risen from {-self._peak:.3g} to {-level:.3g}"
            else:
                what = f"the accuracy has fallen from {self._peak:.3f} to {level:.3f}"
            who = _suspects(changes, self._good_at, self._fell_at, now)
            self.warnings[FALL] = f"{what}; {who}; `p2pfl models` lists earlier models"

    def _margin(self, score: Score) -> float:
        if score.accuracy is None:
            return max(_FALL_LOSS_SHARE * abs(self._peak), 0.05)
        variance = max(self._peak * (1 - self._peak), 0.05)
        noise = 2 * math.sqrt(variance / score.samples) if score.samples else 0.0
        return max(_FALL_ACCURACY, noise)

    def _judge_chance(
        self, level: float, chance: float, age: int, changes: Iterable[Change], now: float
    ) -> None:
        if level > chance + _CHANCE_MARGIN * (1 - chance):
            self._at_chance_since = None
            self.warnings.pop(CHANCE, None)
            return
        if self._at_chance_since is None:
            self._at_chance_since = self._window[0][0]
        since = self._at_chance_since
        if now - since >= _CHANCE_S and age >= _CHANCE_FROM_AGE and CHANCE not in self.warnings:
            self.warnings[CHANCE] = (
                f"the accuracy stays at {level:.3f}, and guessing gives {chance:.3f}; "
                f"{_suspects(changes, since, since + _WINDOW_S, now)}; check that labels and "
                "preprocessing are those of the other nodes, and the learning rate"
            )


def _suspects(changes: Iterable[Change], good_at: float, bad_at: float, now: float) -> str:
    """Name who joined or left while the score went from good to bad, or else last before that."""
    before = [change for change in changes if good_at - _BEFORE_S <= change.at <= bad_at]
    if not before:
        return "nobody joined or left just before"
    earliest = min(before[-1].at - _SAME_TIME_S, good_at)
    latest = {change.node: change for change in before if change.at >= earliest}
    texts = [
        f"'{change.name}' ({change.node[:8]}) {'joined' if change.has_joined else 'left'} "
        f"{duration_text(round(now - change.at))} ago"
        for change in sorted(latest.values(), key=lambda change: -change.at)
    ]
    return f"just before, {list_text(texts, _NAMED)}"
