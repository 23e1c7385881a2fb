"""When a swarm seals a model, and when its run ends: one node's decisions, without I/O.

    propose   the site with the lowest id freezes a model, once all of the run train together
    tally     (tables) sites compare its predictions with their labels, and it is calibrated
    sign      each site scores it, and adds a receipt to its statement
    seal      whoever sees all receipts has a seal; the highest is the result (`Seal.rank`)
    end       once a member asks for it, the result is proposed again, as final

Which of these may happen depends on the `Phase`. Training goes on meanwhile, and waits for nothing.
Nobody is elected: when the proposer dies, the next id proposes, and two proposers at once only cost
a round.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from p2pfl.core.generations import generation_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.seal import SITES_MAX, Candidate, Fact, Seal, Site
from p2pfl.results.rules.attendance import RunAttendance
from p2pfl.results.rules.candidates import Candidates
from p2pfl.results.rules.ends import Ends
from p2pfl.results.rules.ledger import Ledger
from p2pfl.results.rules.pace import SealPace
from p2pfl.results.rules.plateau import Plateau
from p2pfl.results.rules.roster import Roster
from p2pfl.results.rules.statement import Answer, Proposal, Statement
from p2pfl.support.text import printable
from p2pfl.support.units import duration_text, list_text

PLATEAU = "more training brought no gain"
_SEALS_REMEMBERED = 4 * SITES_MAX
_USUAL_END_S = 10.0
_SILENT_MIN_S = 300.0
"""A member that is here has at least so long to sign, however short the wait for absent ones."""
_FIRST_TIMEOUT_S = 30.0
"""For a proposal; it doubles with each that runs out, since a model may take hours to move."""


class Phase(Enum):
    """The state of a node's run. The first that holds is taken."""

    TOO_MANY = auto()
    """There are more sites than a seal can name, so nothing is sealed."""
    ENDED = auto()
    """The run has a complete end, or this node has signed a partial one since it started."""
    ENDING = auto()
    """A member has asked for the end; training halts, and the last seal is made."""
    GATHERING = auto()
    """The run has an end, and its sites have not all met yet."""
    AWAITING = auto()
    """Sites are away or paused, so nothing is sealed, and what they signed stays the result."""
    TRAINING = auto()
    """All train together, and seal from time to time."""


class Step(Enum):
    """What a node is to propose."""

    FRESH = auto()
    NEXT_DRAFT = auto()
    FINAL = auto()


@dataclass(frozen=True, slots=True)
class Situation:
    """What a node knows of itself.

    Attributes:
        steps: the local steps that it has taken itself.
        rows, is_paused: see `Statement`.
        finished: why it has nothing more to learn, as a node that rests; empty if it has.
        has_outgrown_result: its result is from before most of the learning.
        now, today: monotonic seconds, and Unix seconds.
    """

    age: int
    steps: int
    traffic_bytes: int
    rows: int
    is_paused: bool
    finished: str
    has_outgrown_result: bool
    now: float
    today: float


