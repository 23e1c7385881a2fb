"""Keeps a node's record of its members current, from its peers' counts of steps."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import NamedTuple

from p2pfl.core.membership.peer_table import Peer
from p2pfl.core.parameters import Layout
from p2pfl.core.results.node_state import KnownMember
from p2pfl.core.results.provenance import Provenance
from p2pfl.node.members.owner import Owner
from p2pfl.node.members.record import Advance, MemberRecord


class News(NamedTuple):
    """What a roll call has found at the time `now`.

    Attributes:
        were_training: the ids that were training at the roll call before.
        idle: see `RollCall.idle`.
    """

    now: float
    advances: list[Advance]
    were_training: set[str]
    idle: set[str]


class RollCall:
    """Makes the record from a checkpoint's description, and enters what the peers have told since.

    Attributes:
        on_news: is given what each call of `observe` finds, which no later one repeats.
    """

    def __init__(self, node: Owner, saved: Provenance) -> None:
        self.on_news: Callable[[News], None] | None = None
        self._node = node
        self._peers = node.peers
        limit, layout, now = node.config.limits.max_peers, node.layout, node.clock()
        self.record = MemberRecord(node.id, node.peers, node.trust.is_banned, limit, now)
        # new columns or a new scaling change the layout, but leave the counts of classes valid
        self._classes = _digest(layout.facts.get("classes") or Layout(layout.entries).digest)
        of_earlier_releases = _digest(layout.digest), layout.digest
        self.record.restore(saved, (self._classes, *of_earlier_releases), now)

    def observe(self) -> None:
        """Note who is here and who has trained."""
        node, record = self._node, self.record
        now, idle, were_training = node.clock(), self.idle(), record.training
        own = Peer(node.id, node.config.name, node.state.own_steps, is_member=True)
        members, paces = [own, *self._peers.peers()], node.speeds.paces()
        advances = record.observe(members, now, node.today(), idle, paces)
        if self.on_news is not None:
            self.on_news(News(now, advances, were_training, idle))

    def idle(self) -> set[str]:
        """Return the members whose learning rate is too low for their steps to count."""
        schedule = self._node.state.rule.schedule
        return {*schedule.idle_peers, *([self._node.id] if schedule.is_idle else [])}

    def known_members(self) -> tuple[KnownMember, ...]:
        """Return the peers that have trained in this run or are denied, also the absent ones."""
        return self.record.saved(self._classes, self._node.clock())


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=8).hexdigest()
