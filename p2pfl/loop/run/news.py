"""What a script is told while its run goes on, and while it waits."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Coroutine
from functools import cache, partial
from typing import Any

from p2pfl.epochs.rules.plan.phases import MemberPhase
from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.epochs.rules.plan.shortfall import NOTABLE
from p2pfl.epochs.run import PlannedRun
from p2pfl.errors import RunError
from p2pfl.loop.background.thread import POLL_S, REPEAT_S, SILENT_S, NodeThread
from p2pfl.support.spool import tell
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

type Condition = Callable[[], object]


class News:
    """All methods run in the script's thread. Ctrl-C ends every wait."""

    def __init__(self, thread: NodeThread, run: PlannedRun, *, quiet: bool) -> None:
        self._thread = thread
        self._run = run
        self._quiet = quiet
        self._clock = thread.node.clock
        self._began_at = self._clock()
        self._due = math.inf
        self.warn_once = cache(_warn)
        """Logs a warning, unless it has been given before."""
        self._has_company = False

    def on_begin(self) -> None:
        """Say where the run stands, now that training begins."""
        run = self._run
        if run.is_resumed:
            self.say(f"run {run.number} goes on, with {1 - run.value / DONE:.0%} of it left")
        self._began_at = self._clock()
        self._due = self._began_at + SILENT_S

    def print_progress(self) -> None:
        """Print the progress, ever more rarely."""
        if self._run.progress.others and not self._has_company:
            self._has_company = True
            self._tell_if_late()
        if not self._quiet and (now := self._clock()) >= self._due:
            self._due = now + min(max((now - self._began_at) / 2, SILENT_S), REPEAT_S)
            self.say(self.described()["outlook"])

    def _tell_if_late(self) -> None:
        run, own = self._run, self._run.progress.own
        ahead = max(one.reached for one in (own, *run.progress.others.values()))
        if ahead / DONE - own.batches / own.plan > NOTABLE and not run.is_resumed:
            members = 1 + len(run.progress.others)
            has_waited = run.members_needed >= members  # as one that has lost its state
            log.warning(
                "the others began earlier, and %.0f%% of the run is left%s",
                100 * (1 - run.value / DONE),
                "" if has_waited else f"; with wait_for={members} all begin together",
            )

    def wait(
        self, condition: Condition, timeout_s: float = math.inf, *, in_meeting: bool = False
    ) -> bool:
        """Wait until a condition holds at the node, and say what for; False if it does not in time.

        Raises:
            RunError: the node has failed, or has had to leave the run.
        """
        began, told = self._clock(), ""
        wait = self._run.meetings.wait if in_meeting else self._run.wait
        while not self.ask(partial(wait, condition, POLL_S)):
            if self._run.course.phase is MemberPhase.FAILED:
                raise RunError(self._run.course.last_words)
            if refusal := self._thread.node.experiments.refusal:
                raise RunError(refusal)
            waited_s = self._clock() - began
            if waited_s >= timeout_s:
                return False
            if waited_s >= SILENT_S and told != (told := self.described()["text"]):
                if in_meeting:  # a slow member's validation is no fault
                    self.say(told)
                elif told and self._run.halts_training():  # else it is only ahead of the others
                    log.warning("%s", told)
        return True

    def ask[T](self, function: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine at the node, again if that was too busy; it must not return None.

        Raises:
            RunError: the node has failed.
        """
        while (found := self._thread.call(function)) is None:
            if not self._thread.is_running:
                self._thread.check_memory()
                raise RunError(
                    "the node has failed; start this program again to go on with the run"
                )
        return found

    def described(self) -> dict[str, Any]:
        """Return the entry `progress` of the node's status."""

        async def describe() -> dict[str, Any]:
            return self._run.describe()

        return self._thread.call(describe) or {"text": "", "outlook": ""}

    def alert(self, text: str) -> None:
        """Warn of a doubtful result, which neither `quiet` nor a log in a file may hide."""
        tell(f"warning: {text}")
        if log.hasHandlers():  # else logging would print it once more
            log.warning("%s", text)

    def say(self, text: str) -> None:
        """Print a line, unless the script has asked for quiet."""
        if text and not self._quiet:
            tell(f"p2pfl: {printable(text)}")


def _warn(text: str) -> None:
    log.warning("%s", printable(text))
