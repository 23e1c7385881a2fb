"""Cuts and holds between addresses, for tests that drive a simulated network without a scenario."""

from collections.abc import Iterable

from p2pfl.sim.faults import Link, Links


def cut(links: Links, sources: Iterable[str], targets: Iterable[str]) -> Link:
    """Drop all messages from `sources` to `targets`."""
    return links.open(Link(frozenset(sources), frozenset(targets), is_cut=True))


def partition(links: Links, *islands: Iterable[str]) -> list[Link]:
    """Cut all links between the groups, and return them for `Links.repair`."""
    sets = [frozenset(island) for island in islands]
    return [cut(links, a, b) for a in sets for b in sets if a is not b]


def hold(links: Links, sources: Iterable[str], targets: Iterable[str]) -> Link:
    """Queue messages from `sources` to `targets` until `Links.repair` releases them."""
    return links.open(Link(frozenset(sources), frozenset(targets), held=[]))


def is_cut(links: Links, source: str, target: str) -> bool:
    """Whether messages from `source` to `target` are dropped."""
    return any(link.is_cut for link in links.between(source, target))
