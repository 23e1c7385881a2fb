"""Whose snapshot a node fetches, if updates cannot bring it together with a neighbour.

    the node has no model                          it fetches any neighbour's
    it lacks updates that no log has any more      it fetches, and keeps its own updates
    both do, or they have other origins,           the one with the lower rank fetches
    or their histories have parted

Of two nodes only one fetches, since both compare the ranks that they have told each other.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping

import numpy as np

from p2pfl.core.parameters import chunks, is_finite, squared
from p2pfl.epochs.rules.model.replica import CommonReplica
from p2pfl.epochs.rules.model.snapshot import CommonSnapshot, SnapshotDownload
from p2pfl.epochs.rules.model.update import BYTES_MAX, Stream
from p2pfl.epochs.rules.network.link import NO_ROW, Link
from p2pfl.gossip.rules.exchange.byzantine import CORRUPT_FACTOR
from p2pfl.support.pages import page_out

_SOURCE_SILENT_S = 120.0
_DOWNLOAD_LOG_MODELS = 4
"""A download begins anew once the updates that follow it take so many times its bytes."""


def gives_way(
    replica: CommonReplica, link: Link, is_coming: Callable[[Stream], bool], *, loses_ties: bool
) -> bool:
    """Whether a node needs a neighbour's snapshot.

    Args:
        is_coming: whether some neighbour can still give the next update of a stream.
    """
    ours, theirs, log = link.told_rank, link.said.rank, replica.log
    if theirs is None:
        return False
    if not replica.origin:
        return True
    if link.said.origin == replica.origin and not link.is_parted:
        gaps = (one for one, row in link.rows.items() if row.floor > log.counts.get(one, 0))
        if all(map(is_coming, gaps)):
            return False
        # it gets the streams that it does not describe from their authors
        floors = (item for item in log.floors.items() if item[0][0] in link.described)
        if all(floor <= link.rows.get(one, NO_ROW).held for one, floor in floors):
            return True  # the neighbour has no such gap
    if ours is None:
        return False
    return loses_ties if ours == theirs else ours.yields_to(theirs)


def best_source(ahead: Mapping[str, Link], source: str) -> str:
    """Choose among the neighbours to which a node gives way; it keeps its source if it can."""
    return max(ahead, key=lambda peer: (peer == source, ahead[peer].said.rank), default="")


def can_finish(download: SnapshotDownload, link: Link | None, now: float) -> bool:
    """Whether a download is to go on, given the link to its source if that is still in the run."""
    if download.is_whole:
        return True
    if link is None or now < link.ignored_until or now - link.heard_at >= _SOURCE_SILENT_S:
        return False
    snapshot = download.snapshot
    has_that_model = link.said.rank is not None and link.said.origin == snapshot.history.origin
    most_bytes = _DOWNLOAD_LOG_MODELS * snapshot.weights.nbytes + BYTES_MAX
    return has_that_model and download.log.nbytes < most_bytes


def flaw_of(snapshot: CommonSnapshot, replica: CommonReplica) -> str:
    """Say why a whole snapshot is corrupt by the checks of gossip; empty if it is not."""
    own = theirs = 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        for at in chunks(snapshot.weights.size):
            own += squared(replica.weights[at])
            theirs += squared(snapshot.weights[at])
            page_out(snapshot.weights)
    if not (math.isfinite(theirs) and is_finite(snapshot.carry)):
        return "is not finite"
    done, ahead = (
        sum(one.batches for one in h.entries) for h in (replica.history, snapshot.history)
    )
    # Weights may begin near 0, so only a model that has trained about as long is a measure.
    is_measure = 0 < ahead <= 4 * done and snapshot.history.age <= 4 * replica.age
    if is_measure and theirs > CORRUPT_FACTOR**2 * own > 0:
        return f"is {math.sqrt(theirs / own):.3g} times as large as this node's"
    return ""


def is_still_wanted(
    offered: CommonSnapshot, wanted: Collection[bytes], replica: CommonReplica
) -> bool:
    """Whether a source keeps its snapshot, given the names of those that it is asked for."""
    if offered.name in wanted:
        return True
    counts = offered.history.counts  # a taker that begins now needs all updates since
    is_recent = all(floor <= counts.get(one, 0) for one, floor in replica.log.floors.items())
    return bool(wanted) and is_recent and offered.history.origin == replica.origin
