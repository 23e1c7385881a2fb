"""How a member without data outlives a run.

It keeps the result for the sites that missed the end. When those have left and the site of another
run calls, it gives its model up, so that no weights pass from one study to the next.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from p2pfl.core.replication.documents import DocumentStore
from p2pfl.core.results.ends import ENDS, Ends
from p2pfl.core.results.ledger import Ledger
from p2pfl.core.results.seal import Seal, pack


@dataclass(kw_only=True)
class Hosting:
    """Publishes the ends that a host has seen, and says when it is needed for another run.

    Attributes:
        callers: returns the ids of the nodes that have called with another model.
        end: the seal with which the run ended, while none of its sites is here.
        is_vacating: the host is to be replaced by one without a model.
    """

    ledger: Ledger
    documents: DocumentStore
    callers: Callable[[], Collection[str]]
    end: Seal | None = None
    is_vacating: bool = False
    _published: Ends | None = None

    def tick(self, now: float) -> None:
        """Act on the ledger as it is now."""
        ledger = self.ledger
        end = self._end_of_result()
        ends = self._published or ledger.ends.get(ledger.me, Ends())
        if end is not None and not ends.has(end):
            ends = ends.with_seal(end)
        if ends.seals and ends is not self._published:
            self._published = ends
            self.documents.publish(ENDS, pack(ends), now)
        present = ledger.present()
        is_attended = end is not None and not present.keys().isdisjoint(end.candidate.named)
        self.end = None if is_attended else end
        if self.end is None or self.is_vacating:
            return
        named = self.end.candidate.named
        sites = {node for node, one in ledger.statements.items() if one.has_data}
        if (sites - named.keys()) & {*present, *self.callers()}:
            self.documents.retire(named, now)  # or their statistics would enter the next spec
            self.is_vacating = True

    def _end_of_result(self) -> Seal | None:
        """The seal that ended the run of this host's result, even if the host was off then."""
        result = self.ledger.result
        if result is None or result.is_final:
            return result
        return self.ledger.end_of(result)
