"""Records a node's events in its journal, counters and log.

All counters are bounded, because untrusted peers choose their keys.
"""

from __future__ import annotations

import logging
import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from p2pfl.core import events
from p2pfl.core.events import ACCEPTED, STALENESS_EDGES, Outcome
from p2pfl.core.exchange.mixing import MixResult
from p2pfl.core.limits import put_bounded, smoothed
from p2pfl.core.wire.messages import Body, payload_of
from p2pfl.errors import ConfigError, DeviceError, OutOfMemoryError, RuleError, lack_of_memory
from p2pfl.ports import Clock, Journal
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

BUG: Final = "bug"
"""The fault kind of an unexpected exception."""

_BUG_SHOWN = 200
_REASONS = 32
"""Distinct reasons counted per peer; the text of a `WireError` contains peer input."""

_MIN_TIMEOUTS = 3
"""Timeouts without any success that indicate a persistent problem."""


@dataclass(slots=True)
class Counters:
    """The counters of one node; `limit` bounds the number of peers tracked.

    Attributes:
        initiator, responder: exchanges by outcome, at either end.
        faults: our own, by kind.
        by_peer: faults of others, by reason.
        staleness, distance: moving averages over exchanges that moved something.
        staleness_counts: these exchanges, by bins of their staleness (`STALENESS_EDGES`).
        staleness_sum: of all of them, in cycles.
    """

    limit: int
    initiator: Counter[str] = field(default_factory=Counter)
    responder: Counter[str] = field(default_factory=Counter)
    faults: Counter[events.FaultKind] = field(default_factory=Counter)
    by_peer: dict[str, Counter[str]] = field(default_factory=dict)
    staleness: float = 0.0
    distance: float = 0.0
    staleness_counts: list[int] = field(default_factory=lambda: [0] * (len(STALENESS_EDGES) - 1))
    staleness_sum: float = 0.0

    @property
    def has_only_timeouts(self) -> bool:
        """Whether several exchanges timed out and none has ever succeeded."""
        if self.initiator[Outcome.TIMEOUT] < _MIN_TIMEOUTS:
            return False
        return not any(
            ended[done] for ended in (self.initiator, self.responder) for done in ACCEPTED
        )

    def exchange(self, role: str, outcome: str, staleness: float, distance: float | None) -> None:
        """Count one end of an exchange; `distance` is None where nothing flowed.

        A non-finite distance (overflow) is skipped, because it would corrupt the mean permanently.
        """
        (self.initiator if role == "initiator" else self.responder)[outcome] += 1
        if distance is not None and math.isfinite(distance):
            self.staleness = smoothed(self.staleness, staleness)
            self.staleness_sum += staleness
            self.distance = smoothed(self.distance, distance)
            place = bisect_right(STALENESS_EDGES, staleness) - 1
            self.staleness_counts[min(max(place, 0), len(self.staleness_counts) - 1)] += 1

    def count_peer_fault(self, peer: str, reason: str) -> None:
        """Count a peer's fault; peers and reasons beyond the limits share an overflow entry."""
        if peer not in self.by_peer and len(self.by_peer) >= self.limit:
            peer = "others"
        reasons = self.by_peer.setdefault(peer, Counter())
        reasons[reason if reason in reasons or len(reasons) < _REASONS else "other"] += 1


