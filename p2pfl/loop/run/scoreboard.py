"""What a script learns from its pooled scores: whom they lack, and which is the best.

`epochs/rules/collectives/best.py` has the policy. This file keeps its record over restarts, and
warns.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence

from p2pfl.epochs.rules.collectives.best import BestScores, ScoreVerdict
from p2pfl.epochs.rules.collectives.meetings import mean_of
from p2pfl.epochs.rules.model.notes import CallPart, Standing
from p2pfl.errors import ConfigError
from p2pfl.loop.run.counter import Counter
from p2pfl.ports import Clock
from p2pfl.support.text import printable
from p2pfl.support.units import list_text

log = logging.getLogger(__name__)


class Scoreboard:
    """All methods run in the script's thread.

    Attributes:
        absent: the names of all members that missed the latest mean, or held another model there.
        lacking: those of them whose scripts do come to barriers; see `Swarm.lacking`.
        skipping: the keys of the members whose scripts have passed a barrier without calling it.
        is_heeded: the script chooses its best model by this policy, not by a test of its own.
        is_lacking_read: it looks at `Swarm.lacking`.
    """

    def __init__(self, counter: Counter, clock: Clock) -> None:
        run = counter.lifecycle.run
        saved = counter.saved() if run.saved_run == run.number else {}
        self.best = BestScores(*saved.get("best", ()))
        self.absent: tuple[str, ...] = ()
        self.lacking: tuple[str, ...] = ()
        self.skipping: set[str] = set()
        self.is_heeded = self.is_lacking_read = False
        self._counter = counter
        self._lifecycle = counter.lifecycle
        self._clock = clock
        self._modes: list[str] | None = None  # of this meeting's `is_best`; None before a mean
        self._has_new_best = self._has_lacked = False
        self._away_since: dict[str, float] = {}
        self._unpooled: set[float] = set()
        self._newcomers: set[str] = set()
        self._has_scored: dict[str, bool] = {}  # a private member attends without a score
        self._began_late = not counter.has_waited
        self._is_late_alone = False
        self._not_finite: set[str] = set()  # the names of the members that have given such scores
        self._has_compared = self._has_compared_nan = False

    @property
    def is_late(self) -> bool:
        """Whether the others may have held barriers before this member came, or came back."""
        board = self._lifecycle.run.meetings.board
        return self._began_late or board.skipped_to > 0 or board.missed_point >= 0

    def standing(self) -> Standing:
        """Return what this member sends with its part of a mean."""
        limit = self._clock() - self._lifecycle.run.wait_s
        overdue = {key for key, since in self._away_since.items() if since <= limit}
        seats = self._lifecycle.run.member.gossip.roster.seats
        return self.best.standing(overdue | {key for key in seats if seats[key].successor})

    def on_mean(self, parts: Sequence[CallPart], names: dict[str, str], share: float) -> None:
        """Take the parts of a mean at this share of the run, and all members' names by key."""
        earlier, before = self.best.members, self.absent
        never_meeting = self.skipping - self._has_scored.keys() - earlier
        self._is_late_alone = self._lacks_earlier_members(parts, names.keys() - never_meeting)
        if self._is_late_alone:
            self.best.verdict = ScoreVerdict.IGNORED
        else:
            self.best.on_mean(parts)
        self._note()
        self._modes = self._modes or []
        for part in parts:
            self._has_scored[part.member] = self._has_scored.get(part.member) or part.rows > 0
            if not all(math.isfinite(score.value) for score in part.scores):
                self._not_finite.add(names.get(part.member, part.member))
        given = {score.value for part in parts for score in part.scores}
        self._unpooled = given - set(mean_of(parts).values())
        away = names.keys() - {part.member for part in parts if part.standing is not None}
        self._away_since = {key: self._away_since.get(key, self._clock()) for key in away}
        self.absent = tuple(sorted(names[key] for key in away))
        self.lacking = tuple(sorted(names[key] for key in away - never_meeting))
        if earlier:
            self._newcomers |= {names.get(key, key) for key in self.best.members - earlier}
        if self.absent not in ((), before):
            self._has_lacked = True
            log.warning(
                "at %.0f%% of the run, the score lacks %s, so it may be falsely best",
                100 * share,
                printable(list_text(self.absent)),
            )

    def _lacks_earlier_members(self, parts: Sequence[CallPart], meeting: set[str]) -> bool:
        """Whether only latecomers have scored, so that nobody here knows the run's best score."""
        missing = meeting - {part.member for part in parts} - set(self.standing().given_up)
        has_record = any(part.standing and part.standing.members for part in parts)
        is_alone = len(parts) == 1 or self._lifecycle.has_ended
        return self.is_late and is_alone and bool(missing) and not has_record

    def is_best(self, score: float, mode: str) -> bool:
        """See `Swarm.is_best`."""
        if mode not in ("min", "max"):
            raise ConfigError(f"swarm.is_best: mode is {mode!r}, expected 'min' or 'max'")
        if self._modes is None:
            raise ConfigError("swarm.is_best() needs the swarm's score; call swarm.mean() first")
        if score in self._unpooled and not score.is_integer():  # counts may agree by chance
            self._lifecycle.news.warn_once(
                "swarm.is_best() seems to have got this member's own score, so the members may "
                "keep different files; give it what swarm.mean() returns"
            )
        self.is_heeded = self._has_compared = True
        self._has_compared_nan |= not math.isfinite(score)
        if self._is_late_alone:
            self._lifecycle.news.warn_once(
                f"this member has come late, and its score lacks {list_text(self.lacking)}, so it "
                "is not the best; if no later one is, copy the best model from their device"
            )
            return False
        self._modes.append(mode)
        criterion = f"{mode} {self._modes.count(mode)}"
        is_best = self.best.beats(criterion, score if mode == "min" else -score)
        self._has_new_best |= is_best
        return is_best

    def after_meeting(self) -> bool:
        """Return whether the script has been told of a new best score in it."""
        has_new_best, self._has_new_best, self._modes = self._has_new_best, False, None
        self._note()
        return has_new_best

    def _note(self) -> None:
        self._counter.note("best", [sorted(self.best.members), self.best.lowest])

    def tell_of_doubts(self) -> None:
        """Warn at the end if the best model may be poor; warnings in mid-run are easily missed."""
        work, cure = self._lifecycle.run.progress.work, "choose it with swarm.is_best, or"
        scored = {key for key in self.best.members if self._has_scored.get(key, True)}
        unscored = sorted(work[key].seat.name for key in work.keys() - scored)
        if self._has_compared_nan or (self._not_finite and not self._has_compared):
            whose = list_text(sorted(self._not_finite)) or "this run"
            text = f"scores of {whose} were not finite, so a best model that was chosen by them "
            text += "may be an early one, or the very first;"
        elif self.is_heeded and self._is_late_alone:
            text = f"this member has no best model; copy that of {list_text(self.lacking)}, and"
        elif self.is_heeded and unscored:
            text = f"the best model was chosen without {list_text(unscored)}, and may fit only "
            text += "the others' data;"
        elif self.is_heeded and self.best.verdict is ScoreVerdict.IGNORED:
            text = f"the last scores lacked {list_text(self.lacking)}, so the best model is from "
            text += "before that;"
        elif not self.is_heeded and self._newcomers:
            text = f"the first scores lacked {list_text(sorted(self._newcomers))}, so a best "
            text += f"model from then may fit only the others' data; {cure}"
        elif not self.is_heeded and (self.lacking if self.is_lacking_read else self._has_lacked):
            text = f"the score lacked a member at times, so the best model may be poor; {cure}"
        elif never := sorted(set(self.absent) - set(self.lacking)):
            text = f"no score included {list_text(never)}, so a best model may fit only the "
            text += "others' data;"
        else:
            return
        self._lifecycle.news.alert(
            printable(f"{text} compare it with the last, from `p2pfl export`")
        )
