"""What the members' statements add up to: who is in this node's run, its proposals, and its seals.

A swarm's name and a run's number do not identify a run, since the next study may use both again.
A complete end names its sites, and they are in that run for good. All other nodes are in another
run, in which neither the statements nor the seals of those sites count.

Nothing here depends on who proposed or on the order in which statements arrived. So any member can
complete a seal whose proposer has died, and members with the same statements agree.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from p2pfl.core.results.seal import Candidate, IsSigned, Receipt, Seal, pack
from p2pfl.core.wire.messages import AGE_MAX, DOCUMENT_BYTES_MAX
from p2pfl.results.seals.rules.ends import Ends
from p2pfl.results.seals.rules.statement import Answer, Proposal, Statement

_SEAL_BYTES_MAX = DOCUMENT_BYTES_MAX - 150_000
"""Leaves room in a statement for a proposal and an answer."""
_NOBODY = ""
"""Stands for the holder of a seal that only a host's list of ends has."""


@dataclass(kw_only=True)
class StatementLedger:
    """One node's view of the statements.

    Attributes:
        is_member: whether a peer is in the swarm now, with a model that can mix with this node's.
        is_signed: checks a receipt; None in an open swarm.
        is_robust: a single member decides nothing, so only seals that this node signed count.
        statements: by author, this node's included, without those of other runs.
        last_run: this node takes no part in runs with a higher number.
        ends: the hosts' lists of earlier ends, by author.
        other_ends: the complete ends of the runs that this node is not in.
    """

    me: str
    swarm: str
    is_member: Callable[[str], bool]
    is_signed: IsSigned | None
    is_robust: bool
    statements: dict[str, Statement]
    last_run: float = math.inf
    ends: Mapping[str, Ends] = field(default_factory=dict)
    other_ends: list[Seal] = field(default_factory=list)
    _checked: list[object] = field(default_factory=list)
    _verdicts: dict[Seal, bool] = field(default_factory=dict)
    _valid: list[tuple[str, Seal]] = field(default_factory=list)
    _finished: dict[str, int] = field(default_factory=dict)
    _of_other_runs: set[str] = field(default_factory=set)

    def take(self, others: Mapping[str, Statement], ends: Mapping[str, Ends]) -> None:
        """Take the documents of all members as they are now."""
        own = self.own
        self.statements = {**others, self.me: own}
        self.ends = ends
        records = [*self.statements.values(), *ends.values()]
        if [*map(id, records)] != [*map(id, self._checked)]:
            self._checked = [*records]
            self._check_seals()
            self._find_other_runs()
        for node in self._of_other_runs:
            self.statements.pop(node, None)
        if own.result is not None and self._is_foreign(own.result):
            self.statements[self.me] = replace(own, result=None)

    # --- who is in the run -----------------------------------------------------------------------

    @property
    def own(self) -> Statement:
        """This node's statement."""
        return self.statements[self.me]

    def is_of_other_run(self, node: str) -> bool:
        """Return whether a node is known to belong to a run that has ended without this one."""
        return node in self._of_other_runs

    def of_epoch(self) -> dict[str, Statement]:
        """The statements of this node's run and generation."""
        epoch = self.own.epoch
        return {node: one for node, one in self.statements.items() if one.epoch == epoch}

    def present(self) -> dict[str, Statement]:
        """Return the statements of this node and of the members that can mix with it now."""
        return {node: one for node, one in self.statements.items() if self._is_present(node)}

    def runs_of_others(self) -> list[int]:
        """Return the numbers of the runs into which this node may follow other members."""
        if self.is_robust:
            return []
        own, others = self.own, self.present()
        if own.has_data and own.result is not None and own.result.is_complete:
            # New rows bring a new spec, and a site that has ended keeps its old one.
            partners = (item for item in self.statements.items() if item[0] in own.result.sites)
            others |= {node: one for node, one in partners if one.layout != own.layout}
        runs = (one.run for node, one in others.items() if node != self.me)
        return [run for run in runs if run <= self.last_run]

    def _is_present(self, node: str) -> bool:
        statement = self.statements.get(node)
        if statement is None or statement.layout != self.own.layout:
            return False
        return node == self.me or self.is_member(node)

    def _find_other_runs(self) -> None:
        complete = dict.fromkeys(seal for _, seal in self._valid if seal.is_complete)
        self.other_ends = [seal for seal in complete if not self._is_own_end(seal)]
        self._finished = {}
        for seal in sorted(self.other_ends, key=lambda seal: seal.candidate.run):
            candidate = seal.candidate
            # A liar could name others beside their earlier receipts, and so drive them out.
            nodes = [site.node for site in candidate.sites] if self.is_robust else candidate.named
            self._finished |= dict.fromkeys(nodes, candidate.run)
        runs = {node: one.run for node, one in self.statements.items()}
        self._of_other_runs = {n for n, run in self._finished.items() if runs.get(n, 0) <= run}
        for node, one in self.statements.items():
            result = one.result
            if result and one.run <= result.candidate.run and self._is_foreign(result):
                self._of_other_runs.add(node)  # such as a host that still serves that run
        self._of_other_runs.discard(self.me)

    def _is_own_end(self, seal: Seal) -> bool:
        """A site's end names it. A host's is any that it has not yet put behind it."""
        own = self.own
        if own.has_data:
            return self.me in seal.candidate.named
        is_served = own.result is not None and _is_end_of(seal, own.result)
        return is_served or not self.ends.get(self.me, Ends()).has(seal)

    def _is_foreign(self, seal: Seal) -> bool:
        if self.own.has_data and self.me in seal.candidate.named:
            return False
        run = seal.candidate.run
        return any(self._finished.get(site.node, 0) >= run for site in seal.candidate.sites)

    # --- seals -----------------------------------------------------------------------------------

    @property
    def result(self) -> Seal | None:
        """This node's result, unless it is of an earlier epoch."""
        result = self.own.result
        return result if result is not None and self.is_current(result.candidate) else None

    def is_current(self, candidate: Candidate) -> bool:
        """Return whether a candidate is of this node's epoch or a later one."""
        return candidate.swarm == self.swarm and candidate.epoch >= self.own.epoch

    def seals(self) -> list[Seal]:
        """Return the valid seals of this node's run, of all epochs."""
        counted = (seal for holder, seal in self._valid if self._counts(seal, holder))
        return [seal for seal in counted if not self._is_foreign(seal)]

    def _counts(self, seal: Seal, holder: str) -> bool:
        """Whether a seal names this node, or a member that is here vouches for it."""
        own, candidate = self.own, seal.candidate
        if candidate.run > self.last_run:
            return False
        if self.is_robust and own.has_data:
            asked = {site.node for site in candidate.sites}
            # A site that was away believes an end which most of the sites that it knows have made.
            known = own.result.sites.keys() if own.result else set()
            is_ended = self.me in seal.signers and 2 * len(asked & known) > len(known) > 0
            return self.me in asked or (is_ended and seal.is_complete)
        if self.me in candidate.named:
            return True
        if not self._is_present(holder):
            return False
        # A host's seal may be that of a study which was given up.
        is_from_host = own.has_data and not self.statements[holder].has_data
        return not (is_from_host and (candidate.members or candidate.ending))

    def end_of(self, seal: Seal) -> Seal | None:
        """Return the complete end of the run that a seal is from, if one is known."""
        ends = (end for _, end in self._valid if end.is_complete)
        return next((end for end in ends if _is_end_of(end, seal)), None)

    def holders(self, seal: Seal) -> list[str]:
        """Those whose result is this seal's model, and as final as it is."""
        return [
            node
            for node, one in self.statements.items()
            if one.result is not None
            and one.result.candidate.model == seal.candidate.model
            and (one.result.is_final, one.result.is_complete) == (seal.is_final, seal.is_complete)
        ]

    def has_stored(self, node: str, model: bytes) -> bool:
        """Return whether a node's result has these weights, under whichever seal."""
        result = self.statements[node].result
        return result is not None and result.candidate.model == model

    def _check_seals(self) -> None:
        """Find the valid seals and their holders: stated ones, and those that can be completed."""
        found = [(node, one.result) for node, one in self.statements.items() if one.result]
        found += [(_NOBODY, seal) for ends in self.ends.values() for seal in ends.seals]
        known, self._verdicts = self._verdicts, {}
        self._valid = [(node, seal) for node, seal in found if self._holds(seal, known)]
        for node, one in self.statements.items():
            seal = None if one.proposal is None else self._completed(one.proposal.candidate)
            if seal is not None and self._holds(seal, known):
                self._valid.append((node, seal))

    def _holds(self, seal: Seal, known: Mapping[Seal, bool]) -> bool:
        if seal not in self._verdicts:
            self._verdicts[seal] = known.get(seal) or (
                seal.candidate.swarm == self.swarm
                and not seal.defect(self.is_signed)
                and len(pack(seal)) <= _SEAL_BYTES_MAX
            )
        return self._verdicts[seal]

    def _completed(self, candidate: Candidate) -> Seal | None:
        answers = self.answers(candidate).items()
        receipts = {node: answer.receipt for node, answer in answers if answer.receipt}
        if len(receipts) < len(candidate.sites):
            return None
        receipts = {**self._earlier_receipts(candidate), **receipts}
        return Seal(candidate, tuple(receipts[node] for node in sorted(receipts)))

    def _earlier_receipts(self, candidate: Candidate) -> Mapping[str, Receipt]:
        """What absent sites have signed of the same model before."""
        absent = {one.node for one in candidate.unsigned}
        alike = (seal for _, seal in self._valid if seal.candidate.model == candidate.model)
        earliest_last = sorted(alike, key=lambda seal: -seal.candidate.number)
        return {r.node: r for seal in earliest_last for r in seal.receipts if r.node in absent}

    # --- proposals -------------------------------------------------------------------------------

    def next_number(self) -> int:
        """A number above those of all candidates, also of a proposer that has crashed since."""
        answers = (one.answer for one in self.statements.values() if one.answer is not None)
        numbers = [*(one.number for one in self._candidates()), *(one.number for one in answers)]
        return min(1 + max(numbers, default=0), AGE_MAX)

    def next_era(self) -> int:
        """An era above those of all candidates."""
        return min(1 + max((one.era for one in self._candidates()), default=0), AGE_MAX)

    def has_final_proposal(self, after: int) -> bool:
        """Whether an end with a number above `after` is proposed; its sites may have signed it."""
        candidates = (proposal.candidate for _, proposal in self._proposals())
        return any(one.ending and one.number > after for one in candidates)

    def newest_proposal(self) -> tuple[str, Proposal] | None:
        """The proposer and proposal that this node works on; a site only on those that name it."""
        proposals = [(n, one) for n, one in self._proposals() if n == self.me or self.is_member(n)]
        return max(proposals, key=lambda one: (one[1].candidate.number, one[0]), default=None)

    def answers(self, candidate: Candidate) -> dict[str, Answer]:
        """Those of its sites that have answered, by id."""
        digest = candidate.digest
        statements = {site.node: self.statements.get(site.node) for site in candidate.sites}
        answers = {node: one.answer for node, one in statements.items() if one and one.answer}
        return {node: answer for node, answer in answers.items() if answer.candidate == digest}

    def _candidates(self) -> Iterator[Candidate]:
        for statement in self.statements.values():
            for record in (statement.proposal, statement.result):
                if record is not None:
                    yield record.candidate

    def _proposals(self) -> Iterator[tuple[str, Proposal]]:
        """Yield those that this node could sign or pass on, with their proposers."""
        own = self.own
        for node, statement in self.statements.items():
            proposal = statement.proposal
            if proposal is None or not self.is_current(proposal.candidate):
                continue
            candidate = proposal.candidate
            is_asked = not own.has_data or any(site.node == self.me for site in candidate.sites)
            fits = candidate.layout == own.layout or self.has_stored(self.me, candidate.model)
            if is_asked and fits:
                yield node, proposal


def _is_end_of(end: Seal, seal: Seal) -> bool:
    """Whether a final seal is of the same run as another seal."""
    has_common_site = not seal.sites.keys().isdisjoint(end.candidate.named)
    return has_common_site and end.candidate.run == seal.candidate.run
