"""Records a node's events in its journal, counters and log.

It makes no decisions, and bounds everything that comes from peers.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from p2pfl.core import events
from p2pfl.core.messages import Body, payload_of
from p2pfl.core.mixing import MixResult
from p2pfl.ports import Clock, Journal

log = logging.getLogger(__name__)

BUG = "bug"
"""The fault kind of an unexpected exception."""

_BUG_SHOWN = 200


class Recorder:
    """The journal, the counters and the log of one node.

    Args:
        journal: takes every event.
        clock: monotonic seconds.
        limit: maximum number of peers with their own fault counters.

    Attributes:
        counters: totals since the node started.
    """

    def __init__(self, journal: Journal, clock: Clock, limit: int) -> None:
        self.counters = events.Counters(limit)
        self._journal = journal
        self._clock = clock

    def record(self, event: events.Event) -> None:
        """Write an event to the journal."""
        self._journal.record(event)

    def notice(self, kind: str, detail: str, peer: str | None = None) -> None:
        """Record a noteworthy change that is not an error of this node."""
        self._journal.record(events.Notice(self._clock(), kind, detail, peer))

    def fault(self, kind: str, detail: str) -> None:
        """Record a non-fatal error of this node."""
        log.warning("%s: %s", kind, detail)
        self.counters.faults[kind] += 1
        self._journal.record(events.Fault(self._clock(), kind, detail))

    def bug(self, where: str, error: Exception) -> None:
        """Record an unexpected exception in `where`; call it from the `except` block."""
        log.error("a bug of p2pfl, please report it with these lines: %s", where, exc_info=error)
        self.fault(BUG, f"{where}: {type(error).__name__}: {error}"[:_BUG_SHOWN])

    @contextmanager
    def guard(self, doing: str, peer: str) -> Iterator[None]:
        """Record a surprise inside, which goes on to whoever serves the peer and survives it."""
        try:
            yield
        except Exception as error:
            self.bug(f"{doing} {peer[:8]}", error)
            raise

    def members(self, changes: Iterable[events.MemberChanged]) -> None:
        """Record membership changes."""
        for change in changes:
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
        self.counters.exchange(role, mixed.outcome, mixed.staleness, distance)
        self._journal.record(
            events.Exchanged(
                self._clock(),
                peer,
                role,
                mixed.outcome,
                mixed.weight,
                mixed.staleness,
                distance or mixed.distance,
                _payload_bytes(received),
                _payload_bytes(sent),
                seconds,
                mixed.reach,
            )
        )


def _payload_bytes(body: Body | None) -> int:
    payload = payload_of(body)
    return payload.data.nbytes if payload is not None else 0
