"""Which sites a spec must leave out, since an operator has denied them.

A denial travels only between nodes with the same spec, and leaving a site out changes the spec. So
each site repeats in its offer what it knows, and the sites go by all offers. Otherwise one that has
slept through the denial would put the site back in, again and again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeAlias

from p2pfl.core.results.node_state import Denial

Told: TypeAlias = tuple[tuple[str, int, bool], ...]
"""The id, the version and `is_lifted` of each denial."""


def told_of(denials: Mapping[str, Denial]) -> Told:
    """Return a node's denials as its offer states them."""
    return tuple(sorted((one.node, one.version, one.is_lifted) for one in denials.values()))


def denied_sites(told: Iterable[Told]) -> set[str]:
    """Return the ids whose latest denial holds; at equal versions, a lifted one is the later."""
    latest = {site: is_lifted for site, _, is_lifted in sorted(one for of in told for one in of)}
    return {site for site, is_lifted in latest.items() if not is_lifted}
