"""How far a run by epochs has come: one number from 0 to 1, which follows the work of all members.

Each member states its plan, and counts its batches. The counts spread as a map whose entries only
grow, so they may arrive late, twice and by any route.

    progress = sum(plan x batches) / sum(plan x plan)

That is the mean of the members' own shares, weighted by the squares of their plans. With less
weight on the large plans, tiny fast sites would use up the run of a large slow one.

A newcomer lowers that sum, but a schedule cannot go back. So the progress stands still until the
sum has caught up, at the point which members with half of the weight have reached.

All is counted in integers, so that a member alone takes exactly the steps of its plain script.
"""

from __future__ import annotations

import struct
from collections.abc import Container
from typing import NamedTuple

from p2pfl.core.plan import BATCHES_MAX

DONE = 2**62
"""The progress at the end."""
MEMBERS_MAX = 256
"""The map then fills half of the smallest packet header. Further members are not counted."""
_HEAD = struct.Struct("<Q")
_ENTRY = struct.Struct("<4sI?QQQ")
_COUNT_MAX = 2**62


class Entry(NamedTuple):
    """What is known of one member. Of two entries, the greater is the newer.

    Attributes:
        incarnation: how often it has been started; a restart may bring another plan.
        is_replaced: it has lost its state, and goes on under a new id.
        reached: the highest progress at which it has trained.
        plan, batches: its planned batches, and those that it has trained on.
    """

    incarnation: int
    is_replaced: bool
    reached: int
    plan: int
    batches: int

    @property
    def weight(self) -> int:
        """Its weight in the progress."""
        return 0 if self.is_replaced else self.plan**2


def run_of(data: bytes) -> int:
    """Return the number of the run that a packed map is from; 0 if the bytes are no map."""
    is_whole = len(data) >= _HEAD.size and (len(data) - _HEAD.size) % _ENTRY.size == 0
    return _HEAD.unpack_from(data)[0] if is_whole else 0


def unpack_entries(data: bytes) -> dict[str, Entry]:
    """Read the valid entries of a packed map from any bytes, by `trainers.key_of`."""
    rows = _ENTRY.iter_unpack(data[_HEAD.size :]) if run_of(data) else ()
    entries = {key.hex(): Entry(*values) for key, *values in rows}
    return {
        key: one
        for key, one in entries.items()
        if 0 < one.plan <= BATCHES_MAX and one.reached <= DONE and one.batches <= _COUNT_MAX
    }


