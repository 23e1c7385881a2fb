"""How far a run by epochs has come: one number from 0 to 1, which follows the work of all members.

Each update states its author's batches, so the progress follows from the updates that a member
holds, and counts only work that is in its model.

    progress = sum(plan x batches) / sum(plan x plan)

That is the mean of the members' own shares, weighted by the squares of their plans. With less
weight on the large plans, tiny fast sites would use up the run of a large slow one.

A newcomer lowers that sum, but a schedule cannot go back. So the progress stands still until the
sum has caught up, at the point which members with half of the weight have reached. With `at_least`
it is also held back by the member that has done the least of its plan. In rounds, it is the end of
the last round that is complete.

All is counted in integers, so that a member alone takes exactly the steps of its plain script.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from fractions import Fraction
from typing import NamedTuple

from p2pfl.epochs.rules.model.update import LogEntry
from p2pfl.epochs.rules.plan.seats import Seat, heir_of

DONE = 2**62
"""The progress at the end."""
LONG = 4
"""An absence is long if it lasts for more than one in so many parts of the run so far."""
STARTS_PER_INCARNATION = 1 << 24
"""A process begins a further stream whenever it has had to give up updates of its own."""


class Work(NamedTuple):
    """What one member has done, over all its streams; the points are as in `LogEntry`.

    Attributes:
        has_joined: since its latest start, it has published an update of this model.
        has_stopped: that was its last.
        attended: how much of the run its updates have had a part in.
    """

    seat: Seat
    batches: int = 0
    reached: int = 0
    idle_from: int = 0
    idle_until: int = 0
    has_stopped: bool = False
    has_joined: bool = False
    attended: int = 0

    @property
    def plan(self) -> int:
        """The batches that are expected of it: those of its script, unless it may take fewer."""
        return min(self.seat.most or self.seat.plan, self.seat.plan)

    @property
    def weight(self) -> int:
        """Its weight in the progress."""
        return self.plan**2


def work_of(seats: Mapping[str, Seat], entries: Iterable[LogEntry]) -> dict[str, Work]:
    """Add up the streams of each member, in terms of its present plan; by key."""
    work = {key: Work(seat) for key, seat in seats.items() if not seat.successor}
    for entry in sorted(entries, key=lambda one: (one.author in work, one.start)):
        key = heir_of(entry.author, seats)
        if key not in work:
            continue
        seat, batches = work[key][:2]
        batches += entry.batches * seat.epoch_batches // (entry.epoch_batches or seat.epoch_batches)
        points = tuple(
            min(point * (entry.epochs or seat.epochs) // seat.epochs, DONE)
            for point in (entry.reached, entry.idle_from, entry.idle_until)
        )
        # after a crash, a new stream opens with the points of an older checkpoint
        reached, idle_from, idle_until = max(points, work[key][2:5])
        is_now = entry.author == key and entry.start // STARTS_PER_INCARNATION >= seat.incarnation
        has_stopped = is_now and entry.is_last
        span = entry.reached - entry.missed if entry.batches else 0
        attended = work[key].attended + span * (entry.epochs or seat.epochs) // seat.epochs
        work[key] = Work(
            seat, batches, reached, idle_from, idle_until, has_stopped, is_now, attended
        )
    return work


def shares_of(work: Mapping[str, Work], power: float) -> dict[str, float]:
    """Return each member's share: a power of its rows, or of its plan unless all tell theirs."""
    has_rows = all(one.seat.rows for one in work.values())
    sizes = {
        key: (one.seat.rows if has_rows else one.seat.plan) ** power for key, one in work.items()
    }
    total = sum(sizes.values())
    return {key: size / total for key, size in sizes.items()}


class Trained(NamedTuple):
    """The batches that one process has counted, and the points of `LogEntry` after the last."""

    batches: int = 0
    reached: int = 0
    idle_from: int = 0
    idle_until: int = 0


