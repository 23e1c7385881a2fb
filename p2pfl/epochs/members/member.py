"""A member's side of a run by epochs, in the node's thread.

Like every `Holder`, it adds all updates to the common model. It also numbers and publishes the
member's own updates, and passes the others' on to the thread that trains.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable

from p2pfl.core.lateness import is_due_to_stalls, overlap_s
from p2pfl.core.parameters import Vector, squared
from p2pfl.core.parameters.initial import UNRELATED
from p2pfl.epochs.replication.handoff import Draft, Handoff, OwnStatistics, ToNode
from p2pfl.epochs.replication.holder import BUSY_S, Holder
from p2pfl.epochs.replication.inbox import Inbox
from p2pfl.epochs.replication.links import RETRY_S
from p2pfl.epochs.rules.model.coding import pack_products
from p2pfl.epochs.rules.model.common import NO_MOVE
from p2pfl.epochs.rules.model.notes import Note
from p2pfl.epochs.rules.model.products import matrices_of
from p2pfl.epochs.rules.model.replica import CommonReplica
from p2pfl.epochs.rules.model.snapshot import History
from p2pfl.epochs.rules.model.update import Change, Content, LogEntry, PackedUpdate, pack_update
from p2pfl.epochs.rules.network import lag
from p2pfl.epochs.rules.network.lag import Delivery
from p2pfl.epochs.rules.network.link import Message
from p2pfl.epochs.rules.network.pace import UpdatePace
from p2pfl.epochs.rules.network.window import FAR_PERIOD
from p2pfl.epochs.rules.plan.progress import SwarmProgress, Work, work_of
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.rules.plan.rounds import taking_part
from p2pfl.epochs.rules.plan.seats import Seat, SeatTable
from p2pfl.epochs.rules.plan.shortfall import missed_after
from p2pfl.node.components import Components
from p2pfl.node.gossip_bridge import GossipBridge
from p2pfl.runtime.work import Lock, Spawn

_REQUEST_SHARE = 0.6
"""Of the requests that a peer allows; the rest is for other messages."""
_WATCH_S = 0.05
"""No message ends a far member's pause between updates, and noticing it late costs accuracy."""
_HELD_BACK_MAX_S = 2.0
"""A neighbour whose data plan is used up must not keep all others from sharing."""


