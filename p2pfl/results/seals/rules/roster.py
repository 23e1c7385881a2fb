"""Who can sign a candidate now, and who of the swarm is away."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.seal import SITES_MAX, Site, Unsigned, Why
from p2pfl.core.wire.capabilities import Capability
from p2pfl.node.members.namesakes import replaced_members
from p2pfl.node.members.record import is_quorum
from p2pfl.results.seals.rules.statement import Statement


@dataclass(frozen=True, slots=True)
class Roster:
    """The sites of a swarm as one node sees them; mappings give names by id.

    Attributes:
        sites: here and able to sign, this node included if it has data; sorted by id.
        paused: those of `sites` that do not train at present.
        unable: here and training, but without a statement, or behind a host that moves no seals.
        missing: expected, and not here.
    """

    sites: tuple[Site, ...]
    paused: Mapping[str, str]
    unable: Mapping[str, str]
    missing: Mapping[str, str]

    @property
    def awaited(self) -> dict[str, str]:
        """Those without whose training a model would forget something."""
        return {**self.missing, **self.paused}

    @property
    def has_quorum(self) -> bool:
        """Whether nearly all are here and train."""
        size = len(self.sites) + len(self.unable) + len(self.missing)
        return is_quorum(size - len(self.awaited), size)

    @property
    def ids(self) -> tuple[str, ...]:
        """Of `sites`."""
        return tuple(site.node for site in self.sites)

    @property
    def names(self) -> list[str]:
        """Of `sites`, sorted."""
        return sorted(site.name for site in self.sites)

    @property
    def company(self) -> tuple[tuple[str, ...], ...]:
        """A value that changes when sites come, go or pause."""
        return self.ids, tuple(self.unable), tuple(self.awaited)

    def unsigned(self, missing_as: Why) -> tuple[Unsigned, ...]:
        """The sites that a candidate names besides its signers."""
        unable = [Unsigned(*site, Why.UNABLE) for site in sorted(self.unable.items())]
        missing = [Unsigned(*site, missing_as) for site in sorted(self.missing.items())]
        return (*unable[:SITES_MAX], *missing[:SITES_MAX])


def roll_call(
    me: str,
    statements: Mapping[str, Statement],
    peers: PeerTable,
    expected: Mapping[str, str],
    excluded: Collection[str],
    levels_of: Callable[[str], bytes | None] = lambda _: None,
) -> Roster:
    """Sort the sites.

    Args:
        statements: by author, this node's included.
        expected: names by id, of those that belong to the swarm even if they are away.
        excluded: members that count as away, since they never answer.
        levels_of: see `replaced_members`.
    """
    layout = statements[me].layout
    here = {node for node in (*statements, *expected) if node == me or peers.is_member(node)}
    here = (here | peers.trainers().keys()).difference(excluded)
    sites, paused, unable = [], {}, {}
    for node in sorted(here):
        statement = statements.get(node)
        if statement is not None and not (statement.has_data and statement.layout == layout):
            continue
        if statement is None or not (node == me or can_seal(node, peers)):
            unable[node] = peers.peer(node).name
            continue
        sites.append(Site(node, statement.name, statement.rows))
        if statement.is_paused:
            paused[node] = statement.name
    present = {site.node: site.name for site in sites} | unable
    absent = {node: name for node, name in expected.items() if node not in present}
    if not absent:
        return Roster(tuple(sites), paused, unable, {})
    replaced = replaced_members(
        absent,
        present,
        were_together=lambda one, other: one in expected and other in expected,
        levels_of=levels_of,
    )
    missing = {node: name for node, name in absent.items() if node not in replaced}
    return Roster(tuple(sites), paused, unable, missing)


def can_seal(node: str, peers: PeerTable) -> bool:
    """Whether a member with a statement still takes part; it may have been restarted without."""
    if node in peers.reachability.indirect:
        return not is_cut_off(node, peers)
    return not peers.was_heard(node) or peers.supports(node, Capability.SEALS)


def is_cut_off(node: str, peers: PeerTable) -> bool:
    """Whether a member can be reached only through one that moves no sealed models."""
    indirect = peers.reachability.indirect.get(node)
    return indirect is not None and not peers.supports(indirect.via, Capability.SEALS)
