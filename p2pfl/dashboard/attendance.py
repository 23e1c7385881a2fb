"""Tells in words which members came and went, for the terminal of a node or of a loop."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from p2pfl.support.units import list_text

_NAMES_SHOWN = 6
_LEFT = "left"
_DEAD = "stopped answering"
_UNLISTED = "dropped out"
_PATIENCE_S = {_LEFT: 5.0, _DEAD: 5.0, _UNLISTED: 30.0}
"""Nodes start anew when they agree on another spec, which is no departure."""


class Attendance:
    """Follows which members are there."""

    def __init__(self) -> None:
        self._here: dict[str, str] = {}
        self._missed_since: dict[str, float] = {}
        self._gone: set[str] = set()

    def changes(self, members: Sequence[Mapping[str, Any]], now: float) -> str:
        """One line on who came and went since the last call; empty if nobody did."""
        met = {member["node"]: member for member in members if member["is_met"]}
        live = {node for node, member in met.items() if member["status"] != "dead"}
        names: dict[str, list[str]] = {}
        for node in live - self._here.keys():
            self._here[node] = met[node]["name"] or node[:8]
            verb = "came back" if node in self._gone else "joined"
            names.setdefault(verb, []).append(self._here[node])
        missed = self._here.keys() - live
        self._missed_since = {node: self._missed_since.get(node, now) for node in missed}
        for node, since in self._missed_since.items():
            verb = _UNLISTED if node not in met else _LEFT if met[node]["left"] else _DEAD
            if now - since >= _PATIENCE_S[verb]:
                names.setdefault(verb, []).append(self._here.pop(node))
                self._gone.add(node)
        self._gone &= met.keys()
        if not names:
            return ""
        told = "; ".join(f"{_listed(who)} {verb}" for verb, who in sorted(names.items()))
        company = f"now with {_listed([*self._here.values()])}" if self._here else "alone now"
        return f"{told}; {company}"


def _listed(names: Sequence[str]) -> str:
    return list_text(sorted(names), _NAMES_SHOWN)
