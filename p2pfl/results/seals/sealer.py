"""Takes part in sealing (`results/seals/rules/sealing.py`): publishes, fetches, signs and stores.

A node states a result only once that is on its disk, so no crash takes a result back.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from p2pfl.config import NodeConfig, StopConfig
from p2pfl.core.exchange.masses import MassTable
from p2pfl.core.exchange.shares import WeightingRule
from p2pfl.core.generations import generation_of
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import LARGE_VALUES, Vector, is_finite, squared
from p2pfl.core.replication.documents import DocumentStore
from p2pfl.core.replication.reader import Reader
from p2pfl.core.results.provenance import BEST, SHARED, decode_seal
from p2pfl.core.results.seal import OF_BEST, RETIRED, SITES_MAX, Candidate, Fact, Seal, pack
from p2pfl.core.wire.capabilities import Capability
from p2pfl.errors import ConfigError, WireError
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.node.members.record import MemberRecord
from p2pfl.node.result import Result
from p2pfl.node.result_store import ResultStore
from p2pfl.ports import Clock, Evaluation, Learner, Signer, Traffic
from p2pfl.results.credit import Credit
from p2pfl.results.seals.answers import Answers
from p2pfl.results.seals.averaging import Average, Averaging
from p2pfl.results.seals.copies import Copies
from p2pfl.results.seals.departure import Departure
from p2pfl.results.seals.rules.ends import ENDS, Ends
from p2pfl.results.seals.rules.ledger import StatementLedger
from p2pfl.results.seals.rules.pace import ROUND_BYTES
from p2pfl.results.seals.rules.phases import Phase
from p2pfl.results.seals.rules.proposer import Proposer, Step
from p2pfl.results.seals.rules.sealing import Planned, Sealing, Situation, Terms
from p2pfl.results.seals.rules.statement import STATEMENT, Proposal, Statement, shifted
from p2pfl.runtime.stop import Finished
from p2pfl.runtime.throttle import Throttle
from p2pfl.runtime.work import Serial, frozen_copy
from p2pfl.support.pages import page_out
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.results.seals.hosting import Hosting
    from p2pfl.results.seals.offers import Offers

log = logging.getLogger(__name__)

_TICK_S = 0.1
_IDLE_TICK_S = 0.5
_WRITE_RETRY_S = 10.0
_STATEMENTS_PER_ROUND = 8


@dataclass(kw_only=True)
class Sealer:
    """Seals models beside the training, and ends the node with its run.

    Attributes:
        documents: where statements are published and read.
        serial: runs the learner between its steps.
        finished: returns why the node has nothing more to learn; empty if it has.
        is_guessing: returns whether its model is still at chance.
        has_outgrown_seal: returns whether its sealed model is from before most of the learning.
        to_seal: see `Keeper.to_seal`.
        record: knows who is excluded or retired, and is told the number of the run.
        credit: knows who has trained the node's weights.
        differs: returns whether a member's model has other settings, and so cannot mix.
        callers: returns the ids of the nodes that have called with another model.
        is_sparse: see `Averaging`.
        resumed_run: see `Provenance.joint_run`, of the checkpoint that the node starts from.
        has_crashed: the node did not shut down cleanly the last time.
        sealing: the decisions.
        averaging: makes the model of a seal where the sites' estimates of the mean differ.
        hosting: None unless the node is a member without data.
        offers: None unless the node takes part in the choice of the swarm's `best`.
        is_alone_since_start: no other site has been here since the node was started.
        departure: decides when the node may leave.
        planned: see `Situation`.
        reported: a loop's scores by the digests of their models; None while it may still report.
    """

    me: str
    config: NodeConfig
    state: GossipState
    learner: Learner
    peers: PeerTable
    documents: DocumentStore
    copies: Copies
    results: ResultStore
    signer: Signer | None
    throttle: Throttle
    traffic: Traffic
    serial: Serial
    clock: Clock
    finished: Callable[[], str]
    is_guessing: Callable[[], bool]
    has_outgrown_seal: Callable[[], bool]
    to_seal: Callable[[bool], Result]
    record: MemberRecord
    credit: Credit
    differs: Callable[[str], bool]
    callers: Callable[[], Collection[str]]
    masses: MassTable
    is_sparse: Callable[[], bool]
    resumed_run: int
    has_crashed: bool
    sealing: Sealing = field(init=False)
    averaging: Averaging = field(init=False)
    hosting: Hosting | None = None
    offers: Offers | None = None
    is_alone_since_start: bool = True
    planned: Planned | None = None
    reported: Mapping[bytes, Evaluation] | None = None
    _ends: Reader[Ends] = field(default_factory=lambda: Reader(ENDS))
    departure: Departure = field(init=False)
    _proposer: Proposer = field(init=False)
    _answers: Answers = field(init=False)
    _statements: Reader[Statement] = field(default_factory=lambda: Reader(STATEMENT))
    _published: Statement | None = None
    _evaluated: tuple[bytes, Evaluation] | None = None
    _misleading: Proposal | None = None
    _asked_without: set[str] = field(default_factory=set)
    _write_due: float = -math.inf
    _started_at: float = field(init=False)

    def __post_init__(self) -> None:
        config, learner, signer = self.config, self.learner, self.signer
        self._answers = Answers(me=self.me, config=config, learner=learner, signer=signer)
        self._started_at = self.clock()
        result = self._stored_result()
        generation = result.candidate.epoch[1] if result else 0
        first = Statement(
            name=printable(config.name),
            layout=learner.layout.digest,
            has_data=learner.has_data and not learner.awaits_data,
            run=self._starting_run(result),
            generation=max(generation_of(self.state.age), generation),
            members=config.stop.members or 0,
            result=result,
        )
        ledger = StatementLedger(
            me=self.me,
            swarm=config.swarm,
            is_member=lambda peer: self.peers.is_member(peer) and not self.differs(peer),
            is_signed=signer.is_signed if signer else None,
            is_robust=config.fault_model == "byzantine",
            statements={self.me: first},
            last_run=first.run if self._keeps_out_of_next_run(result) else math.inf,
        )
        # One impatient site must not end a study for all.
        least_minutes = StopConfig().wait_minutes if config.study else 0
        terms = Terms(
            run=first.run,
            wait_s=60 * max(config.stop.wait_minutes, least_minutes),
            names=tuple(map(printable, config.stop.sites)),
            is_excluded=self.record.is_excluded,
            levels_of=self.record.levels_of,
            is_costly=learner.layout.size > LARGE_VALUES,
        )
        result_at = self.results.sealed.provenance.date if self.results.sealed else math.inf
        self.sealing = Sealing(ledger, self.peers, terms, self._situation(), result_at)
        self._proposer = Proposer(self.sealing)
        self.averaging = Averaging(
            sealing=self.sealing,
            state=self.state,
            peers=self.peers,
            masses=self.masses,
            copies=self.copies,
            credit=self.credit,
            is_sparse=self.is_sparse,
            to_seal=self._own_choice,
        )
        self.departure = Departure(
            self.sealing, self.peers, config, self.clock(), is_spent=self._is_spent
        )
        if not learner.has_data:
            from p2pfl.results.seals.hosting import Hosting

            self.hosting = Hosting(
                ledger=ledger,
                peers=self.peers,
                documents=self.documents,
                callers=self.callers,
                attended_at=self.clock(),
            )
        self.copies.may_have = self._may_have_models
        self._follow_run()

    def _starting_run(self, result: Seal | None) -> int:
        """Each site counts on from its own result, so that none has to be told a number.

        Raises:
            ConfigError: the site is to begin a run in which it could take no step.
        """
        stop = self.config.stop
        last = result.candidate.run if result else 1
        run = max(last, self.resumed_run if self.learner.has_data else 0)
        can_begin = self._has_finished(result) and not self._is_spent
        run = max(run, self._given_run(highest=max(run, last + 1) if can_begin else run))
        if not (stop.next_run and self._has_finished(result)) or run > last:
            return run
        if self._is_spent:
            from p2pfl.results.seals.rules.wording import SPENT

            raise ConfigError(SPENT)
        return last + 1

    def _given_run(self, highest: int) -> int:
        """Return `stop.run_number`, but none that would draw a study's sites out of their run."""
        config, given = self.config, self.config.stop.run_number
        is_followed = config.fault_model != "byzantine"
        if given <= highest or not (config.study and is_followed):
            return given
        log.warning(
            "--run-number %d is taken as %d, since a site can begin only a study's next run, and "
            "only after a complete end%s",
            given,
            highest,
            " and with privacy budget left" if self._is_spent else "",
        )
        return highest

    def _keeps_out_of_next_run(self, result: Seal | None) -> bool:
        return self._has_finished(result) and (self._is_spent or self.config.stop.next_run is False)

    def _has_finished(self, result: Seal | None) -> bool:
        return self.learner.has_data and result is not None and result.is_complete

    @property
    def _is_spent(self) -> bool:
        return self.learner.budget is not None and not self.learner.budget.steps_left

    @property
    def saves_budget(self) -> bool:
        """Whether a private site takes no step, since a listed site is not here exactly once."""
        attendance = self.sealing.attendance
        return self.learner.budget is not None and bool(attendance.lacking or attendance.doubled)

    @property
    def final(self) -> Seal | None:
        """The seal with which the node's run has ended."""
        return self.sealing.final or (self.hosting.end if self.hosting else None)

    @property
    def result_run(self) -> int | None:
        """The number of the run whose model the node would end with, if there is one."""
        result = self.sealing.ledger.result
        return None if result is None else result.candidate.run

    @property
    def is_early(self) -> bool:
        """Whether the run's sites have not met yet, and this one is still willing to wait."""
        waited_s = self.clock() - self._started_at
        return (
            self.sealing.phase is Phase.GATHERING and waited_s < 60 * self.config.stop.wait_minutes
        )

    def is_of_other_run(self, peer: str) -> bool:
        """Return whether a member must not mix with this node; after the end, no site does."""
        if self.sealing.ledger.is_of_other_run(peer):
            return True
        is_closed = self.sealing.final is not None or (
            self.hosting is not None and self.hosting.keeps_apart(peer)
        )
        return is_closed and self.peers.supports(peer, Capability.SEALS)

    def _may_have_models(self, peer: str) -> bool:
        """A result goes only to the sites of its run, and to hosts."""
        final = self.final
        return final is None or peer in final.candidate.named or not self.peers.has_data(peer)

    def trained_by(self, keys: frozenset[str] | None = None) -> dict[str, str]:
        """Return the names, by id, of these trainers, or of those of the present weights."""
        ledger = self.sealing.ledger
        known = dict(ledger.own.result.trainers) if ledger.own.result else {}
        known |= {node: one.name for node, one in ledger.statements.items()}
        named = self.credit.named(self.credit.keys() if keys is None else keys, known)
        if (planned := self.planned) is None:
            return named
        guests = {node: name for node, name in named.items() if node not in planned.sites}
        return {**guests, **planned.trainers}

    async def finish(self) -> None:
        """Ask for the run to end now."""
        if self.final is None:  # or the request would stand, and end the sites that come next
            self.sealing.finish(f"{self.config.name} asked for the end")

    async def run(self) -> None:
        """Work until cancelled.

        Raises:
            Finished: the run has ended, and this node may leave.
        """
        sealing = self.sealing
        self.resume()
        while True:
            await self.tick()
            if reason := self.departure.reason(self.clock()):
                raise Finished(reason)
            is_busy = sealing.phase is Phase.ENDING or self._is_leaving() or sealing.open_proposal()
            await asyncio.sleep(_TICK_S if is_busy or self.averaging.is_busy else _IDLE_TICK_S)

    def resume(self) -> None:
        """Take up what this node had published before a restart."""
        before = self._statements.read(self.documents).get(self.me)
        self.sealing.resume(before, has_crashed=self.has_crashed)
        ends = self._ends.read(self.documents).get(self.me)
        if self.hosting is not None and self.hosting.resume(ends, self.clock()):
            self.sealing.state(result=None)

    async def tick(self) -> None:
        """Read the members' statements, and do what they call for."""
        self._observe()
        if self.sealing.situation.is_crowded:
            self._withdraw()
        await self.averaging.follow()
        if self.offers is not None:
            await self.offers.follow()
        self._move_models()
        await self._adopt()
        self.departure.disk_fault = self.results.disk_fault
        await self._propose()
        await self._answer()
        self._publish()

    # --- statements ------------------------------------------------------------------------------

    def _is_leaving(self) -> bool:
        has_just_ended = self.sealing.phase is Phase.ENDED
        return self.hosting is None and (self.departure.is_stopping or has_just_ended)

    def _observe(self) -> None:
        sealing, documents = self.sealing, self.documents
        if self.learner.has_data and not (sealing.ledger.own.has_data or self.learner.awaits_data):
            sealing.state(has_data=True)
        situation = self._situation()
        copied_at = max(situation.copied_at, self.averaging.advanced_at)
        sealing.observe(
            self._statements.read(documents),
            self._ends.read(documents),
            replace(situation, copied_at=copied_at),
        )
        if sealing.ledger.own.collection or sealing.ledger.own.estimate:
            self.departure.on_averaging()
        self._follow_run()
        if self.record.retirements or self.record.denials or self.record.locked_out():
            self._seal_without_retired()
        self.is_alone_since_start &= len(sealing.roster.sites) <= 1
        if self.hosting is not None:
            self.hosting.tick(self.clock())

    def _seal_without_retired(self) -> None:
        """Ask once for a seal if a signer may no longer take part; a resting swarm makes none."""
        sealing, result = self.sealing, self.sealing.ledger.result
        former = {*self.record.retired(), *self.record.denied(), *self.record.locked_out()}
        retired = former.intersection(result.candidate.roster if result else ())
        if retired <= self._asked_without or (not sealing.members and sealing.ask_for_seal()):
            self._asked_without = retired

    def _follow_run(self) -> None:
        run = self.sealing.ledger.own.run
        self.record.on_run(run)
        self.credit.enter_run(run)

    def _situation(self) -> Situation:
        return Situation(
            age=self.state.age,
            steps=self.state.own_steps,
            traffic_bytes=self.traffic.bytes_in + self.traffic.bytes_out,
            rows=self._answers.rows,
            is_paused=self.throttle.is_paused,
            finished=self.finished(),
            has_outgrown_result=self.has_outgrown_seal(),
            is_crowded=len(self.peers.trainers()) >= SITES_MAX,
            now=self.clock(),
            today=self.results.today(),
            planned=self.planned,
            can_store=not self.results.disk_fault,
            copied_at=self.copies.advanced_at,
            is_guessing=self.is_guessing(),
        )

    def _publish(self) -> None:
        own = self.sealing.ledger.own
        if own is not self._published:
            self._published = own
            self.documents.publish(STATEMENT, pack(own), self.clock())

    def _withdraw(self) -> None:
        """Leave the room of statements to the other documents of a large swarm."""
        if self.documents.exclude(STATEMENT.name) and self.config.stop.members:
            log.warning("over %d sites seal no model, so this run cannot end with one", SITES_MAX)

    # --- models ----------------------------------------------------------------------------------

    def _stored_result(self) -> Seal | None:
        stored = self.results.sealed
        if stored is None or stored.provenance.sealed is None:
            return None
        try:
            seal = decode_seal(stored.provenance.sealed.record)
        except WireError as error:
            log.warning("the seal of the stored result cannot be read: %s", error)
            return None
        if seal.defect(self.signer.is_signed if self.signer else None):
            return None  # as one from before the swarm had a key
        if seal.candidate.layout == self.learner.layout.digest:
            self.copies.add(stored.weights)
        return seal

    def _move_models(self) -> None:
        """Get the weights of the open proposal and of a better seal, and pass on what is here."""
        sealing, ledger, copies = self.sealing, self.sealing.ledger, self.copies
        sources = self.averaging.sources() | (self.offers.sources() if self.offers else {})
        for seal in [*filter(None, [ledger.result]), *sealing.seals.better()]:
            holders = [one for one in ledger.holders(seal) if one != self.me]
            if holders and seal.candidate.layout == ledger.own.layout:
                sources[seal.candidate.model] = holders
        opened = sealing.open_proposal()
        if opened is not None and opened[1].candidate.layout == ledger.own.layout:
            proposer, proposal = opened
            sites = [site.node for site in proposal.candidate.sites]
            sources[proposal.base] = [proposer, *sites]
        held = [seal.candidate.model for seal in sealing.seals.better()]
        records = (ledger.own.result, ledger.own.proposal, opened[1] if opened else None)
        held += [record.candidate.model for record in records if record is not None]
        if ledger.own.proposal is not None and ledger.own.proposal.drafts:
            held.append(ledger.own.proposal.base)
        if ledger.own.answer is not None and ledger.own.answer.receipt is not None:
            held.append(ledger.own.answer.receipt.model)
        copies.keep_only({*sources, *held})
        if opened is not None:
            self._weights_of(opened[1])  # a host needs them once the candidate is sealed
        if ledger.result is not None and ledger.result.candidate.layout == ledger.own.layout:
            sources.setdefault(ledger.result.candidate.model, [])
        for digest, holders in sources.items():
            copies.spread(digest, holders)

    def _weights_of(self, proposal: Proposal) -> Vector | None:
        """Those of a proposal's candidate, if its base is here and leads to them."""
        model = proposal.candidate.model
        base = self.copies.get(proposal.base)
        if self.copies.get(model) is None and base is not None and proposal != self._misleading:
            weights = shifted(base, proposal.shift_at, proposal.shift)
            if not is_finite(weights) or self.copies.add(weights) != model:
                self._misleading = proposal
        return self.copies.get(model)

    async def _adopt(self) -> None:
        """Store the best seal whose model is here, if it ranks above the result."""
        if self.clock() < self._write_due:
            return
        for seal in self.sealing.seals.better():
            model = seal.candidate.model
            if self.sealing.ledger.has_stored(self.me, model) and self.copies.get(model) is None:
                is_written = await self.results.reseal(seal)
            elif (weights := self.copies.get(model)) is not None:
                evaluated = self._evaluated
                found = evaluated[1] if evaluated and evaluated[0] == model else None
                is_written = await self.results.keep_sealed(weights, seal, found)
            else:
                continue
            if is_written:
                self.sealing.state(result=seal)
            else:
                self._write_due = self.clock() + _WRITE_RETRY_S
            return

    # --- proposing and answering -----------------------------------------------------------------

    async def _propose(self) -> None:
        step = None if self.averaging.is_collecting else self._proposer.to_propose()
        own = self.sealing.ledger.own
        if self.averaging.is_collecting or (step is Step.FRESH and await self.averaging.begin()):
            if (average := await self.averaging.advance()) is not None:
                self.sealing.state(proposal=self._of_average(average))
        elif step is Step.FRESH:
            self.sealing.state(proposal=await self._fresh())
        elif step is Step.NEXT_DRAFT and own.proposal is not None:
            self.sealing.state(proposal=self._next_draft(own.proposal))
        elif step is Step.AGAIN and own.proposal is not None:
            again = self._proposer.next_draft(own.proposal.candidate, own.proposal.candidate.model)
            self.sealing.state(proposal=replace(own.proposal, candidate=again))
        elif step is Step.FINAL:
            candidate = self._proposer.final_candidate()
            self.sealing.state(proposal=Proposal(candidate, candidate.model))

    async def _fresh(self) -> Proposal:
        if self.planned is not None:
            model = self.planned.model
            return Proposal(
                self._proposer.fresh_candidate(model, self.trained_by(), self.state.age), model
            )
        chosen = self._own_choice()
        trained_by = self.trained_by()  # a flow during the copy is only in a part of it
        if chosen.name == SHARED:
            of_then = chosen.provenance.contributors
            trained_by = {node: name for node, name in trained_by.items() if node in of_then}
        elif chosen.name == BEST:
            trained_by = dict(chosen.provenance.trained_by)
        frozen = await frozen_copy(chosen.weights, self.copies.scratch)
        return self._of_weights(frozen, trained_by, chosen.age, copies=2)

    def _own_choice(self) -> Result:
        return self.to_seal(self.credit.of_mean >= self.credit.keys())

    def _of_average(self, average: Average) -> Proposal:
        trained_by = self.trained_by(average.trainers)
        return self._of_weights(average.weights, trained_by, average.age, copies=4)

    def _of_weights(
        self, frozen: Vector, trained_by: Mapping[str, str], age: int, *, copies: int
    ) -> Proposal:
        """Propose weights whose seal costs a node about so many copies of a model."""
        sealing, model = self.sealing, self.copies.add(frozen)
        overhead = ROUND_BYTES + _STATEMENTS_PER_ROUND * self._statements.nbytes
        cost = copies * frozen.nbytes + overhead
        if sealing.members:  # or a tiny model would wait for minutes for each seal that it needs
            cost = min(cost, 4 * frozen.nbytes)
        sealing.pace.on_proposal(self.state.own_steps, self._situation().traffic_bytes, cost)
        candidate = self._proposer.fresh_candidate(model, trained_by, age)
        return Proposal(candidate, model, drafts=self._answers.drafts_among(candidate.sites))

    def _next_draft(self, draft: Proposal) -> Proposal:
        base = self.copies.get(draft.base)
        assert base is not None
        answers = self.sealing.ledger.answers(draft.candidate).values()
        tallies = [answer.tally or b"" for answer in answers]
        base, at, shift, drafts = self._answers.next_draft(draft, base, tallies)
        if not shift:  # a new base, which all have to fetch
            self.sealing.pace.on_further_draft(2 * base.nbytes + ROUND_BYTES // 3)
        model = self.copies.add(shifted(base, at, shift))
        candidate = self._proposer.next_draft(draft.candidate, model)
        return Proposal(candidate, self.copies.add(base), at, shift, drafts)

    async def _answer(self) -> None:
        proposal = None if self.departure.is_parting else self.sealing.to_answer()
        if proposal is None:
            return
        candidate, own = proposal.candidate, self.sealing.ledger.own
        facts = self._proposer.facts_for(candidate)
        if retired := self.record.retired().keys() & {one.node for one in candidate.unsigned}:
            facts += (candidate.marks(RETIRED, retired),)
        if own.offer is not None and own.offer.age == candidate.age:  # a table's is also corrected
            facts += (Fact(OF_BEST, "yes"),)
        # here, since `answer` runs in another thread
        is_in_rounds = self.learner.plan is not None and self.learner.plan.is_in_rounds
        self._answers.weighting = WeightingRule.ROUNDS if is_in_rounds else self.masses.rule
        if candidate.layout != own.layout and own.result is not None:
            self.sealing.on_answer(
                candidate, self._answers.answer_again(candidate, own.result, facts)
            )
            return
        weights = self._weights_of(proposal)
        if weights is None or not self._is_near(proposal, weights):
            return
        if self.learner.is_loop:
            self._answer_for_loop(candidate, facts)
            return
        self._publish()  # the others need not wait for this node's tally of its own draft
        async with self.serial.turn() as executor:
            began = self.clock()
            answer, evaluation = await executor(self._answers.answer, proposal, weights, facts)
            self.sealing.pace.on_work(began, self.clock())
            page_out(weights)
        self._evaluated = candidate.model, evaluation
        self.sealing.on_answer(candidate, answer)

    def _answer_for_loop(self, candidate: Candidate, facts: tuple[Fact, ...]) -> None:
        """A loop scores the model itself, so its node signs the end only once that is done."""
        if candidate.ending and self.reported is None:
            return
        found = (self.reported or {}).get(candidate.model)
        if found is not None:
            self._evaluated = candidate.model, found
        self.sealing.on_answer(candidate, self._answers.answer_with(candidate, found, facts))

    def _is_near(self, proposal: Proposal, weights: Vector) -> bool:
        """In robust mode a site signs only a model near its own, or one that it has signed before.

        Its own has moved since the candidate was frozen, as far as it leads its running average.
        """
        state = self.state
        if self.config.fault_model != "byzantine" or proposal.candidate.ending:
            return True
        own = state.swarm_model()
        moved = math.sqrt(squared(state.weights.read() - own))
        return math.sqrt(squared(weights - own)) <= state.distances.clip() + 2 * moved
