"""Warns a member whose updates do not arrive; its own model and progress show nothing of that.

It also stops waiting for such a neighbour, or those that it does reach would get nothing either.
And it says when the updates arrive so slowly that the line is too small for the members.
"""

from __future__ import annotations

import logging

from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.rules.network.link import NO_ROW
from p2pfl.epochs.rules.plan.waits import Waits
from p2pfl.node.components import Components
from p2pfl.support.text import printable
from p2pfl.support.units import duration_text, list_text

log = logging.getLogger(__name__)

_OVERDUE_S, _OVERDUE_ROUND_TRIPS = 10.0, 4
_HEARD_S = 5.0
"""A neighbour that is silent for longer may be off, which other warnings tell."""


class Arrivals:
    """Call `observe` several times a second; it warns once of each neighbour."""

    def __init__(self, node: Components, member: EpochsMember) -> None:
        self._node = node
        self._member = member
        self._waits = Waits(node.clock())
        self._told: set[str] = set()
        self._crowded = ""

    def observe(self) -> None:
        """Follow how many of this member's updates each neighbour says that it holds."""
        peers, gossip, now = self._node.peers, self._member.gossip, self._node.clock()
        sent = gossip.replica.log.counts.get(gossip.stream, 0)
        lacking = {
            peer: f"{peer} {link.said.start} {gossip.start} {held}"
            for peer, link in gossip.links.items()
            if link.said.run == gossip.run and link.said.origin == gossip.replica.origin
            if not link.is_parted and now - peers.heard_at(peer, now) < _HEARD_S
            if (held := link.rows.get(gossip.stream, NO_ROW).held) < sent
        }
        self._waits.observe(lacking.values(), now)
        most_s = _OVERDUE_S + _OVERDUE_ROUND_TRIPS * self._member.links.round_trip_s
        overdue = {peer for peer, mark in lacking.items() if self._waits.seconds(mark) > most_s}
        for peer, link in gossip.links.items():
            link.is_overdue = peer in overdue and len(overdue) < len(gossip.links)
        if overdue - self._told:
            self._told |= overdue
            log.warning(
                "the updates of this member have not arrived at %s for %s, so its training may be "
                "lost; check the line in both directions, and any firewall or proxy on it",
                printable(list_text(sorted(peers.peer(peer).name for peer in overdue))),
                duration_text(most_s),
            )

    def observe_line(self) -> None:
        """Warn once of a line that is too small.

        Call it while the run ends too: on such a line, few updates may have arrived until then.
        """
        if not self._crowded and (
            text := self._member.pace.capacity.warning(len(self._member.present))
        ):
            self._crowded = text
            self._node.progress.warn_once(text)
