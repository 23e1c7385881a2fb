"""Has a script wait while it is ahead of its `Quota`, or too far ahead of a straggler."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from p2pfl.epochs.run import PlannedRun
from p2pfl.loop.run.news import News
from p2pfl.loop.run.own_steps import OwnSteps
from p2pfl.ports import Clock


class Pacing:
    """All methods run in the script's thread."""

    def __init__(self, run: PlannedRun, own: OwnSteps, news: News, clock: Clock) -> None:
        self._run = run
        self._own = own
        self._news = news
        self._clock = clock

    def take_batch(self) -> bool:
        """Wait until the quota's next batch is due, and charge it; False if none is left."""
        run, quota, board = self._run, self._run.quota, self._run.meetings.board
        assert quota is not None
        # a member that waits in a meeting adds nothing to the progress until this one has come
        self._wait(
            lambda: not quota.left or quota.allows(max(run.value, board.latest_point)),
            self._own.share_while_waiting,
        )
        if not quota.left:
            return False
        quota.charge(run.number)
        return True

    def wait_for_end(self) -> None:
        """Wait until the others are done too."""
        self._wait(lambda: False, self._own.share_while_waiting)

    def wait_for_stragglers(self) -> None:
        """Call within a step: a script may keep its graph from one batch to the next."""
        if self._run.stragglers.awaited():
            self._run.progress.pause()
            self._wait(lambda: not self._run.stragglers.awaited(), self._own.share_in_step)

    def _wait(self, is_due: Callable[[], bool], share: Callable[..., None]) -> None:
        """The others may be waiting for this member's latest steps, so it goes on sharing."""
        run, member, quota = self._run, self._run.member, self._run.quota

        def is_ready() -> bool:
            return run.is_over or (is_due() and not run.course.waiting)

        def can_send() -> bool:
            has_uncounted = quota is not None and quota.taken > run.progress.own.batches
            has_news = run.progress.unsent > 0 or has_uncounted
            return has_news and not (run.handoff.is_in_flight or member.gossip.is_catching_up)

        while not is_ready():
            self._news.wait(lambda: is_ready() or can_send())
            pause_s = max(member.pace.due - self._clock(), 0)
            is_sending = not self._news.ask(partial(run.wait, is_ready, pause_s)) and can_send()
            if quota is not None:
                quota.count()
            share(sends=is_sending)
