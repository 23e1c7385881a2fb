"""Applies a node's keys, suspensions and revocations to a run by epochs.

An excluded member is shut out by each of its neighbours. What one of them has taken from it before
must still be added by all, or the members would end with different models.
"""

from __future__ import annotations

import logging

from p2pfl.epochs.rules.network.authorship import Authorship
from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.node.components import Components
from p2pfl.support.text import printable

log = logging.getLogger(__name__)


def authorship_of(node: Components) -> Authorship | None:
    """Return None in an open swarm."""
    if (signer := node.trust.signer) is None:
        return None
    return Authorship(
        me=node.id,
        swarm=node.config.swarm,
        sign=signer.sign,
        is_signed=signer.is_signed,
        is_present=node.peers.is_member,
    )


class Admission:
    """Says with whom a node may exchange updates."""

    def __init__(self, node: Components, gossip: UpdateSpreader) -> None:
        self._node = node
        self._gossip = gossip
        self._told: set[str] = set()

    def admits(self, peer: str) -> bool:
        """A new node waits for revocations, or it would bring all a revoked member's updates."""
        trust = self._node.trust
        return not (trust.is_blocked(peer) or trust.revocation_wait_s)

    def on_updates(self, sender: str, authors: set[str]) -> None:
        """Take the keys of those whose updates a neighbour has given; warn of excluded ones."""
        node, seats = self._node, self._gossip.roster.seats
        for key in sorted(authors - self._told):
            if key in seats and node.trust.is_banned(seats[key].node):
                self._told.add(key)
                log.warning(
                    "%s is excluded here, but %s has taken updates from it, which all members must "
                    "add; exclude it at every member and host, as a revocation does by itself",
                    printable(seats[key].name),
                    printable(node.peers.peer(sender).name),
                )