class EpochsMember(Holder):
    """Publishes the training thread's drafts, and keeps its `Handoff` up to date.

    Args:
        members: how many the run is to have.
        lock, send: see `Inbox` and `Handoff`.

    Attributes:
        has_stopped: its last update is published.
        next_note: goes with its next update.
        on_note: are called with the author and the note, for each that another member sends.
        on_turn: is called whenever it has looked at everything.
    """

    def __init__(
        self,
        node: Components,
        seat: Seat,
        replica: CommonReplica,
        roster: SeatTable,
        spawn: Spawn,
        *,
        members: int,
        bridge: GossipBridge,
        lock: Lock,
        send: Callable[[ToNode], None],
    ) -> None:
        super().__init__(node, replica, roster, spawn)
        least_s = 1 / (_REQUEST_SHARE * node.config.limits.requests_per_peer_per_s)
        self.seat, self._members = seat, members
        replica.in_rounds_as = seat.key if seat.is_in_rounds else ""
        self.inbox = Inbox(node.layout.size, lock)
        self.pace = UpdatePace(node.layout.trained_size, least_s, matrices_of(node.layout))
        self.progress = SwarmProgress(seat.key, self._work())
        self.handoff = Handoff(
            me=seat.key,
            send=send,
            common=lambda: self.gossip.replica.weights,
            backlog=lambda: self.gossip.replica.model.backlog,
            inbox=self.inbox,
            progress=self.progress,
            pace=self.pace,
            is_alone=len(roster.members) == 1,
            present=frozenset([seat.key]),
            node_cpu_s=node.cpu_clock(),
        )
        self.has_stopped = False
        self.next_note: Note | None = None
        self.on_note: list[Callable[[str, Note], None]] = []
        self.on_turn: Callable[[], None] = lambda: None
        self._draft: Draft | None = None
        self._own: Change | None = None
        self._entry = LogEntry(*self.gossip.stream, 0)
        self._bridge = bridge
        self._published = self._submitted = 0
        self._sent_at = math.inf
        self._delivered_at = -math.inf
        self._stalled_before_s = 0.0
        self._followed: object = None
        self._may_greet = self._is_adding_backlog = False

    def _work(self) -> dict[str, Work]:
        return self._work_in(self.gossip.replica.entries.values())

    def _work_in(self, entries: Iterable[LogEntry]) -> dict[str, Work]:
        seat = self.seat
        work = work_of(self.gossip.roster.seats | {seat.key: seat}, entries)
        return taking_part(work, seat.key, self._members) if seat.is_in_rounds else work

    @property
    def is_alone(self) -> bool:
        """Whether no other member has joined the run."""
        return self.handoff.is_alone

    @property
    def present(self) -> frozenset[str]:
        """The keys of the members that can be reached now, this one included."""
        return self.handoff.present

    @property
    def is_settled(self) -> bool:
        """Whether the common model has all drafts so far, and is not about to be replaced."""
        return self._draft is None and not self.gossip.is_catching_up

    def received_work(self) -> dict[str, Work]:
        """Return the work of all updates that have arrived, even if they are not added yet."""
        replica = self.gossip.replica
        entries = replica.entries | {one.entry.stream: one.entry for one in replica.waiting}
        return self._work_in(entries.values())

    def lagging(self) -> list[Work]:
        """Return the members that have yet to send the latest round that this one has sent."""
        work = self.received_work()
        return [one for one in work.values() if one.reached < work[self.seat.key].reached]

    @property
    def has_whole_round(self) -> bool:
        """Whether the common model has every member's update of that round."""
        return self.is_settled and not (self.gossip.replica.can_add or self.lagging())

    @property
    def _lag(self) -> int:
        """See `Content.lag`; those who hear this member through a relay cannot measure it."""
        return self.handoff.unconfirmed if self.handoff.has_high_latency else 0

    def begin_anew(self, replica: CommonReplica) -> None:
        """Go on with the same weights in another run."""
        replica.in_rounds_as = self.gossip.replica.in_rounds_as
        self.gossip.replica, self.gossip.roster = replica, SeatTable([self.seat])
        self.gossip.remedies = Remedies.NONE
        self._may_greet = False
        self._open_next_stream()

    async def roll_back(self, weights: Vector, meeting: History) -> None:
        """See `CommonReplica`; the thread that trains waits meanwhile, and then reloads."""
        while self._readers:  # noqa: ASYNC110 (a copy yields between its chunks)
            await asyncio.sleep(0)
        if self.gossip.replica.rollbacks == meeting.rollbacks:  # else it has fetched another's
            self.gossip.replica.roll_back(weights, meeting)
            self._open_next_stream()
            self.gossip.choose_source(self._node.clock())

    def _open_next_stream(self) -> None:
        self.gossip.download = self.gossip.offered = None
        self.gossip.start += 1
        self.inbox.generation += 1
        self._draft = self._own = None
        self._follow()

    # --- own updates -----------------------------------------------------------------------------

    def submit(self, draft: Draft) -> None:
        """Take the next own update; one from a model that has been replaced since is dropped."""
        if draft.generation == self.inbox.generation:
            self._draft = draft
            if draft.change is not None:
                self._own = Change(
                    self._next_entry(draft), *draft.change, b"", 0, draft.batch_statistics
                )
                factors = draft.content.factors or pack_products(draft.unpacked)
                content = draft.content._replace(
                    factors=factors, note=self.next_note, lag=self._lag
                )
                self._publish(self._own, content)
                self.next_note = None
                self._sent_at = self._node.clock()
                self._stalled_before_s = self._node.lateness.stalled_s(self._sent_at)
                self.links.announce()
        self._submitted = draft.number
        self.wake()

    def publish_note(self, note: Note) -> None:
        """Send a note now, in an empty update; it is lost while the model is being replaced."""
        self._publish_now(Content(note=note))

    def publish_statistics(self, own: OwnStatistics) -> None:
        """Send this member's part of the mean of the running statistics, in the same way."""
        part = self.gossip.replica.part_of_mean(self.seat.key, *own)
        self._publish_now(Content(statistics=part.astype("<f4").tobytes()))

    def add_remedies(self, flags: Remedies) -> None:
        """Set flags for the rest of the run; the next messages carry them to the others."""
        self.handoff.remedies = self.gossip.remedies = self.gossip.remedies | flags

    def _publish_now(self, content: Content) -> None:
        if self._entry.stream == self.gossip.stream and not self.gossip.is_catching_up:
            self._entry = self._entry._replace(number=self._entry.number + 1)
            self._publish(self.gossip.replica.decode(PackedUpdate(self._entry, content)), content)
            self.wake()

    def _next_entry(self, draft: Draft) -> LogEntry:
        gossip, seat, work = self.gossip, self.seat, draft.work
        last = self._entry if self._entry.stream == gossip.stream else LogEntry(*gossip.stream, 0)
        self.has_stopped |= draft.is_last
        if self.has_stopped:
            gossip.replica.in_rounds_as = ""
        self._entry = LogEntry(
            *gossip.stream,
            last.number + 1,
            seat.epochs,
            seat.epoch_batches,
            last.batches + work.batches,
            work.reached,
            work.idle_from,
            work.idle_until,
            self.has_stopped,
            missed_after(last, work, self.progress.own.batches, self.progress.excused_until),
        )
        return self._entry

    def _publish(self, change: Change, content: Content) -> None:
        data = pack_update(change.entry, content, change.batch_statistics)
        self.gossip.publish(change, data, self._node.clock())

    def allow_greeting(self) -> None:
        """Take note that this member is ready to begin, as soon as it has the first model."""
        if not self._may_greet:
            self._may_greet = True
            self._follow()

    def _greet(self) -> None:
        """Open a stream with an empty update, by which all see that this member has their model."""
        work = self._work()[self.seat.key]._replace(batches=0)
        entry = self._next_entry(Draft(0, self.inbox.generation, 0, work))
        self._publish(self.gossip.replica.decode(PackedUpdate(entry, Content())), Content())

    # --- the holder's hooks ----------------------------------------------------------------------

    @property
    def _can_write(self) -> bool:
        is_copy_due = self._draft is not None and self._draft.weights is not None
        return super()._can_write or (is_copy_due and not self._readers)

    def _write(self) -> bool:
        if not (self._can_write and self.inbox.lock.acquire(blocking=False)):
            return False
        try:
            if (draft := self._draft) is not None and draft.weights is not None:
                self._draft = None
                if len(self.gossip.roster.members) == 1:  # else it is movement for the next update
                    self.gossip.replica.overwrite(draft.weights, self._next_entry(draft))
                    self._published = draft.counted
            super()._write()
        finally:
            self.inbox.lock.release()
        self._follow_work()
        if self.gossip.replica.model.is_behind and not self._is_adding_backlog:
            self._is_adding_backlog = True
            self._spawn(self._add_backlog(), name="backlog of the common model")
        return True

    @property
    def _may_put_off(self) -> bool:
        return self.handoff.has_mirror

    async def _add_backlog(self) -> None:
        try:
            await self._catch_up()
        finally:
            self._is_adding_backlog = False

    async def _catch_up(self) -> None:
        """Hold the lock for one slab at a time, so that no step waits for longer than that."""
        while (model := self.gossip.replica.model).is_behind:
            if is_free := self.inbox.lock.acquire(blocking=False):
                try:
                    model.catch_up()
                finally:
                    self.inbox.lock.release()
            await asyncio.sleep(0 if is_free else BUSY_S)

    def _on_added(self, change: Change) -> None:
        self._bridge.on_changed()
        if change.batch_statistics is not None and change.entry.author != self.seat.key:
            self.handoff.batch_statistics[change.entry.author] = change.batch_statistics
        if change is self._own and self._draft is not None:
            self.handoff.added = self._draft.number
            self._published, self._draft, self._own = self._draft.counted, None, None
        elif self.seat.is_in_rounds:  # the script loads the common model, and needs no more
            if change.moments:
                self.inbox.put(change._replace(move=NO_MOVE, statistics=NO_MOVE.values))
        elif (
            change.move.size or change.moments or (change.statistics.size and change.entry.is_last)
        ):
            self.inbox.put(change)
            author, both_lags = change.entry.author, change.lag + self._lag
            self.handoff.staleness[author] = lag.staleness(
                self.gossip, author, if_relayed=both_lags
            )
            self.handoff.received += 1

    def _on_note(self, author: str, note: Note) -> None:
        if author != self.seat.key and author in self.gossip.roster.seats:
            if note.counting is not None:
                self.handoff.peer_countings[author] = note.counting
            if note.wild is not None:
                self.handoff.divergences.append((author, note.wild))
            for listener in self.on_note:
                listener(author, note)

    def _on_replaced(self, distance: float) -> None:
        self._bridge.on_changed()
        self.inbox.on_replaced()
        self._draft = self._own = None
        if distance > UNRELATED * math.sqrt(squared(self.gossip.replica.weights)):
            self._bridge.on_replaced()

    def _after_message(self, message: Message) -> None:
        replica = self.gossip.replica
        if message.rank is not None and message.origin == replica.origin:
            replica.age = max(replica.age, message.rank.age)
        self.wake()

    def _follow(self) -> float:
        gossip, node = self.gossip, self._node
        self.handoff.is_alone = len(members := gossip.roster.members) == 1
        self.handoff.remedies = gossip.remedies
        self.pace.on_members(len(members), sum(one.node < node.id for one in members))
        is_open = gossip.stream in gossip.replica.log.counts
        if self._may_greet and not (is_open or self.is_alone or gossip.is_catching_up):
            self._greet()
            self.wake()
        if self._followed is not gossip.roster.seats:
            self._follow_work()
        gossip.replica.age = self._bridge.raise_age(gossip.replica.age)
        self._follow_delivery(node.clock())
        self.on_turn()
        self.handoff.node_cpu_s = node.cpu_clock()
        return _WATCH_S if self.handoff.is_in_flight else RETRY_S

    def _follow_work(self) -> None:
        self._followed = self.gossip.roster.seats
        self.progress.follow(self._work(), self._published)

    def _follow_delivery(self, now: float) -> None:
        gossip = self.gossip
        if self._submitted == self.handoff.delivered or self._draft is not None:
            return
        if (seconds := now - self._sent_at) >= 0:
            delivery = lag.delivery(gossip, now, self._delivered_at)
            is_held_back = gossip.is_throttled or lag.is_held_back(gossip, now)
            if delivery is Delivery.UNDER_WAY or (is_held_back and seconds < _HELD_BACK_MAX_S):
                return
            round_trip_s = self.links.awaited_round_trip_s
            self.handoff.has_high_latency = delivery is Delivery.TO_FEW
            if self.handoff.has_high_latency:
                round_trip_s = self.links.round_trip_s
                if seconds < FAR_PERIOD * round_trip_s:
                    return
            seconds -= lag.wait_for_calls_s(gossip, self._sent_at)
            if delivery is Delivery.TO_SOME:
                seconds -= lag.wait_for_silent_s(gossip, self._sent_at, now)
            has_stalled = is_due_to_stalls(seconds, self._stalled_since_sending_s(now))
            if not (has_stalled or self.seat.is_in_rounds):
                may_grow = delivery is not Delivery.TO_SOME
                self.pace.on_delivered(seconds, round_trip_s, may_grow=may_grow)
        self._sent_at, self.handoff.delivered = math.inf, self._submitted
        self._delivered_at = now
        self.handoff.unconfirmed = lag.unconfirmed(gossip)
        self.on_change()

    def _stalled_since_sending_s(self, now: float) -> float:
        """The stalls of this node, and those of the neighbour that has had the longest."""
        node = self._node
        theirs = (node.state.times.of(peer).stalls for peer in self.gossip.links)
        longest_s = max((overlap_s(one, self._sent_at, now) for one in theirs if one), default=0.0)
        return node.lateness.stalled_s(now) - self._stalled_before_s + longest_s
