"""Has a member pause for another that may be alive, before the run ends partial for lack of it.

The pause comes as late as it can (`shortfall.safe_until`), so most runs have none. Training on at a
halted schedule would be no cure: the model would forget the straggler's data all the same.

Nobody waits in a circle, since a member that pauses still sends its last steps, and waits only for
those who are further behind than itself.
"""

from __future__ import annotations

import logging
from collections.abc import Set

from p2pfl.epochs.members.quota import is_due
from p2pfl.epochs.rules.plan.progress import SwarmProgress, Work
from p2pfl.epochs.rules.plan.shortfall import is_lost, safe_until
from p2pfl.epochs.rules.plan.waits import Waits
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_SILENT_S = 5.0


class Stragglers:
    """The node's thread calls `observe` several times a second; any thread may read.

    Args:
        wait_s: how long the run may stand still for one member, over all pauses.

    Attributes:
        protected: the keys of the members for whom this one would pause.
    """

    def __init__(self, progress: SwarmProgress, wait_s: float, now: float) -> None:
        self.protected: Set[str] = frozenset()
        self._progress = progress
        self._wait_s = wait_s
        self._waits = Waits(now)
        self._told: set[str] = set()

    def observe(self, able: Set[str], now: float) -> None:
        """Take the keys of the members that are expected, and neither paused nor in a meeting."""
        # by name, since a member may lose its state at every start
        self.protected = {
            key
            for key, one in self._progress.others.items()
            if key in able and self._waits.seconds(one.seat.name) < self._wait_s
        }
        names = {one.seat.name for one in self.awaited()}
        self._waits.observe(names, now)
        for name in sorted(names - self._told):
            if self._waits.seconds(name) >= _SILENT_S:
                self._told.add(name)
                log.warning("%s", printable(self._text(name)))

    def awaited(self) -> list[Work]:
        """Return the members that must take a step before this one takes its next."""
        if not (protected := self.protected):
            return []
        progress = self._progress
        value = progress.value()
        bound = min(progress.value(progress.latest_batches), safe_until(progress.own))
        return [
            one
            for key, one in progress.others.items()
            if key in protected and safe_until(one) < bound and not is_lost(one, value)
            if not one.seat.most or is_due(one.batches, one.seat.most, value)
        ]

    @property
    def waiting(self) -> str:
        """Says for whom this member pauses; empty if it does not."""
        awaited = self.awaited()
        return self._text(min(awaited, key=safe_until).seat.name) if awaited else ""

    def _text(self, name: str) -> str:
        return (
            f"pausing for {name}, which is slow or stalls, since the result would be partial "
            f"without its steps; {self._wait_s / 60:g} min at most"
        )
