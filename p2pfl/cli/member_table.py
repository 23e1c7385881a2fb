"""The table of members in `p2pfl status`; it has the rows that the page and `watch` show."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from p2pfl.cli.output import table_lines
from p2pfl.core.wire.messages import Status
from p2pfl.dashboard.view import DENIED, FORMER, HEARD_OF, LEFT, SLOW, format_value, node_rows

_NOT_ALIVE = (Status.SUSPECT, Status.DEAD, SLOW, LEFT, HEARD_OF, *FORMER)
_NAME_MAX = 64
"""No honest name is longer, and the longest sets the width of every row."""
_USUAL = ("training", "unknown")
"""The states of a live member that add nothing to its being alive."""


def member_lines(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield a blank line and the table; nothing for a node that knows no other."""
    nodes = node_rows(status, status["members"])
    if len(nodes) == 1:
        return
    nodes.sort(key=lambda node: (not node["is_self"], node["state"] in FORMER, node["name"] or ""))
    rows = [_row(node, status) for node in nodes]
    filled = {title for row in rows for title, cell in row.items() if cell not in ("", "-")}
    yield ""
    yield from table_lines([{key: row[key] for key in row if key in filled} for row in rows])


def share_text(member: Mapping[str, Any]) -> str:
    """Format the intended share, and beside it what the member counts at its speed."""
    intended, actual = member.get("intended_share"), member.get("actual_share")
    if intended is None:
        return ""
    counts = "" if actual is None else f" (counts {100 * actual:.0f} %)"
    return f"{100 * intended:.3g} %{counts}"


def _row(node: Mapping[str, Any], status: Mapping[str, Any]) -> dict[str, str]:
    ago_s = node["heard_ago_s"]
    heard = "-" if ago_s is None else f"{format_value(round(ago_s, 1), 'ago')} ago"
    return {
        "member": f"{(node['name'] or '?')[:_NAME_MAX]} ({node['node'][:8]})",
        "status": _standing(node),
        "release": format_value(node["version"], "text"),
        "code": format_value(node["code"], "text"),
        "heard": "this node" if node["is_self"] else heard,
        "alarm": format_value(node["alarm"], "text"),
        "accuracy": format_value(node["accuracy"], "ratio"),
        "own model": format_value(node["own_accuracy"], "ratio"),
        "share": share_text(node),
        "own steps": format_value(node["own_steps"], "count"),
        "address": node["address"] or "-",
        "neighbour": "yes" if node["node"] in status["neighbours"] else "",
    }


def _standing(node: Mapping[str, Any]) -> str:
    state = node["state"]
    if state == DENIED and node["denied_at"]:
        return f"{DENIED} at {node['denied_at']}"
    words = [state] if state in _NOT_ALIVE else [Status.ALIVE, "" if state in _USUAL else state]
    words += [DENIED] if node["denied"] and state != DENIED else []
    words += [format_value(alert, "text") for alert in node["alerts"]]
    words += ["overloaded"] if node["overloaded"] else []
    return ", ".join(filter(None, (*words, node["reach"])))
