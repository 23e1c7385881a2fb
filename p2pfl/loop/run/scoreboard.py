"""What a script learns from its pooled scores: whom they lack, and which is the best.

`updates/rules/collectives/best.py` has the policy. This file keeps its record over restarts, and
warns.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from p2pfl.errors import ConfigError
from p2pfl.loop.run.counter import Counter
from p2pfl.ports import Clock
from p2pfl.support.text import printable
from p2pfl.support.units import list_text
from p2pfl.updates.rules.collectives.best import BestScores, Verdict
from p2pfl.updates.rules.collectives.meetings import mean_of
from p2pfl.updates.rules.model.notes import Part, Standing

log = logging.getLogger(__name__)


class Scoreboard:
    """All methods run in the script's thread.

    Attributes:
        lacking: see `Swarm.lacking`.
        is_heeded: the script chooses its best model by this policy, not by a test of its own.
        is_lacking_read: it looks at `Swarm.lacking`.
    """

    def __init__(self, counter: Counter, clock: Clock) -> None:
        run = counter.lifecycle.run
        saved = counter.saved() if run.saved_run == run.number else {}
        self.best = BestScores(*saved.get("best", ()))
        self.lacking: tuple[str, ...] = ()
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

    def standing(self) -> Standing:
        """Return what this member sends with its part of a mean."""
        limit = self._clock() - self._lifecycle.wait_s
        overdue = {key for key, since in self._away_since.items() if since <= limit}
        seats = self._lifecycle.run.member.gossip.roster.seats
        return self.best.standing(overdue | {key for key in seats if seats[key].successor})

    def on_mean(self, parts: Sequence[Part], names: dict[str, str], share: float) -> None:
        """Take the parts of a mean at this share of the run, and all members' names by key."""
        earlier, before = self.best.members, self.lacking
        self.best.on_mean(parts)
        self._note()
        self._modes = self._modes or []
        for part in parts:
            self._has_scored[part.member] = self._has_scored.get(part.member) or part.rows > 0
        given = {score.value for part in parts for score in part.scores}
        self._unpooled = given - set(mean_of(parts).values())
        away = names.keys() - {part.member for part in parts if part.standing is not None}
        self._away_since = {key: self._away_since.get(key, self._clock()) for key in away}
        self.lacking = tuple(sorted(names[key] for key in away))
        if earlier:
            self._newcomers |= {names.get(key, key) for key in self.best.members - earlier}
        if self.lacking not in ((), before):
            self._has_lacked = True
            log.warning(
                "at %.0f%% of the run, the score lacks %s, so it may be falsely best",
                100 * share,
                printable(list_text(self.lacking)),
            )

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
        self.is_heeded = True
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
        if self.is_heeded and unscored:
            text = f"the best model was chosen without {list_text(unscored)}, and may fit only "
            text += "the others' data;"
        elif self.is_heeded and self.best.verdict is Verdict.IGNORED:
            text = f"the last scores lacked {list_text(self.lacking)}, so the best model is from "
            text += "before that;"
        elif not self.is_heeded and self._newcomers:
            text = f"the first scores lacked {list_text(sorted(self._newcomers))}, so a best "
            text += f"model from then may fit only the others' data; {cure}"
        elif not self.is_heeded and (self.lacking if self.is_lacking_read else self._has_lacked):
            text = f"the score lacked a member at times, so the best model may be poor; {cure}"
        else:
            return
        self._lifecycle.news.alert(
            printable(f"{text} compare it with the last, from `p2pfl export`")
        )
