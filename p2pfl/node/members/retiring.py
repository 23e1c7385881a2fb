"""Retires a member that has gone for good, and spreads that to all others (`spreading.py`).

The record (`record.py`) holds a `Retirement` for each member that was ever retired.
Whoever hears from a retired member marks that version as returned, which wins over it. So a node
that slept through the return cannot retire it again. A return that no such node has heard does not
count.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from p2pfl.core.results.node_state import Retirement
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet
from p2pfl.errors import ConfigError
from p2pfl.node.members.decision_table import is_in_force, next_version
from p2pfl.node.members.owner import Owner
from p2pfl.node.members.reach import wait_for_peers
from p2pfl.node.members.record import RETIRED_EXTENSION
from p2pfl.node.members.roll_call import RollCall
from p2pfl.node.members.spreading import Spreading
from p2pfl.support.text import one_line

log = logging.getLogger(__name__)


class Retiring:
    """Keeps the retirements in a node's record equal to those of its peers."""

    def __init__(self, node: Owner, roll_call: RollCall) -> None:
        self._node = node
        self._roll_call = roll_call
        self._retirements = roll_call.record.retirements
        self.spreading = Spreading(
            node,
            self._retirements,
            extension=RETIRED_EXTENSION,
            capability=Capability.RETIREMENTS,
            kind=Retirement,
            on_change=self._on_change,
        )

    def on_packet(self, packet: Packet) -> None:
        """Enter a member's retirements, and end its own."""
        self.spreading.on_packet(packet)
        for node in (packet.sender, self._node.id):
            if (known := self._retirements.get(node)) and not known.has_returned:
                self.spreading.enter(replace(known, has_returned=True))

    def _on_change(self, retirement: Retirement, is_retired: bool) -> None:
        if retirement.node == self._node.id:
            return
        if not (is_retired or retirement.has_returned):  # a full table has dropped it as its oldest
            return
        news = "is retired, and nobody waits for it" if is_retired else "is a member again"
        log.warning("%s %s", one_line(retirement.name), news)
        self._node.recorder.notice("retired" if is_retired else "returned", news, retirement.node)

    async def retire(self, member: str, name: str) -> None:
        """Retire the member with this id, and wait for a while until its peers know.

        Raises:
            ConfigError: it may not be retired.
        """
        is_live = ConfigError(
            f"{one_line(name)} is a live member; stop it and wait until the status shows it as "
            f"gone, or shut it out with `p2pfl deny {member[:8]}`"
        )
        if member in self._node.peers.unsuspected():
            raise is_live
        version = next_version(self._retirements, member, self._node.today())
        self.spreading.enter(Retirement(member, name, version))
        if not is_in_force(self._retirements.get(member)):
            raise ConfigError(
                f"a member has told of retirements with the highest version, so {one_line(name)} "
                f"cannot be retired; restart each node with --deny {member[:8]}"
            )
        self._roll_call.observe()
        await wait_for_peers(self.spreading.reach)
        if not is_in_force(self._retirements.get(member)):  # a peer still hears from it
            raise is_live