class Recorder:
    """The journal, the counters and the log of one node.

    Args:
        journal: takes every event.
        clock: monotonic seconds.
        limit: maximum number of peers with their own fault counters.

    Attributes:
        counters: totals since the node started.
        failing_s: for how long every exchange has failed, as of the latest one.
        lack_of_memory, rule_error: has made an exchange fail, for which the node stops.
        device_error: likewise, or a checkpoint.
        warnings: the latest about the user's rules and codec, by subject.
        last_mixes: the time and the distance of each peer's last exchange; None keeps none.
        is_locked_out: returns whether the swarm's key is refused to an id.
    """

    def __init__(self, journal: Journal, clock: Clock, limit: int) -> None:
        self.counters = Counters(limit)
        self.failing_s = 0.0
        self._failing_since = math.inf
        self.lack_of_memory: OutOfMemoryError | None = None
        self.rule_error: RuleError | None = None
        self.device_error: DeviceError | None = None
        self.last_mixes: dict[str, tuple[float, float]] | None = None
        self.warnings: dict[str, str] = {}
        self.is_locked_out: Callable[[str], bool] = lambda _: False
        self._journal = journal
        self._clock = clock

    def record(self, event: events.Event) -> None:
        """Write an event to the journal."""
        self._journal.record(event)

    def redirect(self, journal: Journal) -> Journal:
        """Write to this journal from now on; return the previous one, for it to pass events on."""
        previous, self._journal = self._journal, journal
        return previous

    def notice(self, kind: str, detail: str, peer: str | None = None) -> None:
        """Record a noteworthy change that is not an error of this node."""
        self._journal.record(events.Notice(self._clock(), kind, detail, peer))

    def fault(self, kind: events.FaultKind, detail: str) -> None:
        """Record a non-fatal error of this node."""
        # an exchange stays unresolved whenever a peer vanishes, and nobody can act on that
        log.log(logging.INFO if kind == "unresolved" else logging.WARNING, "%s: %s", kind, detail)
        self.counters.faults[kind] += 1
        self._journal.record(events.Fault(self._clock(), kind, detail))

    def bug(self, where: str, error: Exception) -> None:
        """Record an unexpected exception in `where`; call it from the `except` block."""
        if lack := lack_of_memory(error, "an exchange"):
            self.lack_of_memory = lack
            return
        if isinstance(error, DeviceError):
            self.device_error = error
            return
        if isinstance(error, RuleError):
            self.rule_failed(error)
            if error.is_fatal:
                self.rule_error = error
            return
        if isinstance(error, ConfigError):
            log.error("%s", error)
        else:
            log.error(
                "unexpected exception in %s; please report this p2pfl bug", where, exc_info=error
            )
        self.fault(BUG, f"{where}: {type(error).__name__}: {error}"[:_BUG_SHOWN])

    def rule_failed(self, error: RuleError) -> None:
        """Count and show the failure of a user's function; call it from the `except` block."""
        self.warnings["failure"] = text = printable(str(error))
        self.fault("rule", text)

    @property
    def blocking_failure(self) -> str | None:
        """The failure of a user's function, as long as no exchange has succeeded."""
        has_mixed = any(self.counters.staleness_counts) or self.counters.initiator[Outcome.SWAP]
        return None if has_mixed else self.warnings.get("failure")

    def warn(self, subject: str, text: str) -> None:
        """Log a warning once, and show it in the status until its text is empty."""
        if not text:
            self.warnings.pop(subject, None)
        elif self.warnings.get(subject) != text:
            self.warnings[subject] = text
            log.warning("%s", text)

    def members(self, changes: Iterable[events.MemberChanged]) -> None:
        """Record membership changes."""
        for seen in changes:
            # the failure detector sees only the silence that follows a lock-out
            is_cut_off = seen.status != "alive" and seen.reason not in ("left", "denied")
            is_cut_off &= self.is_locked_out(seen.peer)
            change = replace(seen, reason="it is locked out") if is_cut_off else seen
            log.info("peer %s is %s (%s)", change.peer[:8], change.status, change.reason)
            self._journal.record(change)

    def exchange(
        self,
        peer: str,
        role: str,
        mixed: MixResult,
        *,
        received: Body | None,
        sent: Body | None,
        seconds: float,
    ) -> None:
        """Record one end of an exchange after its mixing has finished."""
        distance = mixed.norm.norm / mixed.weight if mixed.norm and mixed.weight else None
        outcome = str(mixed.outcome)
        delay = mixed.staleness if outcome == Outcome.FLOW else 0.0
        self.counters.exchange(role, outcome, delay, distance)
        now = self._clock()
        if self.last_mixes is not None and outcome in ACCEPTED:
            mix = now, math.inf if distance is None else distance
            put_bounded(self.last_mixes, peer, mix, self.counters.limit)
        self._failing_since = math.inf if outcome in ACCEPTED else min(self._failing_since, now)
        self.failing_s = max(now - self._failing_since, 0.0)
        taken, given = payload_of(received), payload_of(sent)
        self._journal.record(
            events.Exchanged(
                now,
                peer,
                role,
                outcome,
                mixed.weight,
                mixed.staleness,
                distance or mixed.distance,
                taken.data.nbytes if taken else 0,
                given.data.nbytes if given else 0,
                seconds,
                mixed.reach,
            )
        )
