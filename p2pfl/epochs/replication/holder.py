"""Holds the common model in a node: adds the updates that arrive, and gives and takes snapshots.

It is the only writer of the model's weights. While they are being copied, updates wait.
"""

from __future__ import annotations

import asyncio
import logging
import math
import weakref
from collections.abc import Callable

import numpy as np

from p2pfl.core.parameters import CHUNK, Vector, chunks, squared
from p2pfl.core.parameters.initial import UNRELATED, are_unrelated, beginning_of
from p2pfl.core.wire.messages import ShareUpdates
from p2pfl.epochs.replication.admission import authorship_of
from p2pfl.epochs.replication.links import RETRY_S, Links
from p2pfl.epochs.rules.model.notes import Note
from p2pfl.epochs.rules.model.replica import CommonReplica
from p2pfl.epochs.rules.model.snapshot import CommonSnapshot, SnapshotDownload
from p2pfl.epochs.rules.model.update import Change
from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.epochs.rules.network.link import Message
from p2pfl.epochs.rules.network.pace import crowding
from p2pfl.epochs.rules.network.source import flaw_of
from p2pfl.epochs.rules.plan.seats import SeatTable
from p2pfl.errors import WireError
from p2pfl.gossip.rules.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.node.components import Components
from p2pfl.node.exchange.responder import Handlers
from p2pfl.runtime.work import Signal, Spawn, drive
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

BUSY_S = 0.005
_ROUNDING = 1e-6
"""A share of the norm: from one seed, two builds of torch draw weights with other last bits."""


