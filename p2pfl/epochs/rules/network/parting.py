"""When two histories of one run have parted, so that their updates must not be added up.

A model holds one version of each member's training. A member that goes back, to a checkpoint, to a
backup or to the other side's model after a split, begins a new stream there. Another node may still
hold the rest of its old stream, and the sum of both would correct the same errors twice. So one of
the two nodes takes the other's model (`source.py`), and gives up all that only it had.

Two sides of a split that have repeated nothing do add their updates: each has moved only by its
members' shares, and with unlike data, to give one up costs far more than the sum does.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pfl.epochs.rules.model.update import Stream
from p2pfl.epochs.rules.network.link import NO_ROW, Rows
from p2pfl.epochs.rules.plan.seats import Seat, heir_of


def have_parted(ours: Rows, theirs: Rows, seats: Mapping[str, Seat]) -> bool:
    """Whether each of two nodes has training of one member that the other lacks."""
    only_theirs: dict[str, list[Stream]] = {}
    for stream in _ahead(theirs, ours):
        only_theirs.setdefault(heir_of(stream[0], seats), []).append(stream)
    return any(
        # two nodes that both hold training of both streams have only got them in another order
        not (theirs.get(one, NO_ROW).batches and ours.get(other, NO_ROW).batches)
        for one in _ahead(ours, theirs)
        for other in only_theirs.get(heir_of(one[0], seats), ())
    )


def _ahead(holder: Rows, other: Rows) -> list[Stream]:
    return [one for one, row in holder.items() if row.batches > other.get(one, NO_ROW).batches]
