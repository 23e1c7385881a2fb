"""Tells whether a roster has the same sites as an earlier one, although its nodes are new.

Each study has nodes of its own, and equal names do not make equal sites. So a node states which
earlier nodes of its user it succeeds, as hashes that only those who know these ids can read. The
statement counts once the roll call has shown who its author is. It guards against a mistake: a
site that lies can leave its rows out of a total under any roster.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pfl.core.replication.kinds import declare
from p2pfl.products.sums.rules.protocol import digest

SUCCEEDS = declare("succeeds", bytes, tells_of_data=False)


def statement(me: str, earlier: Iterable[str]) -> bytes:
    """Return the document in which a node names the ids that its site has had."""
    return b"".join(digest("p2pfl-succeeds-1", me, node) for node in sorted(earlier))


def has_same_sites(
    earlier: Mapping[str, str], now: Mapping[str, str], statements: Mapping[str, bytes]
) -> bool:
    """Whether each site of one roster is, or succeeds, that of its name in an earlier one.

    All three mappings are by node id, and the first two give the sites' names.
    """
    before = {name: node for node, name in earlier.items()}
    return before.keys() == set(now.values()) and all(
        before[name] == node or statement(node, [before[name]]) in statements.get(node, b"")
        for node, name in now.items()
    )