class Holder:
    """The base class of `EpochsMember`, and of a host, which passes updates on without training.

    Attributes:
        gossip: decides what to send and to fetch; its `replica` has the common model.
        on_change: is called when the model, the roster or a download has changed.
        before_unrelated: is called with the weights that a snapshot far from them will overwrite.
    """

    def __init__(
        self, node: Components, replica: CommonReplica, roster: SeatTable, spawn: Spawn
    ) -> None:
        self.gossip = UpdateSpreader(
            node.id,
            node.incarnation,
            replica,
            roster,
            self._room,
            needs_company=not node.learner.has_data,
            authorship=authorship_of(node),
            nonce=node.incompatible.first_seq // SEQS_PER_INCARNATION,
        )
        self.links = Links(node, self.gossip, spawn, self._after_message, self._before_message)
        self.handlers: Handlers = {ShareUpdates: self.links}
        self.on_change: Callable[[], None] = lambda: None
        self.before_unrelated: Callable[[Vector], None] = lambda weights: None
        self._node = node
        self._woken = Signal()
        self._has_work = False
        self._readers = 0
        self._frozen: Callable[[], CommonSnapshot | None] = lambda: None
        self._compared: SnapshotDownload | None = None
        self._spawn = spawn
        self._is_freezing = False

    def _room(self) -> Vector:
        return self._node.scratch(4 * self._node.layout.size).view(np.float32)

    async def run(self) -> None:
        """Work until cancelled."""
        gossip, clock, tick_due, seen = self.gossip, self._node.clock, -math.inf, None
        while True:
            self._has_work = False
            crowd = crowding(len(gossip.links) + 1)
            if clock() >= tick_due:
                tick_due = clock() + min(crowd / 5, 1) * RETRY_S
                self.links.tick()
                gossip.is_throttled = self._node.throttle.holds_updates_back()
                gossip.tick(clock())
            is_written = self._write()
            for _ in gossip.roster.seats:  # up to an update of each member, before all that follows
                if is_written and self._can_write:
                    await asyncio.sleep(0)
                    self._write()
            self._move_snapshots()
            while gossip.replica.notes:
                self._on_note(*gossip.replica.notes.popleft())
            pause_s = self._follow()
            self.links.announce()
            if is_written or seen != (seen := (gossip.roster.seats, gossip.source)):
                self.on_change()
            if is_written and self._can_write:
                await asyncio.sleep(0)
                continue
            if crowd > 1:  # a turn looks at every link, so it serves several messages at once
                await asyncio.sleep(BUSY_S * (crowd - 1))
            if not self._has_work:
                await self._woken.wait(BUSY_S if self._can_write else pause_s)

    def wake(self) -> None:
        """Have `run` look at everything now."""
        self._has_work = True
        self._woken.notify()

    def _before_message(self, sender: str, message: Message) -> None:
        """Prepare for a message; a member has nothing to do."""

    def _after_message(self, message: Message) -> None:
        self.wake()

    def _on_note(self, author: str, note: Note) -> None:
        """Take a note that has arrived; a host only passes it on."""

    def _follow(self) -> float:
        """Do a member's or a host's own part; return how long that may rest."""
        return RETRY_S

    # --- writing ---------------------------------------------------------------------------------

    @property
    def _can_write(self) -> bool:
        download = self.gossip.download
        return not self._readers and bool(
            self.gossip.replica.can_add or (download and download.is_whole)
        )

    @property
    def _may_put_off(self) -> bool:
        """Whether the weights may lag behind the updates; a host's never do."""
        return False

    async def _catch_up(self) -> None:
        """Return once the weights have all that was put off."""

    def _write(self) -> bool:
        """Change the weights, for one turn of the event loop; False if nothing was done."""
        if not self._can_write:
            return False
        gossip, values = self.gossip, 0
        if gossip.download is not None and gossip.download.is_whole:
            self._take_download(gossip.download)
        while gossip.replica.can_add and values < CHUNK:
            change = gossip.replica.add_next(may_wait=self._may_put_off)
            values += change.move.size
            self._on_added(change)
        return True

    def _take_download(self, download: SnapshotDownload) -> None:
        own, theirs = self.gossip.replica.weights, download.snapshot.weights
        if flaw := flaw_of(download.snapshot, self.gossip.replica):
            self._refuse(download.source, flaw)
            return
        if self._would_lose_loaded(download):
            name = printable(self._node.peers.peer(download.source).name)
            what = f"your model and the one from {name} have unrelated weights"
            self._node.rpc.experiments.refuse(f"{what}, which may both be trained")
            self.gossip.refuse_download(self._node.clock())
            return
        distance = math.sqrt(sum(squared(own[at] - theirs[at]) for at in chunks(own.size)))
        if distance > UNRELATED * math.sqrt(squared(own)):
            self.before_unrelated(own)
        self._compared, before = None, self.gossip.replica.rank
        try:
            self.gossip.finish_download(self._node.clock())
        except WireError as error:
            self._node.recorder.counters.count_peer_fault(download.source, str(error))
            return
        name, rank = self._node.peers.peer(download.source).name, self.gossip.replica.rank
        log.info("took the common model of %s", name)
        is_first = self._node.learner.is_loop and not rank.work
        if is_first and distance > _ROUNDING * math.sqrt(squared(self.gossip.replica.weights)):
            log.warning(
                "the members' first weights differ, so this one has taken those from %s%s",
                printable(name),
                ", which look more trained"
                if (rank.age, rank.loaded) > (before.age, before.loaded)
                else "; if it had loaded its own, stop the run and give all members that file",
            )
        self._on_replaced(distance)

    def _would_lose_loaded(self, download: SnapshotDownload) -> bool:
        """Whether a loop's first weights exclude these; behind a relay, it has heard of no mark."""
        node, history = self._node, download.snapshot.history
        mark = node.rpc.experiments.own.loaded_mark
        has_begun = history.age or node.state.age or any(one.batches for one in history.entries)
        if has_begun or not (mark and node.learner.is_loop):
            return False
        return are_unrelated(mark, beginning_of(node.layout, download.snapshot.weights).loaded_mark)

    def _refuse(self, source: str, flaw: str) -> None:
        node = self._node
        self.gossip.refuse_download(node.clock())
        node.recorder.counters.count_peer_fault(source, f"its snapshot {flaw}")
        node.progress.warn_once(
            f"the model of {node.peers.peer(source).name} {flaw}, so this node does not take it; "
            "start that member again without its state directory"
        )

    def _on_added(self, change: Change) -> None:
        """Take note of an update that was added; a host has no further use for it."""

    def _on_replaced(self, distance: float) -> None:
        """Take note that the weights were replaced by others at this distance."""

    # --- snapshots -------------------------------------------------------------------------------

    async def freeze(self) -> CommonSnapshot:
        """Return the common model as it is now; a large one then lives in a file."""
        while self._write():
            self.on_change()
        replica = self.gossip.replica
        if (frozen := self._frozen()) is not None and frozen.history == replica.history:
            return frozen
        work = replica.freezing(self._room())
        self._readers += 1
        try:
            await self._catch_up()
            next(work)
            while True:
                next(work)
                await asyncio.sleep(0)
        except StopIteration as done:
            snapshot: CommonSnapshot = done.value
        finally:
            self._readers -= 1
            self.wake()
        self._frozen = weakref.ref(snapshot)
        return snapshot

    def _move_snapshots(self) -> None:
        gossip = self.gossip
        if gossip.download is not self._compared:
            self._compared = gossip.download
            if gossip.download is not None:
                self._spawn(self._compare(gossip.download), name="compare a snapshot")
        if gossip.needs_snapshot() and not self._is_freezing:
            self._is_freezing = True
            self._spawn(self._freeze_for_others(), name="freeze a snapshot")

    async def _compare(self, download: SnapshotDownload) -> None:
        await drive(download.comparing(self.gossip.replica.weights))
        self.wake()

    async def _freeze_for_others(self) -> None:
        try:
            snapshot = await self.freeze()
            await drive(snapshot.hashing())
        finally:
            self._is_freezing = False
        self.gossip.offered = snapshot
        self.wake()
