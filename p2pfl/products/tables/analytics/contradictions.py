"""Keeps a site whose label contradicts that of the others from mixing with anybody.

Its weights would spoil every model, its own included. All nodes go by the same documents, so they
find the same sites. Of two that contradict each other, nobody can tell which is right, so both
train apart. A weaker sign only gets a warning (`checks.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Sequence

from p2pfl.core.parameters.settings import Verdict
from p2pfl.products.tables.analytics.checks import inverted_labels, label_codings, label_of
from p2pfl.products.tables.analytics.classes import classes_by_site, is_same_question
from p2pfl.products.tables.analytics.label_profile import is_beyond_a_shift
from p2pfl.products.tables.analytics.sites import KnownSite
from p2pfl.products.tables.kinds.number import NumberSummary

log = logging.getLogger(__name__)

_PATIENCE_S = 10.0
"""A peer whose findings do not come in this time mixes unchecked."""


def contradicting(sites: Sequence[KnownSite]) -> dict[str, str]:
    """The sites that must train apart, by node id, each with a sentence that says why."""
    together = [site for site in sites if not site.apart]
    nodes = {site.name: site.node for site in together}
    classes = classes_by_site(together)
    found = [
        *label_codings(together, lambda site, usual: is_same_question(classes[site], usual)),
        *inverted_labels(together, _is_certain),
    ]
    # members can read this in the status, so it has no figures
    return {
        nodes[one.site]: f"the label of {one.site} contradicts that of other sites, so it trains "
        "apart; `p2pfl stats` says what to correct"
        for one in found
    }


def _is_certain(site: KnownSite, other: KnownSite) -> bool:
    return is_beyond_a_shift(label_of(site), label_of(other), dict(_shifts(site, other)))


def _shifts(site: KnownSite, other: KnownSite) -> Iterator[tuple[str, float]]:
    """By how many deviations the mean of each number differs between two sites."""
    for key, ours in site.columns.items():
        theirs = other.columns.get(key)
        if not (isinstance(ours, NumberSummary) and isinstance(theirs, NumberSummary)):
            continue
        if ours.deviation > 0 and theirs.deviation > 0:
            yield key, abs(ours.mean - theirs.mean) / min(ours.deviation, theirs.deviation)


class Contradictions:
    """What one site knows of them; it outlives the nodes that a new spec replaces.

    With a pinned spec, models could mix before any document has arrived. So a site mixes with a
    peer only after a review that has followed their first exchange of documents.
    """

    def __init__(self) -> None:
        self._reasons: dict[str, str] = {}
        self._reviewed: object = None
        self._checked: Collection[str] = ()
        self._first_asked: dict[str, float] = {}

    def review(self, sites: Sequence[KnownSite], synced: Collection[str] = ()) -> None:
        """Compare these sites; may block.

        Args:
            synced: the peers with which documents were exchanged before the sites were read.
        """
        labels = [(site.node, site.summary, site.findings.profile) for site in sites]
        if labels != self._reviewed:
            self._reviewed = labels
            before, self._reasons = self._reasons, contradicting(sites)
            for node in self._reasons.keys() - before.keys():
                log.warning("%s", self._reasons[node])
        # a site names itself in its findings
        unready = {site.node for site in sites if not site.findings.site}
        self._checked = {*synced, *(site.node for site in sites)} - unready

    def objection(self, me: str, clock: Callable[[], float]) -> Callable[[str], Verdict]:
        """Make the `PeerSettings.objection` of the node with this id."""

        def verdict(peer: str) -> Verdict:
            if reason := self._reasons.get(me) or self._reasons.get(peer):
                return Verdict(False, reason)
            if peer in self._checked and me in self._checked:
                return Verdict()
            return Verdict(clock() > self._first_asked.setdefault(peer, clock()) + _PATIENCE_S)

        return verdict
