"""Takes part in a lockstep (`lockstep/rules/rounds.py`): adds, repairs, signs and stores.

It stands in for the node's trainer. The node's model is the common one, and changes only while the
training loop waits here, so the loop may read it at any other time. Once the loop is done, the
member follows the remaining rounds by itself.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import Bytes
from p2pfl.core.exchange.shares import WeightingRule
from p2pfl.core.generations import steps_of
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Vector, is_finite
from p2pfl.core.parameters.initial import Beginning, beginning_of
from p2pfl.core.results.listing import model_id
from p2pfl.core.results.provenance import HISTORY, SHARED, Provenance
from p2pfl.core.results.seal import TRAINED, Seal
from p2pfl.core.weights import Cause
from p2pfl.core.wire.messages import Reason
from p2pfl.errors import WireError
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.training.progress import Progress
from p2pfl.lockstep import wording
from p2pfl.lockstep.links import TICK_S, RoundLinks
from p2pfl.lockstep.rules import coding
from p2pfl.lockstep.rules.arithmetic import factors
from p2pfl.lockstep.rules.comparison import RoundComparison
from p2pfl.lockstep.rules.ending import Ending
from p2pfl.lockstep.rules.notes import SETTINGS_BYTES_MAX, Position, RoundNote, RoundUpdate, Term
from p2pfl.lockstep.rules.rounds import Add, Rounds, Take
from p2pfl.node.peers.trust import Trust
from p2pfl.node.result_store import ResultStore
from p2pfl.ports import Clock, Evaluation, Examination, Learner, State
from p2pfl.results.seals.answers import Answers
from p2pfl.results.seals.rules.silence import SILENCE_S
from p2pfl.results.seals.run_status import describe_result
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.work import drive
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_PARTING_S = 2.0
"""For this member's last note to spread."""
_UNSCORED = Evaluation(math.nan, None, 0)