class Sealing:
    """Call `observe` regularly, and then do what the other methods say.

    Args:
        ledger: with this node's first statement.
        wait_s: for an absent site, in a run with an end.
        is_costly: the model is so large that it is sealed only in a run with an end.
        result_at: Unix seconds at which its result was stored.

    Attributes:
        phase: as of the last `observe`, like the following.
        seals: the valid ones of this epoch.
        best: the highest of them.
        final: the seal with which this node's run has ended, whether or not it has the model.
        ending: why the run is ending now; empty while it goes on.
        ending_since: when that began.
    """

    def __init__(
        self,
        ledger: Ledger,
        peers: PeerTable,
        situation: Situation,
        *,
        wait_s: float,
        is_costly: bool,
        result_at: float,
    ) -> None:
        self.ledger = ledger
        self.attendance = RunAttendance(
            ledger, peers, wait_s=wait_s, now=situation.now, result_at=result_at
        )
        self.pace = SealPace(situation.steps)
        self.phase = Phase.TRAINING
        self.seals: list[Seal] = []
        self.best: Seal | None = None
        self.final: Seal | None = None
        self.ending = ""
        self.ending_since = math.inf
        self._candidates = Candidates(ledger, self.attendance)
        self._peers = peers
        self._wait_s = wait_s
        self._is_costly = is_costly
        self._situation = situation
        self._first_run = ledger.own.run
        self._of_all_epochs: list[Seal] = []
        self._company: tuple[str, ...] = ()
        self._plateau = Plateau(situation.steps)
        self._era = -1
        self._sealed: dict[str, None] = {}
        self._sealed_number = 0
        self._signed_number = 0.0
        self._signed_ends: set[bytes] = set()
        self._proposed_at = -math.inf
        self._timeout_s = _FIRST_TIMEOUT_S
        self.observe({}, {}, situation)

    @property
    def roster(self) -> Roster:
        """Who is here, and who is missing."""
        return self.attendance.roster

    @property
    def members(self) -> int:
        """How many sites the run is to have; 0 if it has no end."""
        return self.attendance.members

    def state(self, **changes: Any) -> None:
        """Change fields of this node's statement."""
        self.ledger.statements[self.ledger.me] = replace(self.ledger.own, **changes)

    # --- input -----------------------------------------------------------------------------------

    def resume(self, before: Statement | None, *, has_crashed: bool) -> None:
        """Take up this node's last statement from before a restart."""
        if before is not None and before.epoch == self.ledger.own.epoch:
            self.state(met=before.met, answer=before.answer)
            if before.is_asking:  # but the others may have ended meanwhile, so wait for all
                self.state(ending=before.ending, wants=before.wants)
            if before.answer is not None and before.answer.receipt is not None:
                self._signed_number = before.answer.number
        if has_crashed:  # it may have signed more than it remembers
            self._signed_number = math.inf

    def observe(
        self, others: Mapping[str, Statement], ends: Mapping[str, Ends], situation: Situation
    ) -> None:
        """Take the documents of all members as they are now."""
        self._situation = situation
        self.ledger.take(others, ends)
        self._follow_epoch()
        self._follow_seals()
        self._follow_sites()
        self._ask_if_done()
        self._decide_ending()
        self.phase = self._phase()

    def finish(self, reason: str) -> None:
        """Ask for the run to end now, with one last seal if nobody is away."""
        own = self.ledger.own
        if self.final is None and not (own.is_urgent and own.is_asking):
            wants = self.ledger.next_number()
            self.state(ending=printable(reason)[:200], is_urgent=True, wants=wants)

    def ask_for_seal(self) -> bool:
        """Ask for a seal of the model as it is now; False if none can be made."""
        if not self._can_seal_unasked():
            return False
        self.state(wants=self.ledger.next_number())
        return True

    def withdraw(self) -> None:
        """Seal nothing any more, since the swarm has too many sites."""
        self.phase = Phase.TOO_MANY

    def on_answer(self, candidate: Candidate, answer: Answer) -> None:
        """State this site's answer to a candidate."""
        self.state(answer=answer)
        if answer.receipt is not None and candidate.ending:
            self._signed_ends.add(candidate.digest)
        elif answer.receipt is not None:
            self._signed_number = candidate.number

    def _follow_epoch(self) -> None:
        ledger, situation = self.ledger, self._situation
        own = ledger.own
        stored = own.result.candidate.epoch if own.result else (1, 0)
        # A host falls back when those who raised the number have gone without a result.
        runs = [stored[0], own.run if own.has_data else self._first_run]
        if not ledger.is_robust:
            runs += [one.run for node, one in ledger.present().items() if node != ledger.me]
        epoch = max(runs), max(generation_of(situation.age), stored[1])
        if epoch != own.epoch:
            self.state(
                run=epoch[0], generation=epoch[1], met=(), ending="", is_urgent=False, wants=0
            )
            self.attendance.silent.clear()
            self.final = None
            self._era = -1
            self._plateau = Plateau(situation.steps)
            self.pace.together_since = situation.steps
            if own.is_urgent and own.is_asking and own.has_data:
                self.finish(own.ending)
        facts = situation.rows, situation.is_paused, bool(situation.finished)
        if (own.rows, own.is_paused, own.is_finished) != facts:
            self.state(rows=facts[0], is_paused=facts[1], is_finished=facts[2])
            if facts[2] and not (own.is_finished or self.members):
                self.ask_for_seal()  # few steps follow, if any

    def _follow_seals(self) -> None:
        ledger, steps = self.ledger, self._situation.steps
        self._of_all_epochs = ledger.seals()
        self.seals = [seal for seal in self._of_all_epochs if ledger.is_current(seal.candidate)]
        self.best = max(self.seals, key=lambda seal: seal.rank, default=None)
        # A host goes on passing models around until it has stored the last one itself.
        known = self.seals if ledger.own.has_data else filter(None, [ledger.result])
        ends = [s for s in known if s.is_complete or s.candidate.digest in self._signed_ends]
        self.final = max(ends, key=lambda seal: seal.rank, default=None)
        for seal in sorted(self.seals, key=lambda seal: seal.candidate.number):
            candidate = seal.candidate
            if candidate.digest.hex() in self._sealed:
                continue
            put_bounded(self._sealed, candidate.digest.hex(), None, _SEALS_REMEMBERED)
            if candidate.number <= self._sealed_number:
                continue  # an earlier one, or its proposer has forgotten the count in a crash
            self._sealed_number = candidate.number
            self._timeout_s = _FIRST_TIMEOUT_S
            if candidate.era != self._era:
                self._era = candidate.era
                self._plateau = Plateau(steps)
            if seal.loss is not None:
                self._plateau.record(seal.loss, steps)

    def _follow_sites(self) -> None:
        attendance, situation = self.attendance, self._situation
        attendance.observe(self.best, situation.now, situation.today)
        met = tuple(Site(node, name, 0) for node, name in attendance.met().items())
        if met != self.ledger.own.met and self.ledger.own.has_data:
            self.state(met=met)
        roster = attendance.roster
        company = (*roster.ids, *roster.unable, *roster.awaited)
        if company != self._company:
            self._company = company
            self.pace.on_new_company(situation.steps)

    def _ask_if_done(self) -> None:
        ledger, attendance, situation = self.ledger, self.attendance, self._situation
        roster = attendance.roster
        if not (self.members and ledger.own.has_data and attendance.has_met):
            return
        if attendance.waiting_left_s <= 0:
            names = list_text(sorted(roster.missing.values()))
            self.finish(f"{names} stayed away for {duration_text(self._wait_s)}")
        if ledger.own.is_asking or not attendance.is_complete or len(roster.sites) < self.members:
            return
        training = (ledger.statements[node] for node in roster.ids if node not in roster.paused)
        if situation.finished and all(one.is_finished for one in training):
            self.state(ending=situation.finished, is_urgent=False, wants=ledger.next_number())
        elif self._plateau.is_reached and self.pace.is_settled(situation.steps):
            self.state(ending=PLATEAU, is_urgent=False, wants=0)

    def _decide_ending(self) -> None:
        ledger, roster, now = self.ledger, self.roster, self._situation.now
        asking = {node: one for node, one in self._of_run().items() if one.is_asking}
        if ledger.is_robust and 2 * len(asking.keys() & roster.ids) <= len(roster.sites):
            asking = {}
        urgent = [one.ending for one in asking.values() if one.is_urgent]
        patient = [one.ending for one in asking.values()] if self.attendance.is_complete else []
        self.ending = min(urgent or patient, default="")
        self.ending_since = min(self.ending_since, now) if self.ending else math.inf
        if now - self.ending_since > max(self._wait_s, _SILENT_MIN_S) and self.final is None:
            self.attendance.silent |= self._unanswered().keys() - {ledger.me}
            self.ending_since = now

    def _of_run(self) -> dict[str, Statement]:
        """The statements whose requests count: a node that has gone asks for nothing."""
        epoch = self.ledger.own.epoch
        return {node: one for node, one in self.ledger.present().items() if one.epoch == epoch}

    def _phase(self) -> Phase:
        attendance, roster = self.attendance, self.roster
        count = len(roster.sites) + len(roster.unable)
        if self.final is None and (self.phase is Phase.TOO_MANY or count > SITES_MAX):
            return Phase.TOO_MANY
        if self.final is not None:
            return Phase.ENDED
        if self.ending:
            return Phase.ENDING
        if not attendance.has_met:
            return Phase.GATHERING
        return Phase.AWAITING if roster.awaited and not attendance.may_seal else Phase.TRAINING

    # --- what is known ---------------------------------------------------------------------------

    @property
    def has_wanted_seal(self) -> bool:
        """Whether the seal of `ask_for_seal` is made."""
        return self._sealed_number >= self.ledger.own.wants

    def better_seals(self) -> list[Seal]:
        """Those that this node could store in place of its result, best first."""
        ledger, own = self.ledger, self.ledger.own
        if self.final is not None and not self.final.is_complete:
            better = [] if own.result == self.final else [self.final]
        else:
            seals = [s for s in self._of_all_epochs if s.is_final or ledger.is_current(s.candidate)]
            better = [one for one in seals if own.result is None or one.rank > own.result.rank]
        return sorted(filter(self._may_store, better), key=lambda seal: seal.rank, reverse=True)

    def _may_store(self, seal: Seal) -> bool:
        ledger, candidate = self.ledger, seal.candidate
        is_closed = bool(candidate.members or candidate.ending)
        if ledger.own.has_data and is_closed and ledger.me not in candidate.named:
            return False
        return candidate.layout == ledger.own.layout or ledger.has_stored(
            ledger.me, candidate.model
        )

    def open_proposal(self) -> tuple[str, Proposal] | None:
        """The proposer and the proposal that is not sealed yet."""
        newest = self.ledger.newest_proposal()
        if newest is None or self.phase in (Phase.ENDED, Phase.TOO_MANY):
            return None
        return None if newest[1].candidate.digest.hex() in self._sealed else newest

    def overdue(self) -> dict[str, str]:
        """Names by id, of those on whom the end has been waiting for a while."""
        is_late = self._situation.now - self.ending_since > _USUAL_END_S
        return self._unanswered() if is_late else {}

    def _unanswered(self) -> dict[str, str]:
        """Names by id, of those on whom the next seal waits."""
        if (opened := self.open_proposal()) is None:
            return {site.node: site.name for site in self._signers()[:1]}
        proposer, proposal = opened
        answers = self.ledger.answers(proposal.candidate)
        sites = {site.node: site.name for site in proposal.candidate.sites}
        late = {node: name for node, name in sites.items() if node not in (*answers, proposer)}
        return late or {proposer: self._peers.peer(proposer).name}

    # --- what to sign ----------------------------------------------------------------------------

    def to_answer(self) -> Proposal | None:
        """The proposal that this site is to tally or sign."""
        own = self.ledger.own
        if not own.has_data or (opened := self.open_proposal()) is None:
            return None
        candidate = opened[1].candidate
        if own.answer is not None and own.answer.candidate == candidate.digest:
            return None
        if self._drops_a_site(candidate) or (self.ledger.is_robust and not self._agrees(candidate)):
            return None
        # The proposer signs last, so it never has to wonder whether an absent site has sealed this.
        is_to_be_sealed = opened[0] == self.ledger.me and not (candidate.ending or opened[1].drafts)
        if is_to_be_sealed and len(self.ledger.answers(candidate)) < len(candidate.sites) - 1:
            return None
        return opened[1]

    def facts_for(self, candidate: Candidate) -> tuple[Fact, ...]:
        """Return what this site's receipt for a candidate says of the run."""
        return self._candidates.facts_for(candidate, self.seals)

    def _drops_a_site(self, candidate: Candidate) -> bool:
        """Whether it ends the run without an absent site, although all have signed another model.

        Release 0.4 proposes that after a new spec.
        """
        whole = [
            seal.candidate.model for seal in self.seals if not seal.gap and self._able_to_sign(seal)
        ]
        is_risky = bool(candidate.ending and self.members and self.roster.missing and whole)
        return is_risky and candidate.model not in whole

    def _agrees(self, candidate: Candidate) -> bool:
        """Whether this node would have proposed the same, but for the weights."""
        if candidate.sites != self._signers() or candidate.epoch != self.ledger.own.epoch:
            return False
        if not candidate.ending:
            return self.attendance.may_seal or self.phase is Phase.ENDING
        return self.phase is Phase.ENDING and self.ledger.has_stored(
            self.ledger.me, candidate.model
        )

    # --- what to propose -------------------------------------------------------------------------

    def to_propose(self) -> Step | None:
        """What this node is to propose now."""
        ledger, situation, signers = self.ledger, self._situation, self._signers()
        if (
            self.phase in (Phase.ENDED, Phase.TOO_MANY)
            or not signers
            or signers[0].node != ledger.me
        ):
            return None
        if (proposal := self._own_open_proposal()) is not None:
            if situation.now - self._proposed_at <= self._timeout_s:
                is_answered = len(ledger.answers(proposal.candidate)) == len(signers)
                return Step.NEXT_DRAFT if proposal.drafts and is_answered else None
            self._timeout_s *= 2
        if self.phase is Phase.ENDING:
            if self.better_seals() and situation.now - self.ending_since < _FIRST_TIMEOUT_S:
                return None  # its model is on the way
            return Step.FRESH if self._last_seal() is None else Step.FINAL
        # A site that is alone has no traffic by which sealing could be paced.
        traffic_bytes = situation.traffic_bytes if len(signers) > 1 else math.inf
        is_due = self.pace.is_due(situation.steps, traffic_bytes, situation.now)
        return Step.FRESH if (is_due or self._is_wanted()) and self._can_seal_unasked() else None

    def fresh_candidate(self, model: bytes, trainers: Mapping[str, str]) -> Candidate:
        """Return the candidate for `Step.FRESH`, with these weights and their trainers by id."""
        situation = self._situation
        self._proposed_at = situation.now
        return self._candidates.fresh(
            model,
            trainers,
            age=situation.age,
            today=situation.today,
            drops_missing=self.phase is Phase.ENDING and self._misses_only_visitors(),
            best=self.best,
        )

    def next_draft(self, draft: Candidate, model: bytes) -> Candidate:
        """Return the candidate for `Step.NEXT_DRAFT`, which differs only in its weights."""
        self._proposed_at = self._situation.now
        return replace(draft, number=self.ledger.next_number(), model=model)

    def final_candidate(self) -> Candidate:
        """Return the candidate for `Step.FINAL`."""
        base, situation = self._last_seal(), self._situation
        assert base is not None
        self._proposed_at = situation.now
        is_sure = self._signed_number <= self._sealed_number and not self.better_seals()
        return self._candidates.final(
            base, self._signers(), self.ending, today=situation.today, is_sure=is_sure
        )

    def _last_seal(self) -> Seal | None:
        """The seal with whose model the run ends; None if one more is to be made first."""
        ledger, attendance, best = self.ledger, self.attendance, self.best
        base = ledger.result
        if best is not None and ledger.me not in best.candidate.named and self._able_to_sign(best):
            base = best  # this site has come later, and stores none of the earlier seals
        if base is None or not self._able_to_sign(base):
            return None
        is_owed = not attendance.is_complete and bool(base.signers.keys() & self.roster.awaited)
        is_owed = is_owed and not self._misses_only_visitors()
        is_settled = is_owed or ledger.has_final_proposal(after=self._sealed_number)
        return base if is_settled or not self._is_wanted() else None

    def _misses_only_visitors(self) -> bool:
        """Whether those who are away left before most of the learning, in a run without an end."""
        return self._situation.has_outgrown_result and not self.members

    def _signers(self) -> tuple[Site, ...]:
        """Those who are to sign the next candidate; the first of them proposes it."""
        base = self._last_seal() if self.phase is Phase.ENDING else None
        return self.roster.sites if base is None else self._able_to_sign(base)

    def _able_to_sign(self, seal: Seal) -> tuple[Site, ...]:
        """A model of an earlier spec cannot be moved or scored, so only its holders can sign it."""
        ledger, candidate = self.ledger, seal.candidate
        if candidate.layout == ledger.own.layout:
            return self.roster.sites
        return tuple(s for s in self.roster.sites if ledger.has_stored(s.node, candidate.model))

    def _is_wanted(self) -> bool:
        wanted = range(self._sealed_number + 1, self.ledger.next_number() + 1)
        return any(one.wants in wanted for one in self._of_run().values())

    def _own_open_proposal(self) -> Proposal | None:
        """This node's proposal, as long as it can still be sealed."""
        opened = self.open_proposal()
        if opened is None or opened[0] != self.ledger.me:
            return None
        candidate = opened[1].candidate
        is_outdated = bool(candidate.ending) and not self.ending
        return None if is_outdated or candidate.sites != self._signers() else opened[1]

    def _can_seal_unasked(self) -> bool:
        if self.phase is Phase.TOO_MANY or (self._is_costly and not self.members):
            return False
        has_company = len(self.roster.sites) >= (1 if self.members == 1 else 2)
        return has_company and self.attendance.may_seal
