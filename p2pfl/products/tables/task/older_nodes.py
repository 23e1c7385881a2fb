"""Which nodes read only specs of version 1, as those of release 0.3 do.

A site says what it reads in its offer. A member without data offers nothing, so its capabilities
say it. Each site names the older nodes that it knows in its own offer, since the others may never
hear them; and all keep to version 1 while any is named.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pfl.core.replication.documents import LIFETIME_S
from p2pfl.core.wire.capabilities import Capability
from p2pfl.node.model_change import NodeView
from p2pfl.products.tables.spec.agreement import OLDER_MAX, Offer
from p2pfl.products.tables.spec.spec import VERSION

_RECALLED_S = 300.0
"""After a restart, the time in which an older member is expected to be heard again."""


class OlderNodes:
    """What one site knows of them; it outlives the nodes that a new spec replaces.

    Attributes:
        hosts: members without data. One that is away counts for a day, as a site's offer does.
        sites: those whose offers fit this site.
    """

    def __init__(self) -> None:
        self.hosts: dict[str, float] = {}
        self.sites: set[str] = set()
        self._has_recalled = False

    def names(self) -> tuple[str, ...]:
        """Their ids, for this site's offer."""
        return tuple(sorted({*self.hosts, *self.sites})[:OLDER_MAX])

    def recall(self, before: Offer | None, offering: Iterable[str], now: float) -> None:
        """Begin with the hosts that this site named before it was started."""
        if before is not None and not self._has_recalled:
            self.hosts = dict.fromkeys({*before.older} - {*offering}, now + _RECALLED_S)
        self._has_recalled = True

    def watch(self, node: NodeView) -> bool:
        """Note what the node's peers have announced; return whether the hosts have changed."""
        until = dict(self.hosts)
        for peer, (capabilities, heard_at) in node.announcements.items():
            if capabilities & Capability.SPEC_2:
                until.pop(peer, None)
            elif capabilities & Capability.NO_DATA:
                until[peer] = heard_at + LIFETIME_S
        before = self.hosts.keys()
        self.hosts = {peer: end for peer, end in until.items() if end > node.clock()}
        return self.hosts.keys() != before

    def version(self, others: Mapping[str, Offer]) -> int:
        """The newest that all read, given the offers of the other sites that fit this one."""
        self.sites = {site for site, offer in others.items() if offer.reads < VERSION}
        is_named = any(offer.older for offer in others.values())
        return 1 if self.hosts or self.sites or is_named else VERSION
