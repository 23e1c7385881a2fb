"""One node's copy of the common model, and which updates are in it.

Every update is added exactly once, so replicas with the same origin and counts have the same bits.
Updates are checked and logged as they arrive, and wait until the weights are free to be written.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from p2pfl.core.generations import generation_of, is_behind
from p2pfl.core.parameters import Vector, chunks, read_only
from p2pfl.core.wire.messages import Age, Count, Real
from p2pfl.epochs.rules.model.averaging import AuthorSums
from p2pfl.epochs.rules.model.common import CommonModel, Move
from p2pfl.epochs.rules.model.log import UpdateLog
from p2pfl.epochs.rules.model.notes import Note
from p2pfl.epochs.rules.model.products import MatrixPlace
from p2pfl.epochs.rules.model.records import pack
from p2pfl.epochs.rules.model.snapshot import CommonSnapshot, History, digest_of
from p2pfl.epochs.rules.model.update import (
    Change,
    LogEntry,
    PackedUpdate,
    Stream,
    decode,
    unpack_update,
)
from p2pfl.errors import WireError
from p2pfl.support.pages import page_out

_LOG_SHARE = 0.5
"""Of the model's bytes. A member that lacks more is hardly slower to fetch the model."""
_NEWCOMER_AGE = 0.1
"""Of another model's age; as in gossip, a model with less gives way."""


class Rank(NamedTuple):
    """Of two models that updates cannot reconcile, the one with the lower rank is given up."""

    generation: Count
    attempt: Count
    rollbacks: Count
    work: Real
    age: Age
    loaded: Count = 0

    def yields_to(self, other: Rank) -> bool:
        """Whether this is the lower. A few steps from new weights do not beat an earlier run."""
        is_newcomer = is_behind(self.age, other.age, _NEWCOMER_AGE)
        if self[:3] == other[:3] and (is_newcomer or is_behind(other.age, self.age, _NEWCOMER_AGE)):
            return is_newcomer
        return self < other


