"""How a member without data outlives a run.

It keeps the result for the sites that missed the end. When the sites of its run have left and the
site of another calls, it gives its model up, so that no weights pass from one study to the next.
That costs a run which was only interrupted nothing, since its sites have the model themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.replication.documents import DocumentStore
from p2pfl.core.results.seal import Seal, pack
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.results.seals.rules.ends import ENDS, Ends
from p2pfl.results.seals.rules.ledger import StatementLedger

_ABANDONED_S = 20.0
"""Sites are away for less while they change to a new spec."""


@dataclass(kw_only=True)
class Hosting:
    """Publishes the ends that a host has seen, and says when it is needed for another run.

    Attributes:
        callers: returns the ids of the nodes that have called with another model.
        attended_at: when a site of the host's run was last here.
        end: the seal with which the run ended, while none of its sites is here.
        is_vacating: the host is to be replaced by one without a model.
    """

    ledger: StatementLedger
    peers: PeerTable
    documents: DocumentStore
    callers: Callable[[], Collection[str]]
    attended_at: float
    end: Seal | None = None
    is_vacating: bool = False
    _is_attended: bool = False
    _ends: Ends | None = None

    def resume(self, ends: Ends | None, now: float) -> bool:
        """Take up this host's list of ends; return whether it has given up its stored result."""
        result = self.ledger.own.result
        if ends is not None:
            self._publish(ends, now)
        return ends is not None and result is not None and ends.given_up == result.candidate.digest

    def keeps_apart(self, peer: str) -> bool:
        """Return whether a site may be of another run, since nobody is here to take it in."""
        result = self.ledger.result
        if result is None or self._is_attended or peer in result.candidate.named:
            return False
        return self.end is not None or bool(result.candidate.members)

    def tick(self, now: float) -> None:
        """Act on the ledger as it is now."""
        ledger, ends = self.ledger, self._ends or Ends()
        result = ledger.result
        # The run may have ended while this host was off.
        end = result if result is None or result.is_final else ledger.end_of(result)
        if end is not None and not ends.has(end):
            self._publish(ends.with_seal(end), now)
        here = {node for node, one in ledger.present().items() if one.has_data}
        served = end or result
        own_sites = served.candidate.named.keys() if served else here
        self._is_attended = not here.isdisjoint(own_sites)
        self.end = None if self._is_attended else end
        if self._is_attended:
            self.attended_at = now
        elif newcomers := self._newcomers({*here, *self.callers()} - own_sites, now):
            self._vacate(newcomers, now)

    def _newcomers(self, callers: set[str], now: float) -> set[str]:
        """The sites for which the host gives up a run that none of its own attends."""
        ledger, result = self.ledger, self.ledger.result
        sites = {n: one for n, one in ledger.statements.items() if n in callers and one.has_data}
        if self.is_vacating or ledger.own.layout == NO_MODEL:
            return set()
        if self.end is not None:
            return set(sites)
        # Without an end, sites may take turns, and rely on the host to carry the model.
        is_open_ended = result is not None and not result.candidate.members
        if is_open_ended or now - self.attended_at < _ABANDONED_S:
            return set()
        if any(not self.peers.supports(peer, Capability.SEALS) for peer in self.peers.trainers()):
            return set()  # training loops use the host
        return {node for node, one in sites.items() if one.members}

    def _vacate(self, newcomers: set[str], now: float) -> None:
        ledger = self.ledger
        if (result := ledger.own.result) is not None:
            self._publish(replace(self._ends or Ends(), given_up=result.candidate.digest), now)
        # Or the statistics of the earlier sites would enter the next spec.
        sites = {node for node, one in ledger.statements.items() if one.has_data}
        self.documents.retire(sites - newcomers, now)
        self.is_vacating = True

    def _publish(self, ends: Ends, now: float) -> None:
        self._ends = ends
        self.documents.publish(ENDS, pack(ends), now)
