"""A run by epochs: it begins when its members have met, and ends when their plans are fulfilled.

`rules/plan/phases.py` has the phases from gathering to the seal. `PlannedRun._tick` finds out when
one follows another, and does what each calls for. Only the last model is sealed, which all present
members have already.

A loop's thread may read the attributes, and calls the coroutines through its node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from p2pfl.config import StopConfig
from p2pfl.core.parameters import Vector
from p2pfl.core.plan import Plan
from p2pfl.core.results.listing import model_id
from p2pfl.core.results.provenance import HISTORY
from p2pfl.core.results.seal import Seal, model_digest
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Packet, SharedUpdates, ShareUpdates
from p2pfl.epochs.members.apart import ALL_DONE
from p2pfl.epochs.members.company import Findings, RunCompany
from p2pfl.epochs.members.guests import Guests
from p2pfl.epochs.members.meetings import Meetings
from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.members.quota import Quota, quota_for
from p2pfl.epochs.members.start import first_remedies, first_replica, own_seat, starting_run
from p2pfl.epochs.members.stragglers import Stragglers
from p2pfl.epochs.replication.handoff import Draft, ForGuests, OwnStatistics, StepReport, ToNode
from p2pfl.epochs.replication.holder import BUSY_S
from p2pfl.epochs.replication.inbox import NoLock
from p2pfl.epochs.replication.last_model import LastModel
from p2pfl.epochs.reporting.advice import Advice
from p2pfl.epochs.reporting.arrivals import Arrivals
from p2pfl.epochs.reporting.score_history import ScoreHistory
from p2pfl.epochs.reporting.status import RunStatus
from p2pfl.epochs.rules.model.notes import Note
from p2pfl.epochs.rules.network import lag
from p2pfl.epochs.rules.network.pace import crowding
from p2pfl.epochs.rules.plan.phases import BEFORE_END, Course, MemberPhase
from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.rules.plan.saved import Saved, as_text, from_text
from p2pfl.epochs.rules.plan.seats import SeatTable
from p2pfl.errors import RunError
from p2pfl.node.components import Components
from p2pfl.node.config_checks import idle_in_run_by_epochs, idle_warnings
from p2pfl.node.gossip_bridge import GossipBridge
from p2pfl.node.mode import Routine
from p2pfl.ports import Checkpoint, Evaluation
from p2pfl.results.keeper import Keeper
from p2pfl.results.seals.rules import wording
from p2pfl.results.seals.rules.phases import Phase as SealPhase
from p2pfl.results.seals.rules.sealing import Planned
from p2pfl.results.seals.sealed_run import SealedRun
from p2pfl.results.trainers import key_of
from p2pfl.runtime.stop import Finished
from p2pfl.runtime.work import Lock, Post, Serial, Spawn, wait_at_most

log = logging.getLogger(__name__)

_TICK_S = 0.25


class PlannedRun(SealedRun):
    """The `hooks.Run` of a node whose learner has a plan.

    Args:
        stop: takes the place of the node's own table.
        lock, post: connect a script's thread to the node's; a task needs neither.

    Attributes:
        course: has the phase.
        member: holds the common model.
        handoff: is all that the training thread uses in a step.
        progress: that of the swarm.
        quota: limits this member's batches; None if nothing does.
        stragglers: says whether this member has to pause for one that falls behind.
        scores: the results of the script's means.
        is_resumed: the node has been in this run before.
        saved_run: the run that its checkpoint continues, even from before a first step; else 0.
        wait_s: the limit of a wait for other members.
        stopped: is set when the run takes no further steps.
    """

    def __init__(
        self,
        node: Components,
        *,
        plan: Plan,
        stop: StopConfig,
        keeper: Keeper,
        saved: Checkpoint,
        serial: Serial,
        spawn: Spawn,
        rng: np.random.Generator,
        lock: Lock | None,
        post: Post,
    ) -> None:
        self.plan, self.keeper = plan, keeper
        seat = own_seat(node, plan)
        earlier = from_text(saved.provenance.progress, saved.provenance.trained_by)
        result = keeper.sealed.provenance if keeper.sealed else None
        run = starting_run(node, seat, stop, earlier, result)
        fewest = node.config.privacy.members if node.config.privacy.is_on else 1
        stop = stop.model_copy(update={"members": stop.members or fewest, "run_number": run})
        super().__init__(
            node,
            keeper=keeper,
            saved=saved,
            serial=serial,
            finished=lambda: "",
            spawn=spawn,
            config=node.config.model_copy(update={"stop": stop}),
        )
        self._sealing = sealing = self.sealer.sealing
        run, seal = sealing.ledger.own.run, sealing.ledger.own.result
        remedies = first_remedies(node, Remedies(earlier.remedies), is_same_run=earlier.run == run)
        earlier = earlier if earlier.run == run else Saved()
        ended = seal if seal and seal.is_partial and seal.candidate.run == run else None
        if charged := quota_for(node, run):
            seat = seat._replace(most=charged.most)
        self.bridge = bridge = GossipBridge(node, spawn)
        _warn_of_idle_keys(node)
        self.member = member = EpochsMember(
            node,
            seat,
            first_replica(node, bridge.take_weights(), earlier, ended),
            SeatTable([seat, *earlier.seats]),
            spawn,
            members=sealing.members,
            bridge=bridge,
            lock=lock or NoLock(),
            send=lambda message: post(partial(self._take, message)),
        )
        self.handoff, replica = member.handoff, member.gossip.replica
        member.gossip.run, member.on_change = run, self._on_change
        member.before_unrelated = self._keep_earlier_training
        self._has_earlier_training = (
            saved.provenance.age > 1 and not earlier.seats and keeper.store.is_enabled
        )
        member.add_remedies(remedies)
        self.progress = member.progress
        self.quota = Quota(node, self.progress, charged) if charged else None
        # by name, since a member with a restored backup goes on under a new id
        trainers = {one.seat.name for one in self.progress.work.values() if one.batches}
        self.is_resumed = seat.name in trainers or replica.attempt > 0
        self.saved_run = run if earlier.seats else 0
        # a start after a partial end is a further attempt at the same run
        completes = self.progress.value() == DONE or replica.attempt > earlier.history.attempt
        self.course, self.wait_s = Course(), sealing.terms.wait_s
        self.company = RunCompany(node, member, sealing, self.course, completes=completes)
        self.stragglers = Stragglers(self.progress, self.wait_s, node.clock())
        self.guests = Guests(node, self.handoff, bridge)
        self.meetings = Meetings(node, member, self.course, self.wait_s)
        self.scores = ScoreHistory(run, saved.provenance.score_history)
        keeper.results.score_history = lambda: self.scores.as_text()
        self.advice = Advice(member, node.progress.warn_once)
        self.status = RunStatus(node, plan, member, self.company, self.sealer, self.quota)
        self.rng = rng.spawn(1)[0]
        self.capabilities |= Capability.UPDATES.value
        self.handlers |= member.handlers
        self._spawn = spawn
        self._arrivals = Arrivals(node, member)
        self._last = LastModel(member, self.sealer.copies)
        self._number = run
        self._waiters = 0
        self._known: frozenset[str] = frozenset()
        self._woken = asyncio.Event()
        self._ticked = asyncio.Event()
        self.stopped = asyncio.Event()
        plan.position = self._position
        node.rpc.riders.append(self)

    # --- for the learner -------------------------------------------------------------------------

    @property
    def number(self) -> int:
        """That of the run."""
        return self._number if self.course.shares_updates else self._sealing.ledger.own.run

    @property
    def final(self) -> Seal | None:
        """The seal that the run has ended with."""
        return self._sealing.final

    @property
    def is_over(self) -> bool:
        """Whether the run takes no further steps; the last step knows that before the next tick."""
        course = self.course
        return bool(course.ending) or (not course.waiting and self.progress.value() == DONE)

    @property
    def value(self) -> int:
        """The progress; the news of the end may come before the last updates."""
        return DONE if self.course.ending in ALL_DONE.values() else self.progress.value()

    def halts_training(self) -> bool:
        """See `Run`."""
        return self.course.phase is not MemberPhase.TRAINING or self.is_over

    @property
    def _is_meeting(self) -> bool:
        """Whether the members wait for each other's statements."""
        return self.is_over or not self.course.has_begun

    def _position(self, further: int) -> int:
        return self.progress.value(further) * self.plan.batches // DONE

    def _take(self, message: ToNode) -> None:
        """Handle what the training thread has sent through the `Handoff`."""
        match message:
            case Draft():
                self.member.submit(message)
            case Note():
                self.advice.share(message)
            case StepReport():
                self.bridge.record_cycle(*message)
            case OwnStatistics():
                self.member.publish_statistics(message)
            case Remedies():
                self.member.add_remedies(message)
            case ForGuests(weights):
                self.guests.mix(weights)

    async def on_last_step(self, *, is_done: bool) -> None:
        """Take note that a loop has taken its last step; that ends the run for all."""
        is_done |= self.value == DONE
        early = f"{self._node.config.name} has stopped early"
        self._end(ALL_DONE[self.plan.unit] if is_done else early)
        self._woken.set()

    def last_updates(self, send: Callable[..., None]) -> Iterator[Callable[[], None]]:
        """Yield a call of `send(is_last=...)` for each update with which this member closes.

        There are two, since one leaves much of its training unsent; one that is dropped is made
        anew. The thread that trains makes each call once `member.is_settled`.
        """
        member = self.member
        self.progress.end(self.value)

        def send_next() -> None:
            if not member.has_stopped:
                send(is_last=is_last or member.is_alone)

        is_last = False
        while not (member.has_stopped or self.course.phase is MemberPhase.DONE):
            yield send_next
            is_last = True

    def allow_final_seal(self, reported: Mapping[bytes, Evaluation]) -> None:
        """Let the node sign the end, now that its script reports no further score of the model."""
        self.sealer.reported = reported

    def _keep_earlier_training(self, weights: Vector) -> None:
        """Keep the model of earlier starts, which the other members' may have nothing of."""
        if self._has_earlier_training:
            self._has_earlier_training, provenance = False, self.keeper.latest()
            log.warning(
                "another member's model replaces this node's, which is kept as model %s",
                model_id(provenance),
            )
            keeping = self.keeper.results.keep(weights.copy(), provenance, HISTORY)
            self._spawn(keeping, name="replaced model")

    def save_soon(self) -> None:
        """Write a checkpoint in the background, ahead of its time."""
        self._spawn(self._node.checkpointer.save_soon(), name="checkpoint")

    def agreed_model(self) -> tuple[bytes, Vector] | None:
        """Return the digest and the weights that the run ends with, once they are here."""
        sealing = self._sealing
        seal = sealing.final or (sealing.last_seal() if sealing.phase is SealPhase.ENDING else None)
        weights = None if seal is None else self.sealer.copies.get(seal.candidate.model)
        return None if seal is None or weights is None else (seal.candidate.model, weights)

    async def wait(self, condition: Callable[[], object], timeout_s: float | None) -> bool:
        """Wait until a condition on the run holds; False if it does not in time."""
        self._woken.set()
        self._waiters += 1
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while not condition():
                        await self._ticked.wait()
        finally:
            self._waiters -= 1
        return bool(condition())

    # --- for the node ----------------------------------------------------------------------------

    def keeps_apart(self, peer: str) -> bool:
        """See `Run`; only guests mix, and the hosts through which they come."""
        is_member = peer in self.company.members
        return is_member or not self.bridge.is_mixing or super().keeps_apart(peer)

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """See `Rider`."""
        return {}

    def on_packet(self, packet: Packet) -> None:
        """All members stand idle at the start and at the end, so no news waits for a tick then."""
        if not isinstance(packet.body, ShareUpdates | SharedUpdates) and self._is_meeting:
            self._woken.set()
            if packet.sender not in self.member.gossip.links:
                self.member.links.tick()

    async def checkpoint(self, saved: Checkpoint) -> Checkpoint:
        """Put the common model into a checkpoint, with a record of the updates in it."""
        snapshot, gossip = await self.member.freeze(), self.member.gossip
        is_last = snapshot is self._last.snapshot and self._last.digest
        model = is_last or model_digest(self._node.layout.digest, snapshot.weights)
        seats, carry = tuple(gossip.roster.seats.values()), snapshot.carry.astype("<f4").tobytes()
        remedies = gossip.remedies.kept
        text = as_text(Saved(self.number, seats, snapshot.history, model, carry, remedies))
        provenance = replace(
            saved.provenance, progress=text, score_history=self.scores.as_text(), has_mean=False
        )
        saved = replace(saved, mean=None, momentum=None, previous=None, correction=None)
        return replace(saved, weights=snapshot.weights, provenance=provenance)

    def describe(self) -> dict[str, Any]:
        """See `Run`."""
        waiting = self.course.waiting or self.meetings.waiting or self.stragglers.waiting
        waiting = waiting or self.company.round_wait
        return self.status.describe(
            super().describe() | self.scores.describe(), self.value, waiting
        )

    # --- the course of the run -------------------------------------------------------------------

    async def run(self, close_task: Routine | None = None) -> None:
        """Work until the node may leave; a loop's node stays until its program closes it.

        Args:
            close_task: sends a task's last updates, which a script does by itself.
        """
        self.sealer.resume()
        self._sealing.state(ending="", wants=0)  # the progress says whether it is still at its end
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.member.run(), name="common model")]
            if close_task is not None:
                tasks.append(group.create_task(close_task(), name="last updates"))
            while not (reason := await self._tick()):
                await asyncio.sleep(BUSY_S * crowding(len(self.company.members)))
                await wait_at_most(self._woken, _TICK_S)
            sentences = reason, self.status.summary(), self.status.caveat()
            self.course.on_leave(". ".join(filter(None, sentences)))
            for task in tasks:
                task.cancel()
        if not self._node.learner.is_loop:
            raise Finished(self.course.last_words)

    def _on_change(self) -> None:
        gossip = self.member.gossip
        is_behind = gossip.is_catching_up or lag.is_far_behind(gossip, self._node.clock())
        if (
            is_behind
            or self.progress.others.keys() - self._known
            or self._waiters
            or self.halts_training()
        ):
            self._woken.set()

    async def _tick(self) -> str:
        """Move the phase on, and do what is due; return why the node may leave, or nothing."""
        node, course, sealer, ledger = self._node, self.course, self.sealer, self._sealing.ledger
        self._woken.clear()
        stated = ledger.own
        self._follow_run()
        found = self.company.observe()
        self._known = frozenset(self.progress.others)
        if found.failure and self.final is None:
            self._fail(found.failure)
        if course.phase is MemberPhase.FAILED:
            return ""
        await self._follow_last_updates()
        await sealer.tick()
        self._follow_members(found)
        self._follow_end()
        if node.mode.spending is not None:
            node.mode.spending.follow_run(course.waiting)
        self.status.observe(is_training=course.phase is MemberPhase.TRAINING)
        if ledger.own != stated:
            self._woken.set()
        if self._is_meeting:
            node.documents.spread_now(to_all=sealer.departure.is_parting)
        self._ticked.set()
        self._ticked.clear()
        is_heard = ledger.own == stated and node.documents.is_spread
        return sealer.departure.reason(node.clock(), is_heard=is_heard)

    def _fail(self, why: str) -> None:
        """Fall silent without asking for an end; a loop's own thread raises the error."""
        self.course.on_failure(why)
        self._name_run_in_messages()
        if not self._node.learner.is_loop:
            raise RunError(why)

    def _name_run_in_messages(self) -> None:
        self.member.gossip.run = self._number if self.course.shares_updates else 0

    def _follow_run(self) -> None:
        """Forget all but the weights, if the node has gone on to the run of the others."""
        run = self._sealing.ledger.own.run
        if self.course.shares_updates and run != self._number:
            if self.progress.own.batches:
                log.warning("the others are in run %d, so run %d is given up", run, self._number)
            self._number, self.scores = run, ScoreHistory(run)
            self.course.on_next_run()
            self._name_run_in_messages()
            self.company.begin_anew()
            self.stragglers = Stragglers(self.progress, self.wait_s, self._node.clock())
            self.member.gossip.replica.model.settle()
            self.member.begin_anew(first_replica(self._node, self.handoff.common(), Saved(), None))

    async def _follow_last_updates(self) -> None:
        """Give the sealer the common model, once it has the last update of each present member.

        A member that stays away is not waited for, and its updates so far stay in the model. The
        seal then lacks its signature, which makes the end *partial*. So does a member that has
        trained too little (`rules/plan/shortfall.py`). Starting all again completes such a run.
        """
        node, company, work = self._node, self.company, self.progress.work.values()
        training = {one.seat.node for one in work if not one.has_stopped}
        late = (training & company.expected) - self._sealing.attendance.silent
        is_complete = not late and lag.is_level(self.member.gossip, node.clock())
        await self._last.follow(is_complete=is_complete)
        self.course.on_last_updates(has_all=is_complete)
        if not (late or is_complete):
            late = {node.id}  # all have stopped, but some updates are still on their way here
        given_up = self.course.ending if self._sealing.ledger.own.has_given_up else ""
        doubt = wording.MAY_BE_SUPERSEDED if company.missed_end.is_possible else ""
        self.sealer.planned = Planned(
            sites=company.members,
            unfinished={one: company.members[one] for one in sorted(late)},
            restarted=company.restarted(),
            apart=company.apart.ids,
            trainers={one.seat.node: one.seat.name for one in work if one.batches},
            model=self._last.digest,
            shortfall=", and ".join(filter(None, (doubt, self.status.shortfall() or given_up))),
            facts=self.status.facts() if self.course.ending else (),
        )

    def _follow_members(self, found: Findings) -> None:
        """Pause or go on, as the members' presence calls for, or end after a wait in vain."""
        course = self.course
        if found.given_up:
            self._end(found.given_up, has_given_up=True)
        course.on_wait(found.waiting)
        is_free = not self.plan.is_in_rounds  # rounds have no guests, and nobody falls behind
        has_guests = is_free and course.phase in BEFORE_END
        self.guests.observe(self.company.unplanned() if has_guests else set())
        stated = self._sealing.ledger.present()
        paused = {key_of(node) for node, one in stated.items() if one.is_paused}
        self.meetings.expected = expected = frozenset(map(key_of, self.company.expected))
        able = expected - self.meetings.board.ahead().keys() - paused
        may_fall_behind = is_free and course.phase is MemberPhase.TRAINING
        self.stragglers.observe(able if may_fall_behind else set(), self._node.clock())
        if may_fall_behind:
            self.company.warn_of_shortfalls(self.stragglers.protected)
        if course.phase in BEFORE_END:
            self._arrivals.observe()
        self._arrivals.observe_line()

    def _follow_end(self) -> None:
        """End if the run has its final seal, if a member asks for that, or if all work is done."""
        sealing, course = self._sealing, self.course
        is_asked = sealing.phase is SealPhase.ENDING
        if sealing.final is not None:
            self._on_seal(sealing.final)
        elif is_asked and (sealing.ledger.own.ending or not self.company.is_returning()):
            self._end(sealing.ending)
        elif self.is_over:
            self._end(ALL_DONE[self.plan.unit])
        # without a seal, only the links show that all others have the same updates
        cannot_seal = sealing.phase is SealPhase.TOO_MANY
        if cannot_seal and course.phase is MemberPhase.SEALING and not self._owes_updates():
            self.sealer.departure.on_stop(course.ending, self._node.clock())

    def _on_seal(self, final: Seal) -> None:
        sealing = self._sealing
        self._end(final.candidate.ending)
        self.course.on_seal()
        self._name_run_in_messages()
        if self._node.peers.reachability.indirect:
            # Only the relay can tell that the others have the model, and it may soon leave.
            self._node.documents.hurry(_TICK_S)
        if sealing.phase is SealPhase.ENDED:  # a quicker member may begin its next run already
            sealing.ledger.last_run = sealing.ledger.own.run

    def _owes_updates(self) -> bool:
        links = self.member.gossip.live_links(self._node.clock())
        return any(link.owed_since is not None for link in links)

    def _end(self, reason: str, *, has_given_up: bool = False) -> None:
        """Stop training, and ask the others to end too.

        Every member repeats the request, since a loop cannot go on if the first one is lost.
        """
        is_done_alone = self.member.is_alone and self.progress.value() == DONE
        self.course.on_end(reason, has_given_up=has_given_up, has_finished_alone=is_done_alone)
        self._name_run_in_messages()
        self._sealing.finish(self.course.ending, has_given_up=self.course.has_given_up)
        self.stopped.set()


def _warn_of_idle_keys(node: Components) -> None:
    for warning in idle_in_run_by_epochs(node.config, is_loop=node.learner.is_loop):
        log.warning("%s", warning)
    for warning in idle_warnings(node.config, [("privacy.hours", "in a run by epochs")]):
        log.warning("%s", warning)
