"""When a run has not learnt from everybody, and where it is taken up again.

A member falls short if it has done under a tenth of its plan, or if it has taken no step for over a
quarter of the run, up to a point in the last quarter. What it taught the model earlier has faded by
then. Nor does the rest of a run make up for an absence of over half of it. In a run that was
stopped early, these are shares of the part that has passed. In rounds, a member falls short unless
it has taken all its steps.

Shorter absences and a split leave the end complete, since they cost nothing if the members' data
are alike. No member can know that, so they are added up, and users are told.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

from p2pfl.epochs.rules.model.update import LogEntry
from p2pfl.epochs.rules.plan.progress import DONE, LONG, Work

NOTABLE = 0.05
"""A late start or an early last step is worth a remark if it misses this share of the run."""
_LITTLE = 10
_IN_SIGHT = DONE // 5
"""Of the run; so long must a member have been absent, or too slow, before users are warned."""
_MISSED = 10
"""Users are told of more than one in so many parts of the run. With separate classes, a pause of a
sixth near the end has cost 16 points."""
_UNDER_WAY = DONE // 20
"""The others pause so early for a member, since each knows only the updates that have arrived."""


def missed_after(last: LogEntry, work: Work, all_batches: int, excused_until: int = 0) -> int:
    """Return `LogEntry.missed` of the update that follows `last`, and adds `work.batches`.

    Args:
        excused_until: see `SwarmProgress.pause`.
    """
    earned = work.batches * DONE // work.plan
    if all_batches:  # a batch of a member that outruns its plan spans less of the run
        earned = min(earned, work.batches * work.reached // all_batches)
    if not last.batches:
        return max(work.reached - earned, 0)
    # a slow member leaves a small gap before each update, and takes part all the same
    gap = work.reached - max(last.reached, excused_until) - earned
    # On a slow link the progress lags by about an update, and catches up in jumps. A member that
    # has paused is behind it afterwards.
    is_ahead = all_batches * DONE >= work.reached * work.plan
    is_absence = _is_much(gap - earned * is_ahead, work, DONE)
    return min(last.missed + gap, work.reached) if is_absence else last.missed


def missed_share(work: Work, progress: int) -> float:
    """Return how much of an ended run went on without a member; 0 if not worth a warning."""
    last_gap = progress - work.reached  # the others train on until they hear of an early stop
    missed = work.reached - work.attended + (last_gap if _is_much(last_gap, work, DONE) else 0)
    if work.batches:  # the time of a slow member's first batch is no absence
        missed -= max(work.attended // work.batches - DONE // work.plan, 0)
    return missed / progress if progress and _is_much(missed, work, progress) else 0.0


def _is_much(missed: int, work: Work, progress: int) -> bool:
    # a small, fast member takes many more batches than its plan has, and so misses more
    return _MISSED * missed > progress and missed * max(work.plan, work.batches) > 2 * DONE


def absence(work: Work, progress: int) -> tuple[int, int] | None:
    """Return a member's absence that this progress has not made up for."""
    spans = (work.reached, progress), (work.idle_from, work.idle_until)
    return next((span for span in spans if _is_too_long(*span, work, progress)), None)


def _is_too_long(since: int, until: int, work: Work, progress: int) -> bool:
    is_long = LONG * (until - since) > progress and (until - since) * work.plan > 2 * DONE
    is_most = 2 * (until - since) > progress
    return is_long and (is_most or LONG * (progress - until) < progress)


def is_lost(work: Work, progress: int) -> bool:
    """Whether a member has been absent for so long that no rest of the run can make up for it."""
    spans = (work.reached, progress), (work.idle_from, work.idle_until)
    return any(_is_too_long(*span, work, DONE) for span in spans)


def safe_until(work: Work) -> int:
    """Return how far the run may go without a further step of this member, or it falls short.

    One that is too slow leaves the first half free, and does its tenth during the second.
    """
    half, quarter = DONE // 2, DONE // LONG
    long = max(quarter, 2 * DONE // work.plan)
    by_absence = max(work.reached + long, min(work.reached + half, DONE - quarter))
    by_batches = max(half, _LITTLE * work.batches * DONE // work.plan)
    until = min(by_absence, by_batches)
    return DONE if until >= DONE else until - _UNDER_WAY


def is_little(work: Work, progress: int) -> bool:
    """Whether a member has done too little of its plan for this progress."""
    if work.seat.is_in_rounds:
        return work.reached < DONE
    return _LITTLE * work.batches * DONE < work.plan * progress


def shortfall(work: Work, progress: int) -> str:
    """Say how a member falls short at this progress; empty if it does not."""
    name = work.seat.name
    if is_little(work, progress):
        return f"{name} took only {work.batches:,} of its {work.plan:,} steps"
    if (away := absence(work, progress)) is not None:
        return f"{name} took no step from {away[0] / DONE:.0%} to {away[1] / DONE:.0%} of the run"
    return ""


def in_sight(work: Work, progress: int, known_since: int) -> str:
    """Say how a member will fall short if it goes on as it does; empty if it will not.

    Args:
        known_since: the progress at which it was first heard of.
    """
    name = work.seat.name
    away = progress - max(work.reached, known_since)
    if away > _IN_SIGHT and away * work.plan > 2 * DONE:
        return f"{name} has taken no step since {work.reached / DONE:.0%} of the run"
    if progress - known_since > _IN_SIGHT and is_little(work, progress):
        return f"{name} has taken only {work.batches:,} of its {work.plan:,} steps"
    return ""


def taken_up(
    work: Mapping[str, Work], entries: Iterable[LogEntry], signers: Container[str]
) -> tuple[LogEntry, ...]:
    """Return the entries with which a partial run goes back to where it lost a member.

    The model keeps its later steps, but they no longer count, so all go through the rest of the
    schedule together.
    """
    point = progress = max(one.reached for one in work.values())
    for one in work.values():
        if is_little(one, progress):
            point = min(point, one.reached, one.batches * DONE // one.plan)
        elif (away := absence(one, progress)) is not None:
            point = min(point, away[0])
        elif one.seat.node not in signers:
            point = min(point, one.reached)
    starts = {entry.author: entry.start for entry in sorted(entries)}
    return tuple(
        LogEntry(
            key,
            starts.get(key, 0),
            1,
            one.seat.epochs,
            one.seat.epoch_batches,
            min(one.batches, one.plan * point // DONE),
            point,
        )
        for key, one in work.items()
    )
