"""When two histories of one run have parted, so that their updates must not be added up.

Nodes that train without hearing each other correct the same errors, and the sum would correct them
twice. It does not matter whether a split, a restart or a backup has kept them apart. So updates are
added only across a short gap. Otherwise one node takes the other's model (`source.py`), and the
training that only it had no longer counts.

Both nodes decide from the same facts: the rows that they state in every message.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pfl.updates.rules.link import NO_ROW, Rows
from p2pfl.updates.rules.seats import Seat
from p2pfl.updates.rules.update import Stream

_SHORT = 0.05
"""Of the run's work. If one side has done less, to add it is better than to lose it."""


def have_parted(
    ours: Rows, theirs: Rows, seats: Mapping[str, Seat], *, were_in_touch: bool
) -> bool:
    """Whether each of two nodes has training that the other must not add.

    Args:
        were_in_touch: they have heard each other all along, so what one lacks is merely late.
    """
    if is_repeated(ours, theirs):
        return True
    if were_in_touch:
        return False
    sides = (ours, theirs), (theirs, ours)
    missed = [_missed(*side) for side in sides]
    if not all(missed):
        return False
    is_beyond_logs = any(
        holder[stream].floor > other.get(stream, NO_ROW).held
        for (holder, other), streams in zip(sides, missed, strict=True)
        for stream in streams
    )
    return is_beyond_logs or min(_share_of_run(one, seats) for one in missed) > _SHORT


def is_repeated(ours: Rows, theirs: Rows) -> bool:
    """Whether a member has gone back, so that each node has its own version of the same batches."""
    only_theirs = _surplus(theirs, ours)
    return any(
        # two nodes that both hold training of both streams have only got them in another order
        not (theirs.get(one, NO_ROW).batches and ours.get(other, NO_ROW).batches)
        for one in _surplus(ours, theirs)
        for other in only_theirs
        if one[0] == other[0]
    )


def _surplus(holder: Rows, other: Rows) -> dict[Stream, int]:
    """The batches that one node has, and the other has not."""
    return {
        stream: more
        for stream, row in holder.items()
        if (more := row.batches - other.get(stream, NO_ROW).batches) > 0
    }


def _missed(holder: Rows, other: Rows) -> dict[Stream, int]:
    """Those of them that are not on their way from their authors."""
    surplus = _surplus(holder, other).items()
    return {stream: more for stream, more in surplus if not other.get(stream, NO_ROW).is_direct}


def _share_of_run(batches: Mapping[Stream, int], seats: Mapping[str, Seat]) -> float:
    """What these batches add to the progress; see `progress.py`."""
    work = sum(seats[key].plan * count for (key, _), count in batches.items() if key in seats)
    return work / max(sum(seat.plan**2 for seat in seats.values() if not seat.successor), 1)
