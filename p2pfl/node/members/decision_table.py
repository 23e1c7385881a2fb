"""The table of what operators have decided about members: retirements, or denials. It does no I/O.

It has one entry for each member, of which the higher version wins. At equal versions, the entry
that ends the decision wins. So nodes that have heard the same entries agree, in whatever order.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pfl.core.results.node_state import Denial, Retirement
from p2pfl.core.wire.messages import AGE_MAX

KEPT_MAX = 256
"""Entries in one table. All are saved with each checkpoint, and any member can add some."""


def is_in_force(decision: Retirement | Denial | None) -> bool:
    """Return whether there is a decision, and it has not been ended."""
    if decision is None:
        return False
    return not (decision.is_lifted if isinstance(decision, Denial) else decision.has_returned)


def merge[Decision: (Retirement, Denial)](
    table: dict[str, Decision], new: Decision
) -> list[Decision]:
    """Enter a decision unless the table has a later one; return the entries that it displaces.

    A full table drops its oldest ended entry, or else its oldest. That may be the new one.
    """
    old = table.get(new.node)
    if old is not None and _rank(old) >= _rank(new):
        return []
    table[new.node] = new
    if old is not None:
        return [old]
    if len(table) <= KEPT_MAX:
        return []
    dropped = min(table.values(), key=lambda one: (is_in_force(one), _rank(one)))
    return [table.pop(dropped.node)]


def next_version[Decision: (Retirement, Denial)](
    table: Mapping[str, Decision], member: str, today: float
) -> int:
    """Return the version of a decision that is taken now, at `today` in Unix seconds."""
    version = int(today)  # this node may have missed earlier versions
    if member in table:
        version = max(version, table[member].version + 1)
    elif len(table) >= KEPT_MAX:  # with a clock that is behind, it would be dropped as the oldest
        version = max(version, min(one.version for one in table.values()) + 1)
    return min(version, AGE_MAX)


def _rank(one: Retirement | Denial) -> tuple[int, bool, str, str, str]:
    """The texts only break ties, so that all nodes keep the same entry."""
    by = one.by if isinstance(one, Denial) else ""
    return one.version, not is_in_force(one), one.node, one.name, by
