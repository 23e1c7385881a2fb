"""Which sites a spec must leave out, since an operator has denied them.

A denial travels only between nodes with the same spec, and leaving a site out changes the spec. So
each site repeats in its offer what it knows, and the sites go by all offers. Otherwise one that has
slept through the denial would put the site back in, again and again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pfl.core.results.node_state import Denial

Told = tuple[tuple[str, int, bool], ...]
"""The id, the version and `is_lifted` of each denial."""


def told_of(denials: Mapping[str, Denial]) -> Told:
    """Return a node's denials as its offer states them."""
    return tuple(sorted((one.node, one.version, one.is_lifted) for one in denials.values()))


def denied_sites(own: Told, of_others: Mapping[str, Told]) -> set[str]:
    """Return the ids to leave out, by a site's own denials and those in the offers of the others.

    A denied site's word does not count, or a newcomer would agree with neither of two that deny
    each other. Those whom nobody denies are heard first.
    """
    accused = _in_force([own, *of_others.values()])
    heard = [own]
    for site in sorted(of_others, key=lambda site: (site in accused, site)):
        if site not in accused or site not in _in_force(heard):
            heard.append(of_others[site])
    return _in_force(heard)


def _in_force(told: Iterable[Told]) -> set[str]:
    """Return the ids whose latest denial holds; at equal versions, a lifted one is the later."""
    latest = {site: is_lifted for site, _, is_lifted in sorted(one for of in told for one in of)}
    return {site for site, is_lifted in latest.items() if not is_lifted}
