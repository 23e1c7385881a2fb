"""A run by epochs: it begins when its members have met, and ends when their plans are fulfilled.

    gather   members wait until `stop.members` of them are here, and have the same model
    train    each at its own pace; they pause only while over half of the weight is away or stalls
    close    the progress is complete, or a member has asked for the end; each sends two larger
             updates, and says that those were its last
    seal     as in any run (`results/rules/sealing.py`), but only this once, and of a model that
             all have already

A loop's thread may read the attributes, and calls the coroutines through its node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from p2pfl.config import StopConfig
from p2pfl.core.parameters import Vector
from p2pfl.core.plan import Plan
from p2pfl.core.results.seal import model_digest
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet, SharedUpdates, ShareUpdates
from p2pfl.errors import RunError
from p2pfl.node.components import Components
from p2pfl.node.config_checks import idle_in_run_by_epochs, idle_warnings
from p2pfl.node.gossip_bridge import GossipBridge
from p2pfl.node.mode import Routine
from p2pfl.node.training.stop import Finished
from p2pfl.node.work import Post, Serial, Spawn
from p2pfl.ports import Checkpoint
from p2pfl.results.keeper import Keeper
from p2pfl.results.rules import wording
from p2pfl.results.rules.phases import Phase
from p2pfl.results.rules.sealing import Planned
from p2pfl.results.sealed_run import SealedRun
from p2pfl.updates.members.apart import ALL_DONE
from p2pfl.updates.members.company import Company
from p2pfl.updates.members.guests import Guests
from p2pfl.updates.members.meetings import Meetings
from p2pfl.updates.members.member import Member
from p2pfl.updates.members.quota import Quota, quota_for
from p2pfl.updates.members.start import first_remedies, first_replica, own_seat, starting_run
from p2pfl.updates.replication.handoff import Cycle, Draft, ForGuests, OwnStatistics, ToNode
from p2pfl.updates.replication.holder import BUSY_S
from p2pfl.updates.replication.inbox import Lock, NoLock
from p2pfl.updates.replication.last_model import LastModel
from p2pfl.updates.reporting.advice import Advice
from p2pfl.updates.reporting.arrivals import Arrivals
from p2pfl.updates.reporting.score_history import ScoreHistory
from p2pfl.updates.reporting.status import RunStatus
from p2pfl.updates.rules.model.notes import Note
from p2pfl.updates.rules.network import lag
from p2pfl.updates.rules.network.pace import crowding
from p2pfl.updates.rules.plan.progress import DONE
from p2pfl.updates.rules.plan.remedies import Remedies
from p2pfl.updates.rules.plan.saved import Saved, as_text, from_text
from p2pfl.updates.rules.plan.seats import Roster

log = logging.getLogger(__name__)

_TICK_S = 0.25


class PlannedRun(SealedRun):
    """The `hooks.Run` of a node whose learner has a plan.

    Args:
        stop: takes the place of the node's own table.
        lock, post: connect a script's thread to the node's; a task needs neither.

    Attributes:
        member: holds the common model.
        handoff: is all that the training thread uses in a step.
        progress: that of the swarm.
        quota: limits this member's batches; None if nothing does.
        scores: the results of the script's means.
        is_resumed: the node has been in this run before.
        saved_run: the run that its checkpoint continues, even from before a first step; else 0.
        waiting: says why no step may be taken yet; empty if the node trains, or the run is over.
        stopped: is set when the run takes no further steps.
        last_words: how the run has ended, once a loop's node may leave.
        failure: why this member has left the run to the others; empty if it has not.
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
        keeper.shared.has_common_end = True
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
        self.member = member = Member(
            node,
            seat,
            first_replica(node, bridge.take_weights(), earlier, ended),
            Roster([seat, *earlier.seats]),
            spawn,
            bridge=bridge,
            lock=lock or NoLock(),
            send=lambda message: post(partial(self._take, message)),
        )
        self.handoff, replica = member.handoff, member.gossip.replica
        member.gossip.run, member.on_change = run, self._on_change
        member.add_remedies(remedies)
        self.progress = member.progress
        self.quota = Quota(node, self.progress, charged) if charged else None
        # by name, since a member with a restored backup goes on under a new id
        trainers = {one.seat.name for one in self.progress.work.values() if one.batches}
        self.is_resumed = seat.name in trainers or replica.attempt > 0
        self.saved_run = run if earlier.seats else 0
        completes = self.progress.value() == DONE or replica.attempt > earlier.history.attempt
        self.company = Company(node, member, sealing, completes=completes)
        self.guests = Guests(node, self.handoff, bridge)
        self.meetings = Meetings(node, member, sealing.terms.wait_s)
        self.scores = ScoreHistory(run, saved.provenance.score_history)
        keeper.results.score_history = lambda: self.scores.as_text()
        self.advice = Advice(member, node.progress.warn_once)
        self.status = RunStatus(node, plan, member, self.company, self.sealer, self.quota)
        self.rng = rng.spawn(1)[0]
        self.capabilities |= Capability.UPDATES.value
        self.handlers |= member.handlers
        self.waiting = "starting"
        self.last_words = self.failure = ""
        self._spawn = spawn
        self._arrivals = Arrivals(node, member)
        self._last = LastModel(member, self.sealer.copies)
        self._ending = ""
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
        return self.member.gossip.run or self._sealing.ledger.own.run

    @property
    def has_begun(self) -> bool:
        """Whether the members have met."""
        return self.company.has_begun

    @property
    def is_over(self) -> bool:
        """Whether the run takes no further steps."""
        return bool(self._ending) or (not self.waiting and self.progress.value() == DONE)

    @property
    def value(self) -> int:
        """The progress; the news of the end may come before the last updates."""
        return DONE if self._ending in ALL_DONE.values() else self.progress.value()

    def halts_training(self) -> bool:
        """See `Run`."""
        return bool(self.waiting) or self.is_over

    @property
    def _is_meeting(self) -> bool:
        """Whether the members wait for each other's statements."""
        return self.is_over or not self.has_begun

    def _position(self, further: int) -> int:
        return self.progress.value(further) * self.plan.batches // DONE

    def _take(self, message: ToNode) -> None:
        """Handle what the training thread has sent through the `Handoff`."""
        match message:
            case Draft():
                self.member.submit(message)
            case Note():
                self.advice.share(message)
            case Cycle():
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

    def save_soon(self) -> None:
        """Write a checkpoint in the background, ahead of its time."""
        self._spawn(self._node.checkpointer.save_soon(), name="checkpoint")

    def agreed_model(self) -> tuple[bytes, Vector] | None:
        """Return the digest and the weights that the run ends with, once they are here."""
        sealing = self._sealing
        seal = sealing.final or (sealing.last_seal() if sealing.phase is Phase.ENDING else None)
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
        is_member = peer in self.company.members or peer in self._node.incompatible.outdated
        return is_member or not self.bridge.is_mixing or super().keeps_apart(peer)

    def extensions_for(self, peer: str) -> dict[str, bytes]:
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
        waiting = self.waiting or self.meetings.waiting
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
                with suppress(TimeoutError):
                    async with asyncio.timeout(_TICK_S):
                        await self._woken.wait()
            sentences = reason, self.status.summary(), self.status.caveat()
            self.last_words = ". ".join(filter(None, sentences))
            for task in tasks:
                task.cancel()
        if not self._node.learner.is_loop:
            raise Finished(self.last_words)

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
        """Do what is due; return why the node may leave, or nothing."""
        node, sealer, ledger = self._node, self.sealer, self._sealing.ledger
        self._woken.clear()
        stated = ledger.own
        self._follow_run()
        self.company.observe()
        self._known = frozenset(self.progress.others)
        if self.company.failure and self._sealing.final is None:
            self._fail(self.company.failure)
            return ""
        await self._follow_last_updates()
        await sealer.tick()
        self._follow_members()
        self._follow_end()
        if node.mode.spending is not None:
            node.mode.spending.follow_run(self.waiting)
        self.status.observe(is_training=not (self.waiting or self._ending))
        if ledger.own != stated:
            self._woken.set()
        if self._is_meeting:
            node.documents.spread_now(to_all=sealer.departure.is_parting)
        self._ticked.set()
        self._ticked.clear()
        is_heard = ledger.own == stated and node.documents.is_spread
        received = sealer.copies.received_values
        return sealer.departure.reason(received, node.clock(), is_heard=is_heard)

    def _fail(self, why: str) -> None:
        """Fall silent without asking for an end; a loop's own thread raises the error."""
        self.failure = self.waiting = why
        self.member.gossip.run = 0
        if not self._node.learner.is_loop:
            raise RunError(why)

    def _follow_run(self) -> None:
        """Forget all but the weights, if the node has gone on to the run of the others."""
        gossip, run = self.member.gossip, self._sealing.ledger.own.run
        if gossip.run not in (0, run):
            if self.progress.own.batches:
                log.warning("the others are in run %d, so run %d is given up", run, gossip.run)
            gossip.run = run
            self.scores = ScoreHistory(run)
            self.company.begin_anew()
            self.member.begin_anew(first_replica(self._node, gossip.replica.weights, Saved(), None))

    async def _follow_last_updates(self) -> None:
        node, company, work = self._node, self.company, self.progress.work.values()
        training = {one.seat.node for one in work if not one.has_stopped}
        late = (training & company.present) - self._sealing.attendance.silent
        is_complete = not late and lag.is_level(self.member.gossip, node.clock())
        await self._last.follow(is_complete=is_complete)
        if not (late or is_complete):
            late = {node.id}
        given_up = self._ending if self._sealing.ledger.own.has_given_up else ""
        doubt = wording.MAY_BE_SUPERSEDED if company.missed_end.is_possible else ""
        self.sealer.planned = Planned(
            sites=company.members,
            unfinished={one: company.members[one] for one in sorted(late)},
            restarted=company.restarted(),
            apart=company.apart.ids,
            trainers={one.seat.node: one.seat.name for one in work if one.batches},
            model=self._last.digest,
            shortfall=", and ".join(filter(None, (doubt, self.status.shortfall() or given_up))),
            facts=self.status.facts() if self._ending else (),
        )

    def _follow_members(self) -> None:
        company = self.company
        if company.given_up:
            self._sealing.finish(company.given_up, has_given_up=True)
            self._end(company.given_up)
        self.waiting = "" if self._ending else company.waiting
        self.guests.observe(set() if self._ending else company.unplanned())
        if not self._ending:
            company.warn_of_shortfalls()
            self._arrivals.observe()

    def _follow_end(self) -> None:
        sealing = self._sealing
        if sealing.final is not None:
            self._end(sealing.final.candidate.ending)
            self.member.gossip.run = 0  # whoever comes now begins another
            if self._node.peers.reachability.indirect:
                # Only the relay can tell that the others have the model, and it may soon leave.
                self._node.documents.hurry(_TICK_S)
            if sealing.phase is Phase.ENDED:  # a quicker member may begin its next run already
                sealing.ledger.last_run = sealing.ledger.own.run
        elif sealing.phase is Phase.ENDING and (
            sealing.ledger.own.ending or not self.company.is_returning()
        ):
            self._end(sealing.ending)
        elif self.is_over:
            self._end(ALL_DONE[self.plan.unit])
        # without a seal, only the links show that all others have the same updates
        if sealing.phase is Phase.TOO_MANY and self._last.digest and not self._owes_updates():
            self.sealer.departure.on_stop(self._ending, self._node.clock())

    def _owes_updates(self) -> bool:
        links = self.member.gossip.live_links(self._node.clock())
        return any(link.owed_since is not None for link in links)

    def _end(self, reason: str) -> None:
        """Every member repeats the request, since a loop cannot go on if the first one is lost."""
        if self.member.is_alone and self.progress.value() == DONE:
            # its model has a whole plan of work, and would replace that of members in mid-run
            self.member.gossip.run, self.company.apart.has_finished_alone = 0, True
        self._ending = self._ending or reason
        self.waiting = ""
        self._sealing.finish(self._ending)
        self.stopped.set()


def _warn_of_idle_keys(node: Components) -> None:
    for warning in idle_in_run_by_epochs(node.config, is_loop=node.learner.is_loop):
        log.warning("%s", warning)
    for warning in idle_warnings(node.config, [("privacy.hours", "in a run by epochs")]):
        log.warning("%s", warning)
