"""When a swarm seals a model, and when its run ends: one node's decisions, without I/O.

    propose   the site with the lowest id freezes a model, once all of the swarm train together
    tally     (tables) sites compare its predictions with their labels, and its bias is shifted
    sign      each site scores it, and adds a receipt to its statement
    seal      whoever sees all receipts has a seal; the highest is the result (`Seal.rank`)
    end       once a member asks for it, the result is proposed again, as final

Training goes on meanwhile, and waits for nothing. Nobody is elected: when the proposer dies, the
next id proposes, and two proposers at once only cost a round. A final candidate has the model of
the result, so two of them name the same model unless the swarm was split.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from p2pfl.core.generations import age_of, generation_of, steps_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.ledger import Ledger
from p2pfl.core.results.pace import SealPace
from p2pfl.core.results.plateau import Plateau
from p2pfl.core.results.provenance import DAY_S
from p2pfl.core.results.roster import Roster, roll_call
from p2pfl.core.results.seal import SITES_MAX, Candidate, Seal, Why
from p2pfl.core.results.statement import Proposal, Statement
from p2pfl.support.text import printable
from p2pfl.support.units import duration_text, list_text

PLATEAU = "more training brought no gain"
_SEALS_REMEMBERED = 4 * SITES_MAX
_USUAL_END_S = 10.0
_SILENT_MIN_S = 300.0
"""A member that is here has at least so long to sign, however short the wait for absent ones."""
_FIRST_TIMEOUT_S = 30.0
"""For a proposal; it doubles with each that runs out, since a model may take hours to move."""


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
        roster: as of the last `observe`.
        seals: likewise; the valid ones.
        members: how many sites the run is to have; 0 if it has no end.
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
        self.pace = SealPace(situation.steps)
        self.seals: list[Seal] = []
        self.members = ledger.own.members
        self.ending = ""
        self.ending_since = math.inf
        self._peers = peers
        self._wait_s = wait_s
        self._is_costly = is_costly
        self._situation = situation
        self._trained_together_at = result_at
        self._all_here_at = situation.now
        self._company: tuple[str, ...] = ()
        self._silent: set[str] = set()
        self._plateau = Plateau(situation.steps)
        self._era = -1
        self._sealed: dict[str, None] = {}
        self._sealed_number = 0
        self._urgent = ""
        self._proposed_at = -math.inf
        self._timeout_s = _FIRST_TIMEOUT_S
        self._is_end_urgent = False
        self.roster = Roster((), {}, {}, {})
        self.observe({}, situation)

    def state(self, **changes: Any) -> None:
        """Change fields of this node's statement."""
        self.ledger.statements[self.ledger.me] = replace(self.ledger.own, **changes)

    # --- input -----------------------------------------------------------------------------------

    def observe(self, others: Mapping[str, Statement], situation: Situation) -> None:
        """Take the statements of all members as they are now."""
        ledger = self.ledger
        self._situation = situation
        ledger.statements = {**others, ledger.me: ledger.own}
        self._follow_epoch()
        self.seals = ledger.seals()
        if not ledger.is_robust:
            here = (
                node for node in ledger.of_epoch() if node == ledger.me or ledger.is_member(node)
            )
            self.members = max(ledger.statements[node].members for node in here)
        self._call_roll()
        self._follow_seals()
        self._ask_if_done()
        self._decide_ending()

    def finish(self, reason: str) -> None:
        """Ask for the run to end now, with one last seal if nobody is away."""
        self._urgent = self._urgent or printable(reason)[:200]
        if not self.ledger.own.is_urgent:
            self.state(ending=self._urgent, is_urgent=True, wants=self.ledger.next_number())

    def ask_for_seal(self) -> bool:
        """Ask for a seal of the model as it is now; False if none can be made."""
        if not self._can_seal_unasked():
            return False
        self.state(wants=self.ledger.next_number())
        return True

    def _follow_epoch(self) -> None:
        ledger, situation = self.ledger, self._situation
        own = ledger.own
        run = own.run if ledger.is_robust else max(one.run for one in ledger.statements.values())
        generation = max(
            generation_of(situation.age), own.result.candidate.epoch[1] if own.result else 0
        )
        if (run, generation) != own.epoch:
            self.state(run=run, generation=generation, ending="", is_urgent=False, wants=0)
            self._silent.clear()
            self._era = -1
            self._plateau = Plateau(situation.steps)
            self.pace.together_since = situation.steps
            if self._urgent:
                self.finish(self._urgent)
        facts = situation.rows, situation.is_paused, bool(situation.finished)
        if (own.rows, own.is_paused, own.is_finished) != facts:
            self.state(rows=facts[0], is_paused=facts[1], is_finished=facts[2])
            if facts[2] and not (own.is_finished or self.members):
                self.ask_for_seal()  # few steps follow, if any

    def _call_roll(self) -> None:
        ledger, situation = self.ledger, self._situation
        best = max(self.seals, key=lambda seal: seal.rank, default=None)
        expected = best.candidate.roster if best is not None else {}
        is_ending_unsealed = best is None and bool(ledger.own.ending)
        met = self._met() if self.members or is_ending_unsealed else {}
        if is_ending_unsealed or len(expected) < self.members <= len(met):
            expected = met | expected  # those that have gone before they signed a seal
        roster = roll_call(ledger.me, ledger.statements, self._peers, expected, self._silent)
        self.roster = roster
        company = (*roster.ids, *roster.unable, *roster.awaited)
        if company != self._company:
            self._company = company
            self.pace.together_since = situation.steps
        if not roster.missing:
            self._all_here_at = situation.now
        if not roster.awaited and best is not None:
            self._trained_together_at = situation.today

    def _met(self) -> dict[str, str]:
        """Names by id, of the sites that have been in this run; an absent name counts once."""
        ledger = self.ledger
        sites = {node: one.name for node, one in ledger.of_epoch().items() if one.has_data}
        here = {n: name for n, name in sites.items() if n == ledger.me or ledger.is_member(n)}
        away = {name: node for node, name in sites.items() if name not in here.values()}
        return here | {node: name for name, node in away.items()}

    def _follow_seals(self) -> None:
        steps = self._situation.steps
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

    def _ask_if_done(self) -> None:
        ledger, roster, situation = self.ledger, self.roster, self._situation
        if not (self.members and ledger.own.has_data):
            return
        if self.waiting_left_s <= 0 and self._has_met():
            names = list_text(sorted(roster.missing.values()))
            self.finish(f"{names} stayed away for {duration_text(self._wait_s)}")
        if ledger.own.ending or not self._is_complete() or len(roster.sites) < self.members:
            return
        training = (ledger.statements[node] for node in roster.ids if node not in roster.paused)
        if situation.finished and all(one.is_finished for one in training):
            self.state(ending=situation.finished, wants=ledger.next_number())
        elif self._plateau.is_reached and self.pace.is_settled(situation.steps):
            self.state(ending=PLATEAU)

    def _is_complete(self) -> bool:
        """Whether nobody is away, and nobody paused who is still waited for."""
        roster = self.roster
        return not roster.missing and (not roster.paused or self._has_waited())

    def _has_met(self) -> bool:
        sizes = (len(seal.candidate.sites) for seal in self.seals)
        return max(len(self._met()), *sizes, 0) >= self.members

    def _decide_ending(self) -> None:
        roster, now = self.roster, self._situation.now
        asking = {node: one for node, one in self.ledger.of_epoch().items() if one.ending}
        if self.ledger.is_robust and 2 * len(asking.keys() & roster.ids) <= len(roster.sites):
            asking = {}
        urgent = [one.ending for one in asking.values() if one.is_urgent]
        patient = [one.ending for one in asking.values()] if self._is_complete() else []
        self._is_end_urgent = bool(urgent)
        self.ending = min(urgent or patient, default="")
        self.ending_since = min(self.ending_since, now) if self.ending else math.inf
        if now - self.ending_since > max(self._wait_s, _SILENT_MIN_S) and self.final is None:
            self._silent |= self._unanswered().keys() - {self.ledger.me}
            self.ending_since = now

    # --- what is known ---------------------------------------------------------------------------

    @property
    def final(self) -> Seal | None:
        """The seal with which the run has ended, whether or not this node has its model."""
        best = max(self.seals, key=lambda seal: seal.rank, default=None)
        return best if best is not None and best.is_final else None

    @property
    def waiting_left_s(self) -> float:
        """For the missing sites of a run with an end."""
        return self._all_here_at + self._wait_s - self._situation.now

    @property
    def has_wanted_seal(self) -> bool:
        """Whether the seal of `ask_for_seal` is made."""
        return self._sealed_number >= self.ledger.own.wants

    def better_seals(self) -> list[Seal]:
        """Those of this node's layout that rank above its result, best first."""
        own = self.ledger.own
        fitting = (seal for seal in self.seals if seal.candidate.layout == own.layout)
        better = [one for one in fitting if own.result is None or one.rank > own.result.rank]
        return sorted(better, key=lambda seal: seal.rank, reverse=True)

    def open_proposal(self) -> tuple[str, Proposal] | None:
        """The proposer and the proposal that is not sealed yet."""
        newest = self.ledger.newest_proposal()
        if newest is None or self.final is not None:
            return None
        return None if newest[1].candidate.digest.hex() in self._sealed else newest

    @property
    def is_held_up(self) -> bool:
        """Whether nothing is sealed because sites are away or paused."""
        return not self.roster.has_quorum and bool(self.roster.awaited) and not self._has_waited()

    def overdue(self) -> dict[str, str]:
        """Names by id, of those on whom the end has been waiting for a while."""
        is_late = self._situation.now - self.ending_since > _USUAL_END_S
        return self._unanswered() if is_late else {}

    def _unanswered(self) -> dict[str, str]:
        """Names by id, of those on whom the next seal waits."""
        if (opened := self.open_proposal()) is None:
            return {site.node: site.name for site in self.roster.sites[:1]}
        proposer, proposal = opened
        answers = self.ledger.answers(proposal.candidate)
        sites = {site.node: site.name for site in proposal.candidate.sites}
        late = {node: name for node, name in sites.items() if node not in answers}
        return late or {proposer: self._peers.peer(proposer).name}

    # --- what to do ------------------------------------------------------------------------------

    def to_answer(self) -> Proposal | None:
        """The proposal that this site is to tally or sign."""
        own = self.ledger.own
        if not own.has_data or (opened := self.open_proposal()) is None:
            return None
        candidate = opened[1].candidate
        if own.answer is not None and own.answer.candidate == candidate.digest:
            return None
        if self.ledger.is_robust and not self._agrees(candidate):
            return None
        return opened[1]

    def _agrees(self, candidate: Candidate) -> bool:
        """Whether this node would have proposed the same, but for the weights."""
        if candidate.sites != self.roster.sites or candidate.epoch != self.ledger.own.epoch:
            return False
        if not candidate.ending:
            return self.roster.has_quorum or self._is_end_urgent or self._has_waited()
        result = self.ledger.result
        return bool(self.ending and result and result.candidate.model == candidate.model)

    def to_propose(self) -> Step | None:
        """What this node is to propose now."""
        ledger, roster, situation = self.ledger, self.roster, self._situation
        if roster.ids[:1] != (ledger.me,) or len(roster.sites) > SITES_MAX or self.final:
            return None
        if (proposal := self._own_open_proposal()) is not None:
            if situation.now - self._proposed_at <= self._timeout_s:
                is_answered = len(ledger.answers(proposal.candidate)) == len(roster.sites)
                return Step.NEXT_DRAFT if proposal.drafts and is_answered else None
            self._timeout_s *= 2
        wanted = range(self._sealed_number + 1, ledger.next_number() + 1)
        is_wanted = any(one.wants in wanted for one in ledger.of_epoch().values())
        if self.ending:
            return self._to_propose_at_end(is_wanted=is_wanted)
        is_due = self.pace.is_due(situation.steps, situation.traffic_bytes, situation.now)
        return Step.FRESH if (is_wanted or is_due) and self._can_seal_unasked() else None

    def _to_propose_at_end(self, *, is_wanted: bool) -> Step | None:
        ledger, result = self.ledger, self.ledger.result
        is_catching_up = self._situation.now - self.ending_since < _FIRST_TIMEOUT_S
        if is_catching_up and self.better_seals():
            return None
        if result is None or result.candidate.layout != ledger.own.layout:
            return Step.FRESH
        if ledger.has_final_proposal():
            return Step.FINAL
        if not self._is_complete():  # only a visitor is left out of a new seal
            is_new_needed = self._situation.has_outgrown_result and not self.members
        else:
            signers = tuple(site.node for site in result.candidate.sites)
            is_new_needed = is_wanted or (self._is_end_urgent and signers != self.roster.ids)
        return Step.FRESH if is_new_needed else Step.FINAL

    def _own_open_proposal(self) -> Proposal | None:
        """This node's proposal, as long as it can still be sealed."""
        opened = self.open_proposal()
        if opened is None or opened[0] != self.ledger.me:
            return None
        candidate = opened[1].candidate
        is_outdated = bool(candidate.ending) and not self.ending
        return None if is_outdated or candidate.sites != self.roster.sites else opened[1]

    def _can_seal_unasked(self) -> bool:
        roster = self.roster
        if self._is_costly and not self.members:
            return False
        if len(roster.sites) < (1 if self.members == 1 else 2):
            return False
        return roster.has_quorum or self._has_waited()

    def _has_waited(self) -> bool:
        """Whether the swarm goes on without those that it awaits."""
        roster = self.roster
        if self.members and roster.missing:
            return self.waiting_left_s <= 0
        # a statement expires a day after its author was last heard of, by the calendar
        was_heard = not self.ledger.statements.keys().isdisjoint(roster.missing)
        return self._situation.today - self._trained_together_at > DAY_S and not was_heard

    def candidate(self, step: Step, model: bytes) -> Candidate:
        """The candidate for a step, with this digest of its weights; it counts as proposed."""
        ledger, roster, situation = self.ledger, self.roster, self._situation
        own, result = ledger.own, ledger.result
        self._proposed_at = situation.now
        number = ledger.next_number()
        if step is Step.NEXT_DRAFT and own.proposal is not None:
            return replace(own.proposal.candidate, number=number, model=model)
        is_dropping = bool(self.ending) or self._has_waited()
        candidate = Candidate(
            swarm=ledger.swarm,
            layout=own.layout,
            run=own.run,
            era=ledger.next_era(),
            number=number,
            age=age_of(own.generation, steps_of(situation.age)),
            model=model,
            sites=roster.sites,
            unsigned=roster.unsigned(Why.DROPPED if is_dropping else Why.ABSENT),
            members=self.members,
            ending="",
            at=situation.today,
        )
        if result is None:
            return candidate
        before = result.candidate
        if step is Step.FINAL:
            return replace(candidate, era=before.era, age=before.age, ending=self.ending)
        is_same_era = _company(before) == _company(candidate)
        return replace(candidate, era=before.era) if is_same_era else candidate


def _company(candidate: Candidate) -> tuple[object, ...]:
    """What two candidates must share for their losses to compare."""
    return candidate.layout, candidate.sites, candidate.roster, bool(candidate.members)
