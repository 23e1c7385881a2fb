"""When a swarm seals a model, and when its run ends: one node's decisions, without I/O.

    propose   the site with the lowest id freezes a model, once all of the run train together;
              where the sites' estimates of the mean differ, it is their average (`averaging.py`)
    tally     (tables) sites compare its predictions with their labels, and it is calibrated
    sign      each site scores it, and adds a receipt to its statement
    seal      whoever sees all receipts has a seal; the highest is the result (`Seal.rank`)
    end       once a member asks for it, the result is proposed again, as final

Which of these may happen depends on the phase (`phases.py`). Training goes on meanwhile, and waits
for nothing. `proposer.py` has the decisions that only the proposer takes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from p2pfl.core.generations import generation_of
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.seal import SITES_MAX, Candidate, Fact, Seal, Site
from p2pfl.results.seals.rules.attendance import RunAttendance
from p2pfl.results.seals.rules.ends import Ends
from p2pfl.results.seals.rules.known_seals import KnownSeals
from p2pfl.results.seals.rules.ledger import StatementLedger
from p2pfl.results.seals.rules.pace import SealPace
from p2pfl.results.seals.rules.phases import SIGNS, Condition, Phase, advance
from p2pfl.results.seals.rules.plateau import Plateau
from p2pfl.results.seals.rules.roster import Roster
from p2pfl.results.seals.rules.statement import Answer, Proposal, Statement
from p2pfl.support.text import printable
from p2pfl.support.units import duration_text, list_text

PLATEAU = "more training brought no gain"
_USUAL_END_S = 10.0
_SILENT_MIN_S = 300.0
"""A member that is here has at least so long to sign, however short the wait for absent ones."""


@dataclass(frozen=True, slots=True)
class Planned:
    """The sites of a run by epochs, which seals only its last model.

    Attributes:
        sites: names by id of all that have a plan.
        unfinished: those of them that are here or stalled, and whose last updates this node lacks.
        restarted: those whose statements are from an earlier start, and so ask for nothing.
        apart: those that end without this node, or it without them; they count as away.
        trainers: names by id of those whose steps are in the common model.
        model: the digest of that model, once nobody is `unfinished`.
        shortfall: see `seal.SHORT`.
        facts: for this node's receipt.
    """

    sites: Mapping[str, str]
    unfinished: Mapping[str, str]
    restarted: frozenset[str]
    apart: frozenset[str]
    trainers: Mapping[str, str]
    model: bytes
    shortfall: str
    facts: tuple[Fact, ...]


@dataclass(frozen=True, slots=True)
class Situation:
    """What a node knows of itself.

    Attributes:
        steps: the local steps that it has taken itself.
        rows, is_paused: see `Statement`.
        finished: why it has nothing more to learn, as a node that rests; empty if it has.
        has_outgrown_result: its result is from before most of the learning.
        is_crowded: its swarm has more sites than a seal can name.
        now, today: monotonic seconds, and Unix seconds.
        planned: None unless it trains by epochs.
        can_store: its last attempt to store a sealed model has not failed.
        copied_at: when a copy of a model, to or from it, last got further.
        is_guessing: its model is still at chance.
    """

    age: int
    steps: int
    traffic_bytes: int
    rows: int
    is_paused: bool
    finished: str
    has_outgrown_result: bool
    is_crowded: bool
    now: float
    today: float
    planned: Planned | None = None
    can_store: bool = True
    copied_at: float = -math.inf
    is_guessing: bool = False


@dataclass(frozen=True, slots=True)
class Terms:
    """What a node was started with.

    Attributes:
        run: the number of its run at that time.
        wait_s: for an absent site, in a run with an end.
        names: of the sites that a study lists; empty if any will do.
        is_costly: the model is so large that it is sealed only in a run with an end.
        is_excluded, levels_of: see `MemberRecord`.
    """

    run: int
    wait_s: float
    names: tuple[str, ...] = ()
    is_costly: bool = False
    is_excluded: Callable[[str], bool] = lambda _: False
    levels_of: Callable[[str], bytes | None] = lambda _: None


class Sealing:
    """Call `observe` regularly, and then do what the other methods say.

    Args:
        ledger: with this node's first statement.
        result_at: Unix seconds at which its result was stored.

    Attributes:
        phase, situation: as of the last `observe`.
        ending: why the run is ending; empty while it goes on.
    """

    def __init__(
        self,
        ledger: StatementLedger,
        peers: PeerTable,
        terms: Terms,
        situation: Situation,
        result_at: float,
    ) -> None:
        self.terms = terms
        self.situation = situation
        self.ledger = ledger
        self.seals = KnownSeals(ledger)
        self.attendance = RunAttendance(
            ledger,
            peers,
            terms.names,
            terms.is_excluded,
            wait_s=terms.wait_s,
            now=situation.now,
            result_at=result_at,
            levels_of=terms.levels_of,
        )
        self.pace = SealPace(situation.steps)
        self.plateau = Plateau(situation.steps)
        self.phase = Phase.STARTING
        self._phase_since = situation.now
        self.ending = ""
        self.observe({}, {}, situation)

    @property
    def final(self) -> Seal | None:
        """See `KnownSeals.final`."""
        return self.seals.final

    @property
    def seconds_in_phase(self) -> float:
        """Since the last transition; an end begins anew when it gives up on a silent site."""
        return self.situation.now - self._phase_since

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
        self.seals.resume(self.ledger.own.answer, has_crashed=has_crashed)

    def observe(
        self, others: Mapping[str, Statement], ends: Mapping[str, Ends], situation: Situation
    ) -> None:
        """Take the documents of all members as they are now."""
        self.situation = situation
        self.ledger.take(others, ends)
        self._follow_epoch()
        self._follow_seals()
        self._follow_sites()
        self._ask_if_done()
        self.ending = self._reason_to_end()
        if (phase := advance(self.phase, self._conditions())) is not self.phase:
            self.phase, self._phase_since = phase, situation.now
        self._give_up_on_silent()

    def finish(self, reason: str, *, has_given_up: bool = False) -> None:
        """Ask for the run to end now, with one last seal if nobody is away."""
        own = self.ledger.own
        if self.final is None and not (own.is_urgent and own.is_asking):
            wants = self.ledger.next_number()
            if self.situation.planned:  # all its sites ask, and for the same seal
                asking = [one for one in self._of_run().values() if one.is_asking and one.is_urgent]
                wants = max((one.wants for one in asking), default=wants)
                has_given_up |= any(one.has_given_up and one.ending == reason for one in asking)
            ending = printable(reason)[:200]
            self.state(ending=ending, is_urgent=True, wants=wants, has_given_up=has_given_up)

    def ask_for_seal(self) -> bool:
        """Ask for a seal of the model as it is now; False if none can be made."""
        if not self.can_seal():
            return False
        self.state(wants=self.ledger.next_number())
        return True

    def on_answer(self, candidate: Candidate, answer: Answer) -> None:
        """State this site's answer to a candidate."""
        self.state(answer=answer)
        if answer.receipt is not None:
            self.seals.on_signed(candidate)

    def _conditions(self) -> dict[Condition, bool]:
        return {
            Condition.HAS_END: self.final is not None,
            Condition.IS_CROWDED: self.situation.is_crowded
            or len(self.roster.sites) + len(self.roster.unable) > SITES_MAX,
            Condition.IS_END_ASKED: bool(self.ending),
            Condition.HAVE_MET: self.attendance.has_met,
            Condition.IS_HELD_UP: self.attendance.is_held_up,
        }

    def _follow_epoch(self) -> None:
        ledger, situation = self.ledger, self.situation
        own = ledger.own
        stored = own.result.candidate.epoch if own.result else (1, 0)
        # A host falls back when those who raised the number have gone without a result.
        runs = [stored[0], own.run if own.has_data else self.terms.run]
        runs += ledger.runs_of_others()
        epoch = max(runs), max(generation_of(situation.age), stored[1])
        if epoch != own.epoch:
            self.state(run=epoch[0], generation=epoch[1], met=())
            self.state(ending="", is_urgent=False, wants=0, has_given_up=False)
            self.attendance.silent.clear()
            self.plateau = Plateau(situation.steps)
            self.pace.together_since = situation.steps
            if own.is_urgent and own.is_asking and own.has_data:
                self.finish(own.ending, has_given_up=own.has_given_up)
        facts = situation.rows, situation.is_paused, bool(situation.finished)
        if (own.rows, own.is_paused, own.is_finished) != facts:
            self.state(rows=facts[0], is_paused=facts[1], is_finished=facts[2])
            if facts[2] and not (own.is_finished or self.members):
                self.ask_for_seal()  # few steps follow, if any

    def _follow_seals(self) -> None:
        steps, is_guessing = self.situation.steps, self.situation.is_guessing
        for seal in self.seals.observe():
            if seal.candidate.era != self.plateau.era:
                self.plateau = Plateau(steps, seal.candidate.era)
            if seal.loss is not None:
                self.plateau.record(seal.loss, steps, self.situation.now, is_guessing=is_guessing)

    def _follow_sites(self) -> None:
        attendance, situation = self.attendance, self.situation
        company = self.roster.company
        sites = situation.planned.sites if situation.planned else None
        attendance.apart = situation.planned.apart if situation.planned else frozenset()
        attendance.observe(self.seals.best, situation.now, situation.today, sites)
        met = tuple(Site(node, name, 0) for node, name in attendance.met().items())
        if met != self.ledger.own.met and self.ledger.own.has_data:
            self.state(met=met)
        if self.roster.company != company:
            self.pace.on_new_company(situation.steps)

    def _ask_if_done(self) -> None:
        ledger, attendance, situation = self.ledger, self.attendance, self.situation
        roster = attendance.roster
        if situation.planned or not (self.members and ledger.own.has_data and attendance.has_met):
            return
        names = list_text(sorted(roster.missing.values()))
        if attendance.waits_in_vain:
            self.finish(f"{names} may no longer take part", has_given_up=True)
        elif attendance.waiting_left_s <= 0:
            reason = f"{names} stayed away for {duration_text(self.terms.wait_s)}"
            self.finish(reason, has_given_up=True)
        if ledger.own.is_asking or not attendance.is_complete or len(roster.sites) < self.members:
            return
        training = (ledger.statements[node] for node in roster.ids if node not in roster.paused)
        if situation.finished and all(one.is_finished for one in training):
            self.state(ending=situation.finished, is_urgent=False, wants=ledger.next_number())
        elif self._is_at_plateau():
            self.state(ending=PLATEAU, is_urgent=False, wants=0)

    def _is_at_plateau(self) -> bool:
        """The losses from before a site came say nothing of what its data will bring."""
        best = self.seals.best
        is_of_all = best is not None and best.signers.keys() >= set(self.roster.ids)
        return is_of_all and self.plateau.is_reached and self.pace.is_settled(self.situation.steps)

    def _give_up_on_silent(self) -> None:
        waited_s = self.waited_s(self._phase_since, self.situation.now)
        is_late = waited_s > max(self.terms.wait_s, _SILENT_MIN_S)
        if self.phase is Phase.ENDING and is_late:
            self.attendance.silent |= self._unanswered().keys() - {self.ledger.me}
            self._phase_since = self.situation.now

    def _of_run(self) -> dict[str, Statement]:
        """The statements whose requests count: a node that has gone asks for nothing."""
        epoch, planned = self.ledger.own.epoch, self.situation.planned
        return {
            node: one
            for node, one in self.ledger.present().items()
            if one.epoch == epoch and not (planned and node in planned.restarted | planned.apart)
        }

    # --- what is known ---------------------------------------------------------------------------

    @property
    def has_wanted_seal(self) -> bool:
        """Whether the seal of `ask_for_seal` is made."""
        return self.seals.number >= self.ledger.own.wants

    def waited_s(self, since: float, now: float) -> float:
        """How long a wait for others has lasted; it begins anew while a model's copy gets further.

        In robust mode it does not, or a hostile member could hold up the end by copying slowly.
        """
        return now - (since if self.ledger.is_robust else max(since, self.situation.copied_at))

    def _reason_to_end(self) -> str:
        """Say why the run is to end now; empty while it goes on."""
        ledger, roster = self.ledger, self.roster
        asking = {node: one for node, one in self._of_run().items() if one.is_asking}
        if ledger.is_robust and 2 * len(asking.keys() & roster.ids) <= len(roster.sites):
            return ""
        urgent = [one.ending for one in asking.values() if one.is_urgent]
        patient = [one.ending for one in asking.values()] if self.attendance.is_complete else []
        return min(urgent or patient, default="")

    def open_proposal(self) -> tuple[str, Proposal] | None:
        """The proposer and the proposal that is not sealed yet."""
        newest = self.ledger.newest_proposal()
        if newest is None or self.phase not in SIGNS:
            return None
        return None if self.seals.has(newest[1].candidate) else newest

    def overdue(self) -> dict[str, str]:
        """Names by id, of those on whom the end has been waiting for a while."""
        is_late = self.phase is Phase.ENDING and self.seconds_in_phase > _USUAL_END_S
        return self._unanswered() if is_late else {}

    def unfinished(self) -> dict[str, str]:
        """Names by id, of those for whom the last seal waits; see `Planned` and `RunAttendance`."""
        planned = self.situation.planned
        return {**(planned.unfinished if planned else {}), **self.attendance.stalled}

    def _unanswered(self) -> dict[str, str]:
        """Names by id, of those on whom the next seal waits."""
        if (opened := self.open_proposal()) is None:
            return self.unfinished() or {site.node: site.name for site in self.signers()[:1]}
        proposer, proposal = opened
        answers = self.ledger.answers(proposal.candidate)
        sites = {site.node: site.name for site in proposal.candidate.sites}
        late = {node: name for node, name in sites.items() if node not in (*answers, proposer)}
        return late or {proposer: self.ledger.statements[proposer].name}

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

    def _drops_a_site(self, candidate: Candidate) -> bool:
        """Whether it ends the run without an absent site, though all have signed another model."""
        whole = [
            seal.candidate.model
            for seal in self.seals.current
            if not seal.gap and self._able_to_sign(seal)
        ]
        is_risky = bool(candidate.ending and self.members and self.roster.missing and whole)
        return is_risky and candidate.model not in whole

    def _agrees(self, candidate: Candidate) -> bool:
        """Whether this node would have proposed the same, but for the weights."""
        if candidate.sites != self.signers() or candidate.epoch != self.ledger.own.epoch:
            return False
        if not candidate.ending:
            return self.attendance.may_seal or self.phase is Phase.ENDING
        return self.phase is Phase.ENDING and self.ledger.has_stored(
            self.ledger.me, candidate.model
        )

    # --- the next seal ---------------------------------------------------------------------------

    def last_seal(self) -> Seal | None:
        """The seal with whose model the run ends; None if one more is to be made first."""
        ledger, attendance, best = self.ledger, self.attendance, self.seals.best
        base = ledger.result
        if best is not None and self._leaves_to_others(best) and self._able_to_sign(best):
            base = best
        if base is None or not self._able_to_sign(base):
            return None
        is_owed = not attendance.is_complete and bool(base.signers.keys() & self.roster.awaited)
        is_owed = is_owed and not (self.misses_only_visitors() or self.situation.planned)
        is_settled = is_owed or ledger.has_final_proposal(after=self.seals.number)
        return base if is_settled or not self.is_wanted() else None

    def _leaves_to_others(self, seal: Seal) -> bool:
        """Whether this site will not store a seal: it has come later, or its disk is full."""
        if self.ledger.me not in seal.candidate.named:
            return True
        # a script must get past its epochs even if no disk has room, to save its model elsewhere
        is_safe = bool(self.ledger.holders(seal) or self.situation.planned)
        return is_safe and not self.situation.can_store

    def misses_only_visitors(self) -> bool:
        """Whether those who are away left before most of the learning, in a run without an end."""
        return self.situation.has_outgrown_result and not self.members

    def signers(self) -> tuple[Site, ...]:
        """Those who are to sign the next candidate; the first of them proposes it."""
        base = self.last_seal() if self.phase is Phase.ENDING else None
        return self.roster.sites if base is None else self._able_to_sign(base)

    def _able_to_sign(self, seal: Seal) -> tuple[Site, ...]:
        """A model of an earlier spec cannot be moved or scored, so only its holders can sign it."""
        ledger, candidate = self.ledger, seal.candidate
        if candidate.layout == ledger.own.layout:
            return self.roster.sites
        return tuple(s for s in self.roster.sites if ledger.has_stored(s.node, candidate.model))

    def is_wanted(self) -> bool:
        """Whether a member asks for a seal that is not made yet."""
        wanted = range(self.seals.number + 1, self.ledger.next_number() + 1)
        return any(one.wants in wanted for one in self._of_run().values())

    def can_seal(self) -> bool:
        """Whether a seal can be made while the run goes on."""
        is_too_costly = self.terms.is_costly and not self.members
        if self.phase not in SIGNS or is_too_costly or self.situation.planned:
            return False
        has_company = len(self.roster.sites) >= (1 if self.members == 1 else 2)
        return has_company and self.attendance.may_seal