@dataclass(kw_only=True)
class LockstepMember:
    """A loop calls `begin`, `offer` for each round and `finish`, and after each of them `wait`.

    Attributes:
        rounds: the decisions; None before `begin`.
        seal: that of the final model, once it is stored.
        has_given_up: the other members have not come in time.
    """

    me: str
    config: NodeConfig
    state: GossipState
    learner: Learner
    peers: PeerTable
    links: RoundLinks
    trust: Trust
    progress: Progress
    results: ResultStore
    recorder: Recorder
    clock: Clock
    rounds: Rounds | None = None
    seal: Seal | None = None
    has_given_up: bool = False
    _is_loop_waiting: bool = False
    _comparison: RoundComparison = field(default_factory=RoundComparison)
    _checked: set[bytes] = field(default_factory=set)
    _evaluations: dict[bytes, Evaluation] = field(default_factory=dict)
    _private_before_absence: State = field(default_factory=dict)
    _parts_at: float = math.inf
    _unseated: set[str] = field(default_factory=set)
    _outsiders: dict[str, str] = field(default_factory=dict)

    # --- called for the loop ---------------------------------------------------------------------

    async def begin(self, steps: int, round_steps: int, optimizer: str, adds: bool) -> None:
        """Look for the other members; the arguments are fields of `RoundNote`."""
        config, stored = self.config, self.results.sealed
        settings = self.learner.settings.encoded
        model = self.links.blobs.hold(self.state.weights.writable().view(np.uint8))
        first, experiment = Beginning(0, 0, 0), self.links.rpc.experiments.own
        if self.state.age == 1:  # new weights have no age, and a higher one decides by itself
            first = beginning_of(self.learner.layout, self.state.weights.read())
        own = RoundNote(
            node=self.me,
            name=printable(config.name),
            incarnation=self.links.rpc.incarnation,
            serial=0,
            members=config.stop.members or 1,
            steps=steps,
            round_steps=round_steps,
            rows=self._answers().rows,
            optimizer=printable(optimizer)[:64],
            settings=settings if len(settings) <= SETTINGS_BYTES_MAX else b"",
            run=max(config.stop.run_number, stored.provenance.run + 1 if stored else 1),
            position=Position(0, steps_of(self.state.age), model),
            adds=adds,
            place=experiment.place,
            loaded=first.loaded,
            loaded_mark=first.loaded_mark.to_bytes(8) if first.loaded_mark else b"",
        )
        wait_s = 60 * config.stop.wait_minutes
        self.rounds = Rounds(
            own, self.links.blobs, model_bytes=self.state.weights.nbytes, wait_s=wait_s
        )
        self.links.on_news = self._observe
        self._let_wait()

    async def offer(
        self, data: Bytes | None, steps: int, rates: float, loss: float, seconds: float
    ) -> None:
        """Give the loop's update of this round, encoded by `coding.encode`; None if it has none."""
        rounds, now = self._rounds, self.clock()
        update = RoundUpdate(bytes(32), 0, 0, 0.0, sets_pace=False)
        if data is not None:
            digest = self.links.blobs.hold(data)
            self._checked.add(digest)
            update = RoundUpdate(digest, data.size, steps, rates, not rounds.has_skipped)
            self.progress.round_norm = coding.norm(self.learner.layout, data)
        rounds.state(offer=update)
        self.state.count_steps(steps, now - self.progress.last_cycle_at)
        self.progress.record_cycle(steps, loss, seconds, now)
        self._let_wait()

    async def finish(self) -> None:
        """The loop takes no more steps."""
        self._rounds.state(is_done=True)
        self._let_wait()

    async def wait(self, timeout_s: float) -> bool:
        """Whether the loop may go on: the round is added, or after `finish` the run is over."""
        deadline = self.clock() + timeout_s
        while self._is_loop_waiting and self.clock() < deadline:
            await self.links.changed.wait(TICK_S)
        return not self._is_loop_waiting

    async def leave(self) -> None:
        """Tell the others not to wait: this member has no more to give, and cannot stay."""
        self._rounds.state(has_left=True)
        self._observe()
        deadline = self.clock() + _PARTING_S
        while self.clock() < deadline and not (self.links.is_delivered() and self._are_level()):
            await self.links.changed.wait(TICK_S / 5)

    async def report(self, found: Evaluation, *, is_of_common_model: bool) -> None:
        """Record the loop's evaluation; that of the final model goes into its seal."""
        self.progress.record_evaluation(found, self.state.age)
        if self._rounds.own.is_final and is_of_common_model:
            self._evaluations = {self._rounds.own.position.model: found}

    # --- what is known ---------------------------------------------------------------------------

    def provenance(self) -> Provenance:
        """Describe the common model."""
        now, today = self.results.now(), self.results.today()
        own = self.rounds.own if self.rounds else None
        if own is None or own.plan is None or not own.position.round:
            return Provenance(now, self.state.age, clock_at=today)
        names = {seat.node: seat.name for seat in own.plan.seats}
        position = own.position
        steps_apart, absences = position.steps_apart, self._rounds.absences
        if absences.before is not None and absences.owing:  # also if the member has come back
            steps_apart = max(position.age - absences.before.age, 1)
        return Provenance(now, position.age, names, steps_apart, run=own.plan.run, clock_at=today)

    @property
    def has_score(self) -> bool:
        """Whether the loop has reported an evaluation of the final model."""
        return self._evaluation is not _UNSCORED

    @property
    def _evaluation(self) -> Evaluation:
        """The loop's evaluation goes by the digest, since the final model may still be replaced."""
        return self._evaluations.get(self._rounds.own.position.model, _UNSCORED)

    def waiting_text(self) -> str:
        """Say for whom the loop waits; empty if it does not."""
        if self.rounds is None or not (self._is_loop_waiting or self.has_given_up):
            return ""
        outsiders = wording.outsiders(self.rounds, self.peers)
        if self.has_given_up:
            outsiders = self._outsiders | outsiders
        return wording.waiting(self.rounds, self._awaited(), outsiders)

    def describe(self) -> dict[str, Any]:
        """Return the entry `progress` of the status."""
        waiting = self.waiting_text()
        state = "ended" if self.seal else "waiting" if waiting else "training"
        text = waiting or wording.progress(self.rounds, self.seal)
        is_partial = self.seal is not None and self.seal.is_partial
        return {
            "state": state,
            "text": text,
            "is_partial": is_partial,
            "members": self.config.stop.members,
            "result": describe_result(self.seal) if self.seal else None,
        }

    # --- the work --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            if not self._is_loop_waiting:
                await self.links.changed.wait(None)
            elif not await self._advance():
                await self.links.changed.wait(TICK_S)

    @property
    def _rounds(self) -> Rounds:
        assert self.rounds is not None
        return self.rounds

    def _let_wait(self) -> None:
        self._is_loop_waiting = True
        self._observe()
        self.links.announce()

    def _observe(self) -> None:
        """Read the notes, publish this member's, and say which blobs it needs."""
        rounds, links = self._rounds, self.links
        rounds.banned = set(filter(self.trust.is_banned, self.links.board.notes))
        rounds.observe(links.board.notes, links.present(), self.clock())
        own = rounds.own
        needs = rounds.needs()
        updates = [term.update for term in own.position.terms] + [own.offer] * bool(own.offer)
        kept = {own.position.model, *(update.digest for update in updates if update)}
        if rounds.absences.before is not None:
            kept.add(rounds.absences.before.model)
        links.want(needs, kept)
        self._checked &= kept | needs.keys()
        if links.board.notes.get(self.me) is not own:
            links.board.publish(own)
            links.announce()

    async def _advance(self) -> bool:
        """Take the next step, if there is one."""
        rounds = self._rounds
        self._observe()
        before = rounds.own
        self._check_updates()
        self._note_outsiders()
        action = rounds.next_action()
        if isinstance(action, Add):
            await self._add(action.terms)
        elif isinstance(action, Take):
            await self._take(action.note)
        elif rounds.own.is_final and rounds.own.is_done and rounds.leader() is None:
            await self._seal()
        if action is not None or rounds.own is not before:
            return True
        if self._may_go_on():
            self._is_loop_waiting = False
            self.links.announce()
            return False
        return self._give_up_if_due()

    def _may_go_on(self) -> bool:
        rounds, now = self._rounds, self.clock()
        own = rounds.own
        if not own.is_done:
            return own.plan is not None and own.offer is None and rounds.leader() is None
        if not own.is_sealed:
            return False
        lacking = (rounds.holders()[seat] for seat in self._awaited())
        is_needed = any(note and self._may_ask_for_seal(note) for note in lacking)
        if is_needed and rounds.waited_s(now) < min(SILENCE_S, rounds.wait_s):
            return False
        self._parts_at = min(self._parts_at, now + _PARTING_S)
        return self.links.is_delivered() or now >= self._parts_at

    def _may_ask_for_seal(self, note: RoundNote) -> bool:
        """A silent member may only stand still, but behind a host even its goodbye is not heard."""
        is_direct = note.node in self.peers.last_addresses
        return self._rounds.is_here(note) or (is_direct and not self.peers.has_exited(note.node))

    def _awaited(self) -> list[int]:
        rounds = self._rounds
        is_ending = rounds.own.is_final and rounds.leader() is None
        return self._ending().awaited() if is_ending else rounds.awaited()

    def _give_up_if_due(self) -> bool:
        rounds, now = self._rounds, self.clock()
        if rounds.waited_s(now) < rounds.wait_s or rounds.own.is_sealed:
            return False
        if rounds.own.plan is None:
            self.has_given_up = True
            self._is_loop_waiting = False
            return False
        seats = self._awaited()
        if seats:
            self._warn(wording.going_on(rounds, seats))
            rounds.excuse(seats, now)
        return bool(seats)

    def _note_outsiders(self) -> None:
        """Remember why a node does not count, for after it has left; warn of one too many."""
        rounds = self._rounds
        if rounds.own.plan is None:
            self._outsiders |= wording.outsiders(rounds, self.peers)
        if unseated := [note for note in rounds.unseated() if note.node not in self._unseated]:
            self._unseated.update(note.node for note in unseated)
            self._warn(wording.too_many(rounds, unseated))

    def _are_level(self) -> bool:
        rounds = self._rounds
        here = (note for note in rounds.holders() if note and rounds.is_here(note))
        return all(map(rounds.is_level, here))

    # --- the model -------------------------------------------------------------------------------

    def _check_updates(self) -> None:
        """Check each update of a peer once, before it is used."""
        rounds, layout = self._rounds, self.learner.layout
        leader = rounds.leader()
        if leader is not None and not rounds.can_follow(leader):
            return
        most = coding.nbytes_max(layout)
        for digest, (nbytes, source) in rounds.needs().items():
            data = self.links.blobs.get(digest)
            if nbytes > most and digest not in rounds.invalid:
                self._reject(digest, source, f"update has {nbytes} bytes, expected at most {most}")
            elif data is not None and digest not in self._checked:
                self._checked.add(digest)
                try:
                    coding.check(layout, data)
                except WireError as error:
                    self._reject(digest, source, str(error))

    def _reject(self, digest: bytes, source: str, why: str) -> None:
        self._rounds.invalid.add(digest)
        self.trust.record_fault(source, Reason.MALFORMED)
        self._warn(f"what {self.peers.peer(source).name} sent is left out: {why}")

    async def _add(self, terms: tuple[Term, ...]) -> None:
        rounds, blobs, x = self._rounds, self.links.blobs, self.state.weights.writable()
        own = rounds.own
        assert own.plan is not None
        updates = []
        weights = factors(own.plan, terms, adds=own.adds)
        for term, (trained, statistics) in zip(terms, weights, strict=True):
            data = blobs.get(term.update.digest)
            assert data is not None
            updates.append(coding.Weighted(data, trained, statistics))
        norms = [coding.norm(self.learner.layout, update.data) for update in updates]
        for text in self._comparison.on_round(own.plan, terms, norms):
            self.progress.warnings.append(text)
            self._warn(text)
        is_complete = sum(not term.is_stand_in for term in terms) == len(own.plan.seats)
        is_first_absence = rounds.absences.before is None
        if not is_complete and is_first_absence and self.provenance().is_shared:
            await self._keep_for_fallback()
        else:
            blobs.drop(own.position.model)
        hasher = blobs.hasher()

        def add_and_hash() -> Iterator[None]:
            for part in coding.add(self.learner.layout, x, updates):
                hasher.update(part.view(np.uint8).data)
                yield

        was_owed = bool(rounds.absences.owing)
        await drive(add_and_hash())
        rounds.on_added(terms, blobs.hold(x.view(np.uint8), hasher.digest()))
        for term, update in zip(terms, updates, strict=True):
            blobs.hold(update.data, term.update.digest)  # a note may have changed meanwhile
        self.state.weights.age = rounds.own.position.age
        is_in_vain = rounds.absences.owing and not rounds.unheard()
        if is_in_vain and not (was_owed or own.is_done or rounds.own.is_final):
            self._warn(wording.absent(rounds))

    async def _keep_for_fallback(self) -> None:
        """Copy the model that all have trained, before a stand-in is added to it."""
        position, copy = self._rounds.own.position, self.state.weights.copy()
        self._rounds.absences.begin(position)
        self.links.blobs.hold(copy.view(np.uint8), position.model)
        self._private_before_absence = self.learner.state_without_moments()
        await self.results.keep(copy, self.provenance(), SHARED)

    async def _leave_last_model(self, note: RoundNote) -> None:
        """Keep the last model under its id, since the earlier one of this note replaces it."""
        rounds, later_id = self._rounds, ""
        if rounds.own.is_final:
            provenance = self.provenance()
            # the name `shared` stays with the earlier model, also where nobody saw the absence
            provenance = replace(provenance, steps_apart=max(provenance.steps_apart, 1))
            await self.results.keep(self.state.weights.read(), provenance, HISTORY)
            later_id = model_id(provenance)
        before = rounds.absences.before
        if before is not None and before.model == note.position.model:
            self.learner.restore(self._private_before_absence)  # they belong to those weights
        self._warn(wording.fallen_back(note, later_id))

    async def _take(self, note: RoundNote) -> None:
        rounds, position = self._rounds, note.position
        before = rounds.own
        if position.model != before.position.model:
            data = self.links.blobs.get(position.model)
            assert data is not None
            if data.size != self.state.weights.nbytes or not is_finite(_weights(data)):
                self._reject(position.model, note.node, "model has another size, or is not finite")
                return
            if note.fallback_round:
                await self._leave_last_model(note)
            else:
                self._warn(wording.repaired(before, note))
            self.state.weights.replace(_weights(data), position.age, Cause.COMMON_MODEL)
            self.links.blobs.hold(data, position.model)  # a note may have changed meanwhile
        rounds.on_taken(note)
        self.state.weights.age = position.age

    # --- the seal --------------------------------------------------------------------------------

    def _ending(self) -> Ending:
        signer = self.trust.signer
        is_signed = signer.is_signed if signer else None
        return Ending(self._rounds, self.config.swarm, self.learner.layout.digest, is_signed)

    def _answers(self) -> Answers:
        signer = self.trust.signer
        return Answers(
            me=self.me,
            config=self.config,
            learner=self.learner,
            signer=signer,
            weighting=WeightingRule.LOCKSTEP,
        )

    async def _seal(self) -> None:
        rounds, ending = self._rounds, self._ending()
        seal = None if rounds.own.is_sealed else ending.seal()
        if seal is not None:
            found = None if self._evaluation is _UNSCORED else self._evaluation
            await self.results.keep_sealed(self.state.weights.read(), seal, found)
            self.seal = seal
            rounds.state(is_sealed=True)
            if rounds.absences.owing:
                self._warn(wording.not_fallen_back(rounds))
        elif (candidate := ending.to_sign(self.results.today())) is not None:
            may_tell = self.config.shares_stats and not self.config.hides_test_results
            told = self._evaluation if may_tell else _UNSCORED
            trained = candidate.marks(TRAINED, ending.trainers())
            facts = trained, *candidate.other_date(self.results.today())
            receipt = self._answers().receipt(candidate, Examination(told), facts)
            rounds.state(candidate=candidate, receipt=receipt)

    def _warn(self, text: str) -> None:
        log.warning("%s", text)
        self.recorder.notice("lockstep", text)


def _weights(data: Bytes) -> Vector:
    return data.view("<f4")