class SwarmProgress:
    """One member's copy of the map.

    The thread that trains calls `count` and `on_hand_over`, the node's thread changes all else, and
    both may read.

    Args:
        me: this member's key.

    Attributes:
        others: the entries of the other members; replaced, and never changed in place.
    """

    def __init__(self, me: str, incarnation: int, plan: int, run: int) -> None:
        self.run = run
        self.others: dict[str, Entry] = {}
        self._me = me
        self._incarnation = incarnation % 2**32
        self._plan = plan
        self._batches = self._earlier_batches = 0
        self._reached = self._earlier_reached = 0
        self._handed_over = 0, 0
        self._last_in_company: tuple[int, dict[str, Entry]] = 0, {}

    @property
    def own(self) -> Entry:
        """This member's entry."""
        return self._entry(self._batches, self._reached)

    def _entry(self, batches: int, reached: int) -> Entry:
        reached = max(reached, self._earlier_reached)
        return Entry(self._incarnation, False, reached, self._plan, self._earlier_batches + batches)

    # --- input -----------------------------------------------------------------------------------

    def count(self, batches: int) -> None:
        """Count batches that this member has trained on."""
        self._batches += batches
        self._reached = self.value()

    def on_hand_over(self) -> None:
        """Note that the node's weights have all batches so far, as a checkpoint will."""
        self._handed_over = self._batches, self._reached

    def merge(self, data: bytes) -> None:
        """Take a packed map, from a peer or a checkpoint, unless it is of another run."""
        if run_of(data) != self.run:
            return
        others = dict(self.others)
        for key, entry in unpack_entries(data).items():
            if key == self._me:
                self._resume(entry)
            elif key in others or len(others) + 1 < MEMBERS_MAX:
                known = others.get(key, entry)
                others[key] = max(entry, known)._replace(batches=max(entry.batches, known.batches))
        self.others = others

    def _resume(self, earlier: Entry) -> None:
        if earlier.incarnation != self._incarnation:
            self._earlier_batches = max(self._earlier_batches, earlier.batches)
            if earlier.plan == self._plan:
                self._earlier_reached = max(self._earlier_reached, earlier.reached)

    def replace(self, key: str) -> None:
        """Take the place of a member: its batches stay counted, but nobody waits for it."""
        self.others = self.others | {key: self.others[key]._replace(is_replaced=True)}

    def enter_run(self, run: int) -> None:
        """Forget all but the batches since this start, if the node has gone on to another run."""
        if run != self.run:
            self.run, self.others = run, {}
            self._earlier_batches = self._earlier_reached = self._reached = 0

    # --- output ----------------------------------------------------------------------------------

    def pack(self, *, for_checkpoint: bool = False) -> bytes:
        """Serialise the map."""
        own = self._entry(*self._handed_over) if for_checkpoint else self.own
        entries = (self.others | {self._me: own}).items()
        rows = (_ENTRY.pack(bytes.fromhex(key), *entry) for key, entry in entries)
        return _HEAD.pack(self.run) + b"".join(rows)

    def value(self, further: int = 0) -> int:
        """Return the progress from 0 to `DONE`, after so many further batches of this member."""
        work, weight = self._sums()
        # rounded up, so that `value * plan // DONE` gives a lone member's batches back
        of_sums = -(-(work + further * self._plan) * DONE // weight)
        return min(max(of_sums, self.own.reached, self._reached_by_half()), DONE)

    @property
    def work_left(self) -> float:
        """The share of the run's work that remains; a newcomer raises it."""
        work, weight = self._sums()
        return max(1 - work / weight, 0.0)

    @property
    def batches_left(self) -> int:
        """How many batches this member would need to end the run by itself."""
        work, weight = self._sums()
        return max(-((work - weight) // self._plan), 0)

    def has_half(self, present: Container[str]) -> bool:
        """Whether this member and those with these keys have at least half of the weight."""
        away = sum(one.weight for key, one in self.others.items() if key not in present)
        return 2 * away <= self._sums()[1]

    def stalled(self) -> set[str]:
        """Return the keys of members with over half of the weight, if they stand still for long.

        That is for a whole plan of this member, whose data would then take the model over. It
        compares with its earlier calls, so call it regularly.
        """
        batches, then = self._last_in_company
        still = {
            k for k, one in self.others.items() if k in then and one.batches == then[k].batches
        }
        if self.has_half(self.others.keys() - still):
            self._last_in_company = self._batches, self.others
            return set()
        return still if self._batches - batches >= self._plan else set()

    def _sums(self) -> tuple[int, int]:
        entries = self.own, *self.others.values()
        return sum(one.plan * one.batches for one in entries), sum(one.weight for one in entries)

    def _reached_by_half(self) -> int:
        marks = sorted((one.reached, one.weight) for one in (self.own, *self.others.values()))
        lacking, reached = sum(weight for _, weight in marks), 0
        while lacking > 0:
            reached, weight = marks.pop()
            lacking -= 2 * weight
        return reached


class TimeLeft:
    """Extrapolates the work of the later half of the time since `now`, or a little more.

    The earlier part would mislead: a member that returns hears of all that it has missed at once.
    """

    def __init__(self, now: float) -> None:
        self._since = now
        self._older = self._newer = now, 0.0

    def record(self, now: float, work_left: float) -> None:
        """Take a reading of `SwarmProgress.work_left`."""
        if now - self._since >= 2 * (self._newer[0] - self._since):
            self._older, self._newer = self._newer, (now, work_left)

    def seconds(self, now: float, work_left: float) -> float | None:
        """Return the time to the end; None while no work has been seen."""
        then, left_then = self._older
        return (now - then) * work_left / (left_then - work_left) if work_left < left_then else None