class SwarmProgress:
    """The progress as one member sees it.

    The thread that trains calls all inputs but `follow`, which the node's does; both may read.

    Args:
        me: this member's key.

    Attributes:
        trained: what this process has counted, whether or not an update has it yet.
        latest_batches: those that it has counted last.
        excused_until: a jump of the progress up to here is no absence; see `pause`.
    """

    def __init__(self, me: str, work: Mapping[str, Work]) -> None:
        self.trained = Trained()
        self.latest_batches = 0
        self._me = me
        self._dropped = self._published = self._update_batches = 0
        self.excused_until = self._ended_at = 0
        self._last_in_company: tuple[int, Mapping[str, Work]] = 0, {}
        self._last_value: tuple[object, int] = None, 0
        self.follow(work, 0)

    # --- input -----------------------------------------------------------------------------------

    def follow(self, work: Mapping[str, Work], published: int) -> None:
        """Take the work that is in the common model, which covers so many counted batches."""
        others = {key: one for key, one in work.items() if key != self._me}
        self._held = work[self._me], others, published
        if published > self._published:
            self._update_batches = published - max(self._published, self._dropped)
            self._published = published

    def count(self, batches: int, *, is_one_step: bool = False) -> None:
        """Count batches that this member has trained on.

        Args:
            is_one_step: none could be counted sooner, so their share of the run is no absence.
        """
        own, now = self.own, self.value()
        idle = own.idle_from, own.idle_until
        # Where each update spans much of the run, the progress jumps although nobody is absent.
        jump = own.reached * max(self._update_batches - 1, 0) // max(own.batches, 1)
        jump, self._ended_at = max(jump, self.excused_until - own.reached), 0
        if is_one_step:
            jump = max(jump, (batches - 1) * DONE // own.plan)
        # in a very short run, a single step of another member is a long time
        if LONG * (now - own.reached - jump) > now and (now - own.reached) * own.plan > 2 * DONE:
            # its unsent steps count here already, but reach the common model after the absence
            unsent = now - self.value(-self.unsent)
            idle = max(own.reached - unsent, 0), now - unsent
        self.trained = Trained(self.trained.batches + batches, self.value(batches), *idle)
        self.latest_batches = batches

    def pause(self) -> None:
        """Take note that this member waits for another, which may only seem to lag.

        On a slow line the others have as much work on its way here as this member has for them.
        The progress jumps when that arrives, and such a jump is no absence of this member.
        """
        own, batches = self.own, max(self._update_batches, self.unsent)
        until = own.reached + own.reached * batches // max(own.batches, 1)
        self.excused_until = max(self.excused_until, until)

    def end(self, value: int) -> None:
        """Take the progress at which this member stops; it may have jumped there after a pause."""
        self._ended_at = min(value, self.excused_until)

    def drop(self) -> None:
        """Take note that the batches which no update has yet are lost."""
        self._dropped = self.trained.batches
        self.excused_until = self._ended_at = 0

    # --- output ----------------------------------------------------------------------------------

    @property
    def own(self) -> Work:
        """This member's work, with the batches that its next update will have."""
        (own, _, published), trained = self._held, self.trained  # as `unsent`, but of one moment
        if (unsent := trained.batches - max(published, self._dropped)) > 0:
            batches = own.batches + unsent
            own = Work(own.seat, batches, *trained[1:], False, own.has_joined, own.attended)
        return own._replace(reached=self._ended_at) if self._ended_at > own.reached else own

    @property
    def unsent(self) -> int:
        """The batches that its next update will have."""
        return self.trained.batches - max(self._held[2], self._dropped)

    @property
    def others(self) -> Mapping[str, Work]:
        """That of the other members, by key."""
        return self._held[1]

    @property
    def work(self) -> dict[str, Work]:
        """That of all members."""
        return {self._me: self.own, **self.others}

    def value(self, further: int = 0) -> int:
        """Return the progress from 0 to `DONE`, after so many further batches of this member."""
        own, others, (known, value) = self.own, self.others, self._last_value
        if known != (own, others, further):  # each step asks several times
            value = self._value(own, others, further)
            self._last_value = (own, others, further), value
        return value

    @staticmethod
    def _value(own: Work, others: Mapping[str, Work], further: int) -> int:
        members = own._replace(batches=own.batches + further), *others.values()
        if own.seat.is_in_rounds:
            return min(one.reached for one in members)
        work, weight = _sums(members)
        # rounded up, so that `value * plan // DONE` gives a lone member's batches back
        of_sums = min(-(-work * DONE // weight), _bound(members)[0])
        return min(max(of_sums, own.reached, _reached_by_half(members)), DONE)

    @property
    def held_back_by(self) -> Seat | None:
        """The member for whose sake `at_least` slows the schedule now."""
        members = self.own, *self.others.values()
        (work, weight), (bound, slowest) = _sums(members), _bound(members)
        return slowest if bound < min(work * DONE // weight, DONE) else None

    @property
    def work_left(self) -> float:
        """The share of the run's work that remains; a newcomer raises it."""
        members = self.own, *self.others.values()
        work, weight = _sums(members)
        return max(1 - min(work / weight, _bound(members)[0] / DONE), 0.0)

    @property
    def batches_left(self) -> int:
        """How many batches this member may take before it must look at the progress again."""
        own = self.own
        work, weight = _sums((own, *self.others.values()))
        return -((work - weight) // own.plan) if work < weight else own.plan

    def has_half(self, present: Container[str]) -> bool:
        """Whether this member and those with these keys have at least half of the weight."""
        away = sum(one.weight for key, one in self.others.items() if key not in present)
        return 2 * away <= _sums(self.work.values())[1]

    def stalled(self) -> set[str]:
        """Return the keys of members with over half of the weight, if they stand still for long.

        That is for a whole plan of this member, whose data would then take the model over. It
        compares with its earlier calls, so call it regularly.
        """
        (batches, then), others = self._last_in_company, self.others
        still = {k for k, one in others.items() if k in then and one.batches == then[k].batches}
        if self.has_half(others.keys() - still):
            self._last_in_company = self.trained.batches, others
            return set()
        return still if self.trained.batches - batches >= self.own.plan else set()


def _sums(members: Iterable[Work]) -> tuple[int, int]:
    work = weight = 0
    for one in members:
        plan = one.plan
        work, weight = work + plan * one.batches, weight + plan * plan
    return work, weight


def _bound(members: tuple[Work, ...]) -> tuple[int, Seat | None]:
    """The progress that the highest `at_least` allows, and the member that sets it."""
    if not (asked := min(max(one.seat.at_least for one in members), 1)):
        return DONE, None
    share = Fraction(asked)
    slowest = min(members, key=lambda one: one.batches / one.plan)
    bound = -(-slowest.batches * DONE * share.denominator // (slowest.plan * share.numerator))
    return bound, slowest.seat


def _reached_by_half(members: tuple[Work, ...]) -> int:
    marks = sorted((one.reached, one.weight) for one in members)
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
