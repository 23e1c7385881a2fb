"""Members that count as away although their nodes answer, so that their trouble stays their own.

Nobody waits for them, they sign nothing here, and their request for an end is not followed.
"""

from __future__ import annotations

from collections.abc import Set

from p2pfl.core.replication.reader import Reader
from p2pfl.core.wire.capabilities import Capability
from p2pfl.epochs.rules.network import lag
from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.epochs.rules.plan.phases import Course
from p2pfl.node.components import Components
from p2pfl.results.seals.rules.sealing import Sealing
from p2pfl.results.seals.rules.statement import STATEMENT

ALL_DONE = {"epochs": "all epochs are done", "steps": "all steps are done"}
"""The reasons that a member states for the regular end of its run."""


class Apart:
    """Call `observe` regularly; all sets are of ids.

    Attributes:
        awaited: those for whose steps this member waits, or did when its run began to end.
        found_too_late: names by id of the trainers that it has seen since it finished alone.
    """

    def __init__(
        self, node: Components, gossip: UpdateSpreader, sealing: Sealing, course: Course
    ) -> None:
        self.ids: frozenset[str] = frozenset()
        self.awaited: set[str] = set()
        self.found_too_late: dict[str, str] = {}
        self._node = node
        self._gossip = gossip
        self._sealing = sealing
        self._course = course
        self._statements = Reader(STATEMENT)
        self._ignored: set[str] = set()
        self._starts_before_end: dict[str, int] = {}

    def observe(self, members: Set[str], present: Set[str], restarted: Set[str]) -> None:
        """Find them among the members; see `RunCompany` for the arguments."""
        self.ids = frozenset(
            self._across_a_given_up_wait(self.awaited.union(members - present), restarted)
            | self._across_a_lone_finish(members)
            | self._crashing_at_the_end(members)
            | self._still_ignored()
        )

    def ignore(self, neighbours: Set[str], until: float) -> None:
        """Go on without the updates and the models that these have, and do not deliver."""
        self._ignored |= neighbours
        for peer in neighbours:
            self._gossip.links[peer].ignored_until = until

    def _across_a_given_up_wait(self, missed: set[str], restarted: Set[str]) -> set[str]:
        """A side that has given up must not end the other's run, if they meet again."""
        own = self._sealing.ledger.own
        if own.has_given_up:
            return missed
        # the ledger lags by a tick, and would then follow their request at once
        statements = self._statements.read(self._node.documents.store)
        ending = {
            node
            for node, one in statements.items()
            if one.has_given_up and one.epoch == own.epoch and node != self._node.id
        }
        if self.awaited:  # it joins the end of those who have waited beside it
            ending &= missed
        return ending - restarted

    def _across_a_lone_finish(self, members: Set[str]) -> set[str]:
        """That a node has finished says nothing about a run in which it never had a seat."""
        peers, statements = self._node.peers, self._statements.read(self._node.documents.store)
        if self._course.has_finished_alone:
            for peer in peers.trainers():
                if peers.supports(peer, Capability.UPDATES):
                    self.found_too_late[peer] = peers.peer(peer).name
            return set(self.found_too_late)
        done = {node for node, one in statements.items() if one.ending in ALL_DONE.values()}
        return done.difference(members)

    def _crashing_at_the_end(self, members: Set[str]) -> set[str]:
        """Such a member may be restarted too quickly for the failure detector, and never signs."""
        starts = {one: self._node.peers.incarnation_of(one) for one in members}
        if not self._sealing.ending:
            self._starts_before_end = starts
        before = self._starts_before_end.items()
        return {one for one, then in before if then >= 0 and starts.get(one, 0) >= then + 2}

    def _still_ignored(self) -> set[str]:
        """Their progress counts work that never arrives, so they would end the run too soon."""
        gossip, now = self._gossip, self._node.clock()
        if self._ignored:
            unheard = {peer for peer, link in gossip.links.items() if not link.is_live(now)}
            self._ignored &= unheard | lag.neighbours_ahead(gossip)
        return self._ignored
