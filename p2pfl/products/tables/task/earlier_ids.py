"""Recognises the documents that a site has published under an earlier id, so that it counts once.

A site gets a new id when its identity or its whole state is lost. An author is taken for it if all
that author has published is older than this start, and it has

    the very same figures, or
    the same name, if the user has chosen that or the site has kept its model.

A mistake is harmless: an author who is still there overrules it (`core/replication/documents.py`),
and the spec keeps what an absent site has brought.
"""

from __future__ import annotations

from p2pfl.node.model_change import NodeView
from p2pfl.products.tables.spec.published import FINDINGS, OFFER, SUMMARY, reader_of
from p2pfl.products.tables.spec.summary import Summary


class EarlierIds:
    """Retires them; make it at a site's start, before that publishes anything."""

    def __init__(self, node: NodeView) -> None:
        self._started_at = node.clock()
        has_new_id = node.age > 0 and node.id not in node.documents.named(OFFER)
        self._is_name_enough = node.is_named or has_new_id
        self._summaries = reader_of(SUMMARY)
        self._findings = reader_of(FINDINGS)  # a private site publishes no summary
        self._checked: tuple[NodeView, int] | None = None

    def retire(self, node: NodeView, own: Summary) -> None:
        """Retire those among the node's documents; cheap while these do not change."""
        store = node.documents
        if self._checked == (node, store.changes):
            return
        active = {one.author for one in store if one.published_at >= self._started_at}
        earlier = [one for one in store if one.author not in active and one.author != node.id]
        summaries = self._summaries.read(earlier)
        found = {author for author, one in summaries.items() if _is_same_table(one, own)}
        if self._is_name_enough:
            for named in (summaries, self._findings.read(earlier)):
                found |= {author for author, one in named.items() if one.site == node.name}
        store.retire(found, node.clock())
        self._checked = node, store.changes


def _is_same_table(one: Summary, other: Summary) -> bool:
    # the earlier summary may be of a release that published no reasons and no sketches,
    # and it names only some of the columns that are left out
    ignored = {key: getattr(other, key) for key in ("site", "left_out", "reasons", "sketches")}
    return not one.is_withheld and one.model_copy(update=ignored) == other