class CommonReplica:
    """The common model at one node.

    Args:
        weights: (d,) float32, changed in place from now on.
        statistics: how many of them are running statistics; a host does not know.
        matrices: those that may have factors; likewise.

    Attributes:
        origin, attempt, age, rollbacks, loaded: as in `History`.
        entries: by stream, of the newest update that was added.
        model: their sum; its weights may lack a backlog of them.
        log: also has those that are `waiting`.
        limit: by stream, the last update that may be added for now; None if all may.
        in_rounds_as: the key of this node, while it trains in rounds; else empty. The others'
            updates of the latest round then wait for its own, which must not depend on them.
        notes: those that have arrived, with their authors, until the node takes them.
    """

    def __init__(
        self,
        history: History,
        weights: Vector,
        carry: Vector | None = None,
        statistics: int | None = None,
        matrices: frozenset[MatrixPlace] | None = None,
    ) -> None:
        self.weights = weights
        self._statistics = statistics
        self._matrices = matrices
        self.in_rounds_as = ""
        self.waiting = deque[Change]()
        self.notes = deque[tuple[str, Note]]()
        self._begin(history, carry)

    def _begin(self, history: History, carry: Vector | None) -> None:
        self.origin, self.attempt, self.age = history.origin, history.attempt, history.age
        self.rollbacks, self.loaded = history.rollbacks, history.loaded
        self.entries = {entry.stream: entry for entry in history.entries}
        self.log = UpdateLog(history.entries, _LOG_SHARE * self.weights.nbytes)
        self.waiting.clear()
        self._reached = {one.author: one.reached for one in sorted(history.entries)}
        self.limit: dict[Stream, int] | None = None
        self.model = CommonModel(self.weights, carry)
        self._averaging = AuthorSums()

    @property
    def history(self) -> History:
        """That of the weights."""
        entries = tuple(self.entries.values())
        return History(self.origin, self.attempt, self.age, entries, self.rollbacks, self.loaded)

    @property
    def rank(self) -> Rank:
        """Its work is counted as the progress counts it, by the sizes of the members."""
        work = sum(one.batches * max(one.epoch_batches, 1) for one in self.entries.values())
        generation = generation_of(self.age)
        return Rank(generation, self.attempt, self.rollbacks, float(work), self.age, self.loaded)

    def receive(self, data: bytes) -> LogEntry | None:
        """Take a packed update if it is the next of its stream, and return its entry then.

        Raises:
            WireError: it is malformed; nothing has changed.
        """
        update = unpack_update(data)
        if not self.log.is_next(update.entry):
            return None
        self.keep(self.decode(update), data)
        if update.content.note is not None:
            self.notes.append((update.entry.author, update.content.note))
        return update.entry

    def decode(self, update: PackedUpdate) -> Change:
        """Check an update for this model; raises as `receive`."""
        return decode(update, self.weights.size, self._statistics, self._matrices)

    def keep(self, change: Change, data: bytes) -> None:
        """Take the next update of its stream, both decoded and packed."""
        entry = change.entry
        # a neighbour may lack two rounds, and a snapshot in their place would change the result
        self.log.add(entry, data, least=3 if self.in_rounds_as else 0)
        self._reached[entry.author] = max(self._reached.get(entry.author, 0), entry.reached)
        self.waiting.append(change)
        if self._statistics:
            self._averaging.record(change)

    def part_of_mean(self, author: str, own: Vector, shares: Mapping[str, float]) -> Vector:
        """Return what an author must add to the running statistics; see `averaging.py`."""
        waiting = (one.statistics for one in self.waiting if one.statistics.size)
        return self._averaging.part(author, own, sum(waiting, self.weights[-own.size :]), shares)

    @property
    def can_add(self) -> bool:
        """Whether an update is waiting that the limit allows."""
        return any(map(self._is_allowed, self.waiting))

    @property
    def latest_round(self) -> int:
        """The highest `LogEntry.reached` of all updates, also of those that wait."""
        return max(self._reached.values(), default=0)

    def _is_allowed(self, change: Change) -> bool:
        entry, me = change.entry, self.in_rounds_as
        if me and entry.batches and self._reached.get(me, 0) < entry.reached == self.latest_round:
            return False
        return self.limit is None or entry.number <= self.limit.get(entry.stream, 0)

    def add_next(self, *, may_wait: bool = False) -> Change:
        """Add the oldest such update to the model; see `CommonModel.add`."""
        at = next(at for at, one in enumerate(self.waiting) if self._is_allowed(one))
        change, size = self.waiting[at], self.weights.size
        del self.waiting[at]
        self.model.add(change.move, may_wait=may_wait)
        if (statistics := change.statistics).size:
            places = np.arange(size - statistics.size, size)
            self.model.add(Move(places, statistics), may_wait=may_wait)
        self.entries[change.entry.stream] = change.entry
        return change

    def overwrite(self, weights: Vector, entry: LogEntry) -> None:
        """Take the weights of a member that trains alone, as a new origin."""
        self.weights[:] = weights
        origin = digest_of(self.origin + pack(entry))
        entries = self.entries | {entry.stream: entry}
        self._begin(self.history._replace(origin=origin, entries=tuple(entries.values())), None)

    def roll_back(self, weights: Vector, meeting: History) -> None:
        """Take weights that were loaded after a meeting, as a new origin.

        Members that load the same get the same history, so only the others have to fetch it.
        """
        self.weights[:] = weights
        origin = digest_of(meeting.origin + digest_of(self.weights.view(np.uint8).data))
        rollbacks = meeting.rollbacks + 1
        self._begin(meeting._replace(origin=origin, age=self.age, rollbacks=rollbacks), None)

    def freezing(self, room: Vector) -> Generator[None, None, CommonSnapshot]:
        """Copy the model into (d,) float32, chunk by chunk; nothing may be added meanwhile."""
        assert not self.model.is_behind
        history, carries = self.history, []
        for at in chunks(room.size):
            room[at] = self.weights[at]
            carries.append(self.model.carry_of(at))
            page_out(room)
            yield
        return CommonSnapshot(history, read_only(room), np.concatenate(carries))

    def take(self, snapshot: CommonSnapshot, later: Iterable[bytes]) -> None:
        """Go on from a snapshot, and from those of these updates that follow it."""
        for at in chunks(self.weights.size):
            self.weights[at] = snapshot.weights[at]
            page_out(snapshot.weights)
        self._begin(snapshot.history, snapshot.carry)
        for data in later:
            with suppress(WireError):  # each was checked when it came
                self.receive(data)
