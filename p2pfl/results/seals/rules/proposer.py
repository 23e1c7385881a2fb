"""What the site with the lowest id proposes, and when.

Nobody is elected: when the proposer dies, the next id proposes, and two proposers at once only cost
a round.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from enum import Enum, auto

from p2pfl.core.results.seal import Candidate, Fact
from p2pfl.results.seals.rules.candidates import Candidates
from p2pfl.results.seals.rules.phases import SIGNS, Phase
from p2pfl.results.seals.rules.sealing import Sealing
from p2pfl.results.seals.rules.statement import Proposal

_FIRST_TIMEOUT_S = 30.0
"""For a proposal; it doubles with each that runs out, since a model may take hours to move."""


class Step(Enum):
    """What a node is to propose."""

    FRESH = auto()
    NEXT_DRAFT = auto()
    AGAIN = auto()
    FINAL = auto()


class Proposer:
    """Ask `to_propose` after each `Sealing.observe`, and state the candidate for its step."""

    def __init__(self, sealing: Sealing) -> None:
        self._sealing = sealing
        self._candidates = Candidates(sealing.ledger, sealing.attendance)
        self._proposed_at = -math.inf
        self._timeout_s = _FIRST_TIMEOUT_S
        self._sealed_number = 0

    def to_propose(self) -> Step | None:
        """What this node is to propose now."""
        sealing = self._sealing
        ledger, situation, signers = sealing.ledger, sealing.situation, sealing.signers()
        if sealing.phase not in SIGNS or not signers or signers[0].node != ledger.me:
            return None
        if sealing.seals.number > self._sealed_number:
            self._sealed_number, self._timeout_s = sealing.seals.number, _FIRST_TIMEOUT_S
        if (proposal := self._own_open_proposal()) is not None:
            if sealing.waited_s(self._proposed_at, situation.now) <= self._timeout_s:
                is_answered = len(ledger.answers(proposal.candidate)) == len(signers)
                return Step.NEXT_DRAFT if proposal.drafts and is_answered else None
            self._timeout_s *= 2
        if sealing.phase is Phase.ENDING:
            if sealing.unfinished():
                return None
            if sealing.seals.better() and sealing.seconds_in_phase < _FIRST_TIMEOUT_S:
                return None  # its model is on the way
            if sealing.last_seal() is not None:
                return Step.FINAL
            return Step.AGAIN if proposal and self._may_be_on_its_way(proposal) else Step.FRESH
        # A site that is alone has no traffic by which sealing could be paced.
        traffic_bytes = situation.traffic_bytes if len(signers) > 1 else math.inf
        is_due = sealing.pace.is_due(situation.steps, traffic_bytes, situation.now)
        return Step.FRESH if (is_due or sealing.is_wanted()) and sealing.can_seal() else None

    def fresh_candidate(self, model: bytes, trainers: Mapping[str, str], age: int) -> Candidate:
        """Return the candidate for `Step.FRESH`, with these weights and their trainers by id."""
        sealing, situation = self._sealing, self._sealing.situation
        self._proposed_at = situation.now
        return self._candidates.fresh(
            model,
            trainers,
            age=age,
            today=situation.today,
            drops_missing=sealing.phase is Phase.ENDING and sealing.misses_only_visitors(),
            best=sealing.seals.best,
            short=situation.planned.shortfall if situation.planned else "",
        )

    def next_draft(self, draft: Candidate, model: bytes) -> Candidate:
        """Return the candidate for `Step.NEXT_DRAFT`, or with its own weights for `Step.AGAIN`."""
        self._proposed_at = self._sealing.situation.now
        return replace(draft, number=self._sealing.ledger.next_number(), model=model)

    def final_candidate(self) -> Candidate:
        """Return the candidate for `Step.FINAL`."""
        sealing, situation = self._sealing, self._sealing.situation
        base, is_sure = sealing.last_seal(), sealing.seals.is_sure_of_result
        assert base is not None
        self._proposed_at = situation.now
        return self._candidates.final(
            base, sealing.signers(), sealing.ending, today=situation.today, is_sure=is_sure
        )

    def facts_for(self, candidate: Candidate) -> tuple[Fact, ...]:
        """Return what this site's receipt for a candidate says of this run and of earlier ones."""
        sealing, today = self._sealing, self._sealing.situation.today
        of_run = self._candidates.facts_for(candidate, sealing.seals.current, today)
        of_plan = planned.facts if (planned := sealing.situation.planned) else ()
        if candidate.run == 1:
            return *of_run, *of_plan
        from p2pfl.core.results.ancestry import ancestry_facts

        return *of_run, *ancestry_facts(candidate, sealing.ledger.own.result), *of_plan

    def _may_be_on_its_way(self, proposal: Proposal) -> bool:
        """Whether a site may still be fetching the run's last model, unseen, as from a relay.

        Other weights would make it begin anew, and nobody has trained since these were frozen.
        In robust mode a site also stays silent about a model that is too far from its own.
        """
        sealing, candidate = self._sealing, proposal.candidate
        ledger, situation = sealing.ledger, sealing.situation
        if ledger.is_robust or situation.planned or candidate.ending:
            return False
        is_last = situation.now - self._proposed_at <= sealing.seconds_in_phase
        silent = {site.node for site in candidate.sites} - {ledger.me, *ledger.answers(candidate)}
        return is_last and candidate.layout == ledger.own.layout and bool(silent)

    def _own_open_proposal(self) -> Proposal | None:
        """This node's proposal, as long as it can still be sealed."""
        sealing = self._sealing
        opened = sealing.open_proposal()
        if opened is None or opened[0] != sealing.ledger.me:
            return None
        candidate = opened[1].candidate
        is_outdated = bool(candidate.ending) and sealing.phase is not Phase.ENDING
        return None if is_outdated or candidate.sites != sealing.signers() else opened[1]
