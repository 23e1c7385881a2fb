"""The seals that one node knows of: the best, the final one, and those that it could store."""

from __future__ import annotations

import math

from p2pfl.core.limits import put_bounded
from p2pfl.core.results.seal import SITES_MAX, Candidate, Seal
from p2pfl.results.seals.rules.ledger import StatementLedger
from p2pfl.results.seals.rules.statement import Answer

_SEALS_REMEMBERED = 4 * SITES_MAX


class KnownSeals:
    """Call `observe` whenever the ledger has changed.

    Attributes:
        current: the valid seals of this epoch.
        best: the highest of them.
        final: the seal with which this node's run has ended, whether or not it has the model.
        number: the highest of the candidates that were sealed.
    """

    def __init__(self, ledger: StatementLedger) -> None:
        self.current: list[Seal] = []
        self.best: Seal | None = None
        self.final: Seal | None = None
        self.number = 0
        self._ledger = ledger
        self._of_all_epochs: list[Seal] = []
        self._seen: dict[str, None] = {}
        self._signed_number = 0.0
        self._signed_ends: set[bytes] = set()

    def observe(self) -> list[Seal]:
        """Read the ledger, and return the seals that were made since the last call, in order."""
        ledger = self._ledger
        self._of_all_epochs = ledger.seals()
        self.current = [seal for seal in self._of_all_epochs if ledger.is_current(seal.candidate)]
        self.best = max(self.current, key=lambda seal: seal.rank, default=None)
        # A host goes on passing models around until it has stored the last one itself.
        known = self.current if ledger.own.has_data else filter(None, [ledger.result])
        ends = [s for s in known if s.is_complete or s.candidate.digest in self._signed_ends]
        self.final = max(ends, key=lambda seal: seal.rank, default=None)
        new = []
        for seal in sorted(self.current, key=lambda seal: seal.candidate.number):
            if not self.has(seal.candidate):
                put_bounded(self._seen, seal.candidate.digest.hex(), None, _SEALS_REMEMBERED)
            if seal.candidate.number > self.number:  # a proposer may forget the count in a crash
                self.number = seal.candidate.number
                new.append(seal)
        return new

    def resume(self, answer: Answer | None, *, has_crashed: bool) -> None:
        """Take this site's last answer from before a restart."""
        if has_crashed:  # it may have signed more than it remembers
            self._signed_number = math.inf
        elif answer is not None and answer.receipt is not None:
            self._signed_number = answer.number

    def on_signed(self, candidate: Candidate) -> None:
        """Take note that this site has signed a candidate."""
        if candidate.ending:
            self._signed_ends.add(candidate.digest)
        else:
            self._signed_number = candidate.number

    def has(self, candidate: Candidate) -> bool:
        """Return whether a candidate has been sealed."""
        return candidate.digest.hex() in self._seen

    @property
    def is_sure_of_result(self) -> bool:
        """Whether this node knows of no better seal, and has signed nothing that may be one."""
        return self._signed_number <= self.number and not self.better()

    def better(self) -> list[Seal]:
        """Those that this node could store in place of its result, best first."""
        ledger, own = self._ledger, self._ledger.own
        if self.final is not None and not self.final.is_complete:
            better = [] if own.result == self.final else [self.final]
        else:
            seals = [s for s in self._of_all_epochs if s.is_final or ledger.is_current(s.candidate)]
            better = [one for one in seals if own.result is None or one.rank > own.result.rank]
        return sorted(filter(self._may_store, better), key=lambda seal: seal.rank, reverse=True)

    def _may_store(self, seal: Seal) -> bool:
        ledger, candidate = self._ledger, seal.candidate
        is_closed = bool(candidate.members or candidate.ending)
        if ledger.own.has_data and is_closed and ledger.me not in candidate.named:
            return False
        return candidate.layout == ledger.own.layout or ledger.has_stored(
            ledger.me, candidate.model
        )
