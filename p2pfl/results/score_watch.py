"""Detects a lasting fall of a node's score, and a node whose accuracy stays at chance.

Single evaluations are noisy, so only the median of a window counts. A fall is measured from the
best such median, but from no more than the best model has: by the user's figure, a model may
rightly give up accuracy. When the test rows change, all figures move as the best model's score
does.

A model that learns the classes of other sites has more wrong answers to choose from, so it loses
some accuracy here. That is no fall while it tells this site's classes apart as well as before.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable, Sequence

from p2pfl.core.events import CHANCE, FALL
from p2pfl.core.results.node_state import Baseline
from p2pfl.core.results.score import Score, figure_of
from p2pfl.node.members.record import MemberChange
from p2pfl.support.units import duration_text, list_text

_WINDOW_S = 8.0
_WINDOW_SCORES = 3
_FALL_ACCURACY = 0.03
_FALL_LOSS_SHARE = 0.25
_FALL_LOSS = 0.05
"""A loss near 0 jumps by large shares. For small quantities, it is in units of their variance."""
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
    """Judges the evaluations of one node, which are of the same rows unless `move` is called.

    Each `narrow` argument is an `Evaluation.narrow_accuracy`.

    Attributes:
        warnings: a sentence for each of `FALL` and `CHANCE`, while it holds.
        is_past_best: the node serves its best model in place of the one that is scored.
        ceiling: the figure of its best model, on the same rows.
    """

    def __init__(self) -> None:
        self.warnings: dict[str, str] = {}
        self.is_past_best = False
        self.ceiling = math.inf
        self._window: deque[tuple[float, float, float]] = deque()  # time, figure, narrow figure
        self._peak = self._narrow_peak = -math.inf
        self._good_at = 0.0
        self._momentum = 1.0
        self._overloaded: Sequence[str] = ()
        self._fell_at: float | None = None
        self._at_chance_since: float | None = None

    @property
    def is_about_to_warn(self) -> bool:
        """Whether the score is down, and has not been so for long enough."""
        return self._fell_at is not None and FALL not in self.warnings

    @property
    def peaks(self) -> tuple[float, float] | None:
        """See `Baseline`; None until there are enough scores."""
        return None if self._peak == -math.inf else (self._peak, self._narrow_peak)

    def resume(self, best: Score, saved: Baseline | None) -> None:
        """Continue after a restart, on the rows of the best model's score.

        That score is one lucky evaluation. If the usual one was not saved, as by p2pfl 0.14, it is
        taken to be lower by the smallest fall.
        """
        if saved is None or saved.peaks is None:
            self._peak = self._narrow_peak = figure_of(best) - least_fall(best)
        else:
            self._peak, self._narrow_peak = saved.peaks
            self.warnings |= {FALL: saved.warning} if saved.warning else {}

    def move(
        self, before: Score, now: Score, narrow_before: float | None, narrow_now: float | None
    ) -> None:
        """Carry all figures over to other rows, given the best model's old and new score.

        A lead over that model is not carried, since it may be owed to the old rows.
        """
        if before.shown[:2] != now.shown[:2]:
            self.warnings.clear()
            self.forget_window()
            self._peak = self._narrow_peak = -math.inf
            return
        old, new = _figures(before, narrow_before), _figures(now, narrow_now)

        def moved(figure: float, place: int) -> float:
            figure = min(figure, old[place])
            if now.shown[1] == "min" and max(old[place], new[place]) < 0:
                return figure * new[place] / old[place]  # a loss has no fixed scale
            return figure + new[place] - old[place]

        self._peak, self._narrow_peak = moved(self._peak, 0), moved(self._narrow_peak, 1)
        self._window = deque((at, moved(a, 0), moved(b, 1)) for at, a, b in self._window)

    def forget_window(self) -> None:
        """Drop the recent scores, since it is not known which rows they are of."""
        self._window.clear()
        self._fell_at = None

    def record(
        self,
        score: Score,
        chance: float | None,
        age: int,
        changes: Iterable[MemberChange],
        now: float,
        narrow: float | None = None,
        r2: float | None = None,
        momentum: float = 1.0,
        overloaded: Sequence[str] = (),
    ) -> None:
        """Take an evaluation.

        Args:
            chance: the accuracy of always answering the commonest class, if known.
            age: of the model.
            changes: who joined and left, oldest first.
            r2: the share of the targets' variance that a regression explains.
            momentum: the factor by which the swarm's momentum lengthens the steps.
            overloaded: the names of the members that say so.
        """
        self._momentum, self._overloaded = momentum, overloaded
        window = self._window
        window.append((now, *_figures(score, narrow)))
        while len(window) > _WINDOW_SCORES and now - window[1][0] >= _WINDOW_S:
            window.popleft()
        if len(window) < _WINDOW_SCORES:
            return
        level = statistics.median(figure for _, figure, _ in window)
        self._peak = min(max(self._peak, level), self.ceiling)
        margin = least_fall(score, _variance(score, r2), self._peak)
        self._judge_fall(score, level, margin, changes, now)
        if score.shown[0] == "accuracy" and chance is not None and chance < 1:
            self._judge_chance(level, score, chance, age, changes, now)

    def is_fall(self, score: Score, narrow: float | None, r2: float | None) -> bool:
        """Whether another model with this score would raise the alarm, were it the node's own."""
        margin = least_fall(score, _variance(score, r2), self._peak)
        return self._fall(score, *_figures(score, narrow)) > margin

    def _fall(self, score: Score, level: float, narrow: float) -> float:
        fall = self._peak - level
        if score.shown[0] == "accuracy" and level >= _KEPT_SHARE_MIN * self._peak:
            return min(fall, self._narrow_peak - narrow)
        return fall

    def _judge_fall(
        self, score: Score, level: float, margin: float, changes: Iterable[MemberChange], now: float
    ) -> None:
        narrow = statistics.median(figure for _, _, figure in self._window)
        self._narrow_peak = max(self._narrow_peak, narrow)
        fall = self._fall(score, level, narrow)
        if fall <= margin / 2:
            self._good_at = self._window[len(self._window) // 2][0]
            self.warnings.pop(FALL, None)
        if fall <= margin:
            self._fell_at = None
            return
        if self._fell_at is None:
            self._fell_at = now
        if now - self._fell_at >= _WINDOW_S / 2 and FALL not in self.warnings:
            name, mode, _ = score.shown
            if mode == "min":
                what = f"the test {name} has risen from {-self._peak:.3g} to {-level:.3g}"
            else:
                what = f"the {name} has fallen from {self._peak:.3f} to {level:.3f}"
            who = _suspects(changes, self._good_at, self._fell_at, now)
            advice = f"`p2pfl models` lists earlier models{self._likely_cause()}"
            if self.is_past_best:
                advice = (
                    "the model overfits, or has learnt from wrong data, so this node serves 'best' "
                    "for as long as that scores better"
                )
            self.warnings[FALL] = f"{what}; {who}; {advice}"

    def _judge_chance(
        self,
        level: float,
        score: Score,
        chance: float,
        age: int,
        changes: Iterable[MemberChange],
        now: float,
    ) -> None:
        # among thousands of words, a healthy model may never go that share of the way
        clear_lead = chance / 2 + 3 * math.sqrt(chance * (1 - chance) / max(score.samples, 1))
        if level > chance + min(_CHANCE_MARGIN * (1 - chance), clear_lead):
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
                f"{self._likely_cause()}"
            )

    def _likely_cause(self) -> str:
        if self._overloaded:
            names = list_text([f"'{name}'" for name in self._overloaded], _NAMED)
            return f"; {names} {'is' if len(self._overloaded) == 1 else 'are'} overloaded"
        if self._momentum <= 1:
            return ""
        return (
            f"; the swarm's momentum lengthens steps up to {self._momentum:.2g} times, which "
            "train.momentum = 0 switches off"
        )


def _figures(score: Score, narrow: float | None) -> tuple[float, float]:
    return figure_of(score), narrow if narrow is not None and score.shown[
        0
    ] == "accuracy" else figure_of(score)


def _variance(score: Score, r2: float | None) -> float:
    """That of a regression's targets, in units of a loss that is the squared error; else 1."""
    return abs(score.loss or 0.0) / (1 - r2) if r2 is not None and r2 < 1 else 1.0


def least_fall(score: Score, variance: float = 0.0, peak: float | None = None) -> float:
    """Return by how much a figure has to drop to count as a fall, from a `peak` or this score."""
    name, size = score.shown[0], abs(figure_of(score) if peak is None else peak)
    if name == "accuracy":  # two standard errors of a share
        noise = 2 * math.sqrt(max(size * (1 - size), 0.05) / score.samples) if score.samples else 0
        return max(_FALL_ACCURACY, noise)
    least = max(_FALL_LOSS_SHARE * size, _FALL_LOSS * min(variance, 1.0))
    return max(least if name == "loss" else _FALL_ACCURACY * size, 2 * score.error)


def _suspects(changes: Iterable[MemberChange], good_at: float, bad_at: float, now: float) -> str:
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
