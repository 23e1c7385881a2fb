"""What the statements of all members add up to: the proposal to answer, and the best seal.

Nothing here depends on who proposed or on the order in which statements arrived. So any member can
complete a seal whose proposer has died, and members with the same statements agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from p2pfl.core.results.seal import Candidate, IsSigned, Receipt, Seal, pack
from p2pfl.core.results.statement import Answer, Proposal, Statement
from p2pfl.core.wire.messages import AGE_MAX, DOCUMENT_BYTES_MAX

_SEAL_BYTES_MAX = DOCUMENT_BYTES_MAX - 150_000
"""Leaves room in a statement for a proposal and an answer."""


@dataclass(kw_only=True)
class Ledger:
    """One node's view of the statements.

    Attributes:
        is_member: whether a peer is in the swarm now.
        is_signed: checks a receipt; None in an open swarm.
        is_robust: a single member decides nothing, so only seals that this node signed count.
        statements: by author, this node's included.
    """

    me: str
    swarm: str
    is_member: Callable[[str], bool]
    is_signed: IsSigned | None
    is_robust: bool
    statements: dict[str, Statement]
    _checked: list[Statement] = field(default_factory=list)
    _verdicts: dict[Seal, bool] = field(default_factory=dict)

    @property
    def own(self) -> Statement:
        """This node's statement."""
        return self.statements[self.me]

    def of_epoch(self) -> dict[str, Statement]:
        """The statements of this node's run and generation."""
        epoch = self.own.epoch
        return {node: one for node, one in self.statements.items() if one.epoch == epoch}

    @property
    def result(self) -> Seal | None:
        """This node's result, unless it is of an earlier epoch."""
        result = self.own.result
        return result if result is not None and self._counts(result.candidate) else None

    def next_number(self) -> int:
        """A number above those of all candidates, also of a proposer that has crashed since."""
        answers = (one.answer for one in self.statements.values() if one.answer is not None)
        numbers = [*(one.number for one in self._candidates()), *(one.number for one in answers)]
        return min(1 + max(numbers, default=0), AGE_MAX)

    def next_era(self) -> int:
        """An era above those of all candidates."""
        return min(1 + max((one.era for one in self._candidates()), default=0), AGE_MAX)

    def has_final_proposal(self) -> bool:
        """Whether anybody has proposed to end this run; its sites may have signed that."""
        return any(proposal.candidate.ending for _, proposal in self._proposals())

    def newest_proposal(self) -> tuple[str, Proposal] | None:
        """The proposer and proposal that this node works on; a site only on those that name it."""
        own = self.own
        proposals = [
            (node, proposal)
            for node, proposal in self._proposals()
            if (node == self.me or self.is_member(node))
            and (not own.has_data or self.me in (site.node for site in proposal.candidate.sites))
        ]
        return max(proposals, key=lambda one: (one[1].candidate.number, one[0]), default=None)

    def answers(self, candidate: Candidate) -> dict[str, Answer]:
        """Those of its sites that have answered, by id."""
        digest = candidate.digest
        statements = {site.node: self.statements.get(site.node) for site in candidate.sites}
        answers = {node: one.answer for node, one in statements.items() if one and one.answer}
        return {node: answer for node, answer in answers.items() if answer.candidate == digest}

    def seals(self) -> list[Seal]:
        """The valid seals of this epoch or a later one: members' results, and completed ones."""
        statements = list(self.statements.values())
        if [*map(id, statements)] != [*map(id, self._checked)]:
            self._checked = statements
            stated = [one.result for one in statements if one.result is not None]
            completed = (self._completed(proposal) for _, proposal in self._proposals())
            known = self._verdicts
            found = dict.fromkeys([*stated, *filter(None, completed)])
            self._verdicts = {one: known.get(one) or self._holds(one) for one in found}
        valid = (seal for seal, holds in self._verdicts.items() if holds)
        return [seal for seal in valid if self._counts(seal.candidate)]

    def holders(self, seal: Seal) -> list[str]:
        """Those whose result is this seal's model, and as final as it is."""
        return [
            node
            for node, one in self.statements.items()
            if one.result is not None
            and one.result.candidate.model == seal.candidate.model
            and one.result.is_final == seal.is_final
        ]

    def _counts(self, candidate: Candidate) -> bool:
        return candidate.swarm == self.swarm and candidate.epoch >= self.own.epoch

    def _candidates(self) -> Iterator[Candidate]:
        for statement in self.statements.values():
            for record in (statement.proposal, statement.result):
                if record is not None:
                    yield record.candidate

    def _proposals(self) -> Iterator[tuple[str, Proposal]]:
        for node, statement in self.statements.items():
            proposal = statement.proposal
            if proposal is None or not self._counts(proposal.candidate):
                continue
            if proposal.candidate.layout == self.own.layout:
                yield node, proposal

    def _completed(self, proposal: Proposal) -> Seal | None:
        candidate = proposal.candidate
        answers = self.answers(candidate).items()
        receipts = {node: answer.receipt for node, answer in answers if answer.receipt}
        if len(receipts) < len(candidate.sites):
            return None
        receipts = {**self._earlier_receipts(candidate), **receipts}
        return Seal(candidate, tuple(receipts[node] for node in sorted(receipts)))

    def _earlier_receipts(self, candidate: Candidate) -> Mapping[str, Receipt]:
        """What absent sites have signed of the same model before."""
        result = self.own.result
        if result is None or result.candidate.model != candidate.model:
            return {}
        absent = {one.node for one in candidate.unsigned}
        return {receipt.node: receipt for receipt in result.receipts if receipt.node in absent}

    def _holds(self, seal: Seal) -> bool:
        if self.is_robust and self.own.has_data:
            signers = [site.node for site in seal.candidate.sites]
            if self.me not in signers:
                return False
        return not seal.defect(self.is_signed) and len(pack(seal)) <= _SEAL_BYTES_MAX
