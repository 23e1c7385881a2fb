"""Pools a trainer's scores in a meeting, and says whether it may decide by them.

A score that lacks a member is of other data than the earlier ones. It would be falsely best, or use
up patience. So it does not count until that member has been away for `wait_minutes`.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pfl.loop.background.thread import NodeThread
from p2pfl.loop.run.planned import PlannedLoop
from p2pfl.loop.run.together import Together
from p2pfl.support.units import list_text


class TrainerScores:
    """All methods run in the trainer's thread.

    Attributes:
        may_decide: the latest scores count.
    """

    def __init__(self, thread: NodeThread, loop: PlannedLoop, together: Together) -> None:
        self.may_decide = False
        self._node = thread.node
        self._loop = loop
        self._together = together
        self._lacking_since: dict[str, float] = {}
        self._has_told = False
        self._members = 0  # of the run, when a score last counted

    def pool(self, scores: Mapping[str, float], rows: int) -> dict[str, float]:
        """Return the swarm's scores in place of these; `rows` is 0 if it is not known."""
        loop, now = self._loop, self._node.clock()
        pooled = self._together.mean(scores, max(rows, 1) if self._node.config.tells_samples else 1)
        members = {one.seat.name for one in loop.run.progress.work.values() if one.seat.meets_every}
        since = {one: self._lacking_since.get(one, now) for one in pooled.lacking if one in members}
        self._lacking_since = since
        awaited = [name for name in since if now - since[name] < loop.wait_s]
        if loop.has_ended and not self._members:  # or the trainer would have no best model at all
            awaited = []
        self.may_decide = self._together.has_same_model and not awaited
        if self.may_decide:
            self.on_decision(len(members))
        elif awaited:
            loop.news.warn_once(
                f"scores that lack {list_text(awaited)} do not count for the best model, early "
                f"stopping or the rate, unless that lasts for {loop.wait_s / 60:g} min "
                "(wait_minutes)"
            )
        self._tell_of_doubts()
        return {name: pooled.scores.get(name, own) for name, own in scores.items()}

    def _tell_of_doubts(self) -> None:
        """Say once, even if quiet, that the best model may be poor for a member's absence."""
        away = self._together.lacking
        if away and (self.may_decide or self._loop.has_ended) and not self._has_told:
            self._has_told = True
            doubt = "may fit only the others' data" if self.may_decide else "is from before that"
            self._loop.news.alert(
                f"the scores have lost {list_text(away)}, so this trainer's best model {doubt}; "
                "compare it with the last model, which `p2pfl export` gives"
            )

    def on_decision(self, members: int) -> None:
        """Take note that the trainer decides by a score, in a run of so many members."""
        if 0 < self._members < members:
            self._loop.news.warn_once(
                "this trainer's earlier scores lack a member that has come late, so its best model "
                f"may be one from before; with wait_for={members} all begin together"
            )
        self._members = members
