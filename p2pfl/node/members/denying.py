"""Shuts a member out of the whole swarm or lets it in again, and spreads that (`spreading.py`).

A denial is a record like a retirement, but only an operator or a full table ends it.

A node refuses a denied member as it does one of `--deny`. So that member does not learn the record,
and its own decisions reach nobody until it is let in again. A denial holds whoever has made it:
two members that deny each other are both out, if both denials reach a third.
"""

from __future__ import annotations

import logging

from p2pfl.core.limits import put_bounded
from p2pfl.core.results.node_state import Denial
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet
from p2pfl.errors import ConfigError
from p2pfl.node.members.decision_table import KEPT_MAX, is_in_force, next_version
from p2pfl.node.members.owner import Owner
from p2pfl.node.members.record import DENIED_EXTENSION
from p2pfl.node.members.roll_call import RollCall
from p2pfl.node.members.spreading import Spreading
from p2pfl.support.text import one_line, printable
from p2pfl.support.units import list_text

log = logging.getLogger(__name__)


class Denying:
    """Enforces the denials in a node's record, and keeps them equal to those of its peers."""

    def __init__(self, node: Owner, roll_call: RollCall) -> None:
        self._node = node
        self._roll_call = roll_call
        self._record = roll_call.record
        self._warned_of: dict[str, None] = {}
        self.is_unsaved = False
        self.spreading = Spreading(
            node,
            self._record.denials,
            extension=DENIED_EXTENSION,
            capability=Capability.DENIALS,
            kind=Denial,
            on_change=self._on_change,
        )

    def enforce_saved(self) -> None:
        """Shut out those who were denied before this start."""
        for denial in self._record.denied().values():
            self._node.trust.shut_out(denial.node)
            log.warning("%s %s", _named(denial), _news(denial, is_denied=True))

    def on_packet(self, packet: Packet) -> None:
        """Enter a member's denials, or warn once that it cannot follow those of this node."""
        self.spreading.on_packet(packet)
        if packet.capabilities & Capability.DENIALS.value or packet.sender in self._warned_of:
            return
        if denied := self._record.denied():
            put_bounded(self._warned_of, packet.sender, None, self._node.config.limits.max_peers)
            log.warning(
                "%s follows no denials in its mode, so it may still mix with %s; "
                "restart it with --deny",
                one_line(packet.name),
                list_text([_named(one) for one in denied.values()]),
            )

    def _on_change(self, denial: Denial, is_denied: bool) -> None:
        node = self._node
        if denial.node == node.id:  # it only passes that on
            return
        if is_denied:
            node.trust.shut_out(denial.node)
        else:
            node.trust.let_in(denial.node)
        self._warned_of.clear()
        news = _news(denial, is_denied=is_denied)
        log.warning("%s %s", _named(denial), news)
        node.recorder.notice("denied" if is_denied else "allowed", news, denial.node)
        self.is_unsaved = True

    def decide(self, member: str, name: str, *, is_lifted: bool, by: str = "") -> None:
        """Deny a member, or lift its denial; `by` names the device that asks, if it is another.

        Raises:
            ConfigError: the table cannot take it; nothing has changed.
        """
        denials = self._record.denials
        is_full = member not in denials and len(self._record.denied()) >= KEPT_MAX
        if is_full and not is_lifted:  # the oldest denial would end
            raise ConfigError(
                f"{KEPT_MAX} members are denied, which is the limit; allow one that is gone for "
                "good, or give each node a --deny-list"
            )
        version = next_version(denials, member, self._node.today())
        by = printable(by or self._node.config.name)[:64]
        self.spreading.enter(Denial(member, name, version, by, is_lifted))
        if is_in_force(denials.get(member)) == is_lifted:
            raise ConfigError(
                f"a member has allowed {one_line(name)} with the highest version, so no denial "
                f"can follow; restart each node with --deny {member}"
            )
        self._roll_call.observe()


def _named(denial: Denial) -> str:
    return f"{one_line(denial.name)} ({denial.node[:8]})"


def _news(denial: Denial, *, is_denied: bool) -> str:
    if is_denied:
        return f"was denied at {one_line(denial.by)}; `p2pfl allow {denial.node[:8]}` lets it in"
    if denial.is_lifted:
        return f"was allowed again at {one_line(denial.by)}"
    return f"is no longer denied, since a node remembers only the newest {KEPT_MAX} denials"
