"""Whose snapshot a node fetches, if updates cannot bring it together with a neighbour.

    the node has no model                          it fetches any neighbour's
    it lacks updates that no log has any more      it fetches, and keeps its own updates
    both do, or they have other origins,           the one with the lower rank fetches
    or their histories have parted

Of two nodes only one fetches, since both compare the ranks that they have told each other.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from p2pfl.updates.rules.link import NO_ROW, Link
from p2pfl.updates.rules.replica import Replica
from p2pfl.updates.rules.snapshot import Download
from p2pfl.updates.rules.update import BYTES_MAX, Stream

_SOURCE_SILENT_S = 120.0
_DOWNLOAD_LOG_MODELS = 4
"""A download begins anew once the updates that follow it take so many times its bytes."""


def best_source(
    me: str,
    replica: Replica,
    links: Mapping[str, Link],
    source: str,
    is_coming: Callable[[Stream], bool],
) -> str:
    """Return the neighbour whose snapshot this node needs; empty if it needs none.

    Args:
        links: by id, the neighbours in its run that it hears.
        source: its choice so far, which it keeps if it can.
        is_coming: whether some neighbour can still give the next update of a stream.
    """
    ahead = {
        peer: (peer == source, link.said.rank)
        for peer, link in links.items()
        if _gives_way(replica, link, is_coming, loses_ties=me < peer)
    }
    return max(ahead, key=ahead.__getitem__, default="")


def _gives_way(
    replica: Replica, link: Link, is_coming: Callable[[Stream], bool], *, loses_ties: bool
) -> bool:
    ours, theirs, log = link.told_rank, link.said.rank, replica.log
    if theirs is None:
        return False
    if not replica.origin:
        return True
    if link.said.origin == replica.origin and not link.is_parted:
        gaps = (
            stream for stream, row in link.rows.items() if row.floor > log.counts.get(stream, 0)
        )
        if all(map(is_coming, gaps)):
            return False
        if all(floor <= link.rows.get(one, NO_ROW).held for one, floor in log.floors.items()):
            return True  # the neighbour has no such gap
    if ours is None:
        return False
    return loses_ties if ours == theirs else ours.yields_to(theirs)


def can_finish(download: Download, link: Link | None, now: float) -> bool:
    """Whether a download is to go on, given the link to its source if that is still in the run."""
    if download.is_whole:
        return True
    if link is None or now - link.heard_at >= _SOURCE_SILENT_S:
        return False
    snapshot = download.snapshot
    has_that_model = link.said.rank is not None and link.said.origin == snapshot.history.origin
    most_bytes = _DOWNLOAD_LOG_MODELS * snapshot.weights.nbytes + BYTES_MAX
    return has_that_model and download.log.nbytes < most_bytes
