"""Finds the member that an operator means at a running node, where names need not be unique."""

from __future__ import annotations

from collections.abc import Collection
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from p2pfl.core.membership.naming import find_member
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.node.components import Components


class MemberNames:
    """The names of all that a node knows of at this moment, also of former members."""

    def __init__(self, node: Components) -> None:
        node.roll_call.observe()
        record = self._record = node.member_record
        self._retired = record.retired()
        self._denied = record.denied()
        self.locked_out = node.describe_keys()["locked_out"] if node.describe_keys else {}
        self._names = {one.node: one.name for one in record.retirements.values()}
        self._names |= {one.node: one.name for one in record.denials.values()}
        self._names |= node.current_run.trained_by() if node.current_run else {}
        self._names |= node.mode.absences.last_together() if node.mode.absences else {}
        for member, one in record.known.items():
            is_named = one.name not in ("", member[:8])  # a rumour has the id for a name
            if is_named or member not in self._names:
                self._names[member] = one.name or member[:8]

    def of(self, member: str) -> str:
        """Return a member's name, as a packet can carry it."""
        return printable(self._names[member])[:64]

    def find(self, word: str, likely: Collection[str] = ()) -> str:
        """Return the id of the one member that has this name, or an id that begins so.

        A former member counts like a live one, since a lost device and its replacement often have
        the same name.

        Args:
            likely: only these count if one of them fits.

        Raises:
            ConfigError: none fits, or several do.
        """
        return find_member(word, self._names, likely, self._state_of)

    def _state_of(self, member: str) -> str:
        record = self._record
        if member == record.me:
            return "this node"
        if member in self.locked_out:
            return "locked out"
        if member in self._denied:
            return "denied"
        if member in record.here:
            return "live"
        if member in self._retired:
            return "retired"
        if member not in record.known or not record.known[member].date:
            return "awaited" if member in record.away else "not awaited"
        since = datetime.fromtimestamp(max(int(record.known[member].date), 0), UTC)
        return f"{'awaited' if member in record.away else 'gone'} since {since:%Y-%m-%d %H:%M} UTC"
