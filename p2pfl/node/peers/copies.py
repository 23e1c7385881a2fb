"""Notices a second process under a member's id, as on a device whose disk was cloned.

A node takes packets from only one process of an id, and refuses the other (`reply_cache.py`). A
late packet from before a restart is refused too, so only a process that keeps calling counts.
Nothing follows but a warning, which ends when that process has fallen silent.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from p2pfl.core.limits import put_bounded
from p2pfl.core.wire.messages import Packet
from p2pfl.gossip.rules.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.support.text import one_line

log = logging.getLogger(__name__)

_CALLS_MIN, _LASTING_S = 3, 5.0
SILENT_S = 90.0
"""Three of the longest pauses that a node makes between two calls to a missing peer."""
_KEPT_MAX = 64


@dataclass(slots=True)
class _Refused:
    process: tuple[int, int]
    address: str
    first_at: float
    last_at: float
    calls: int = 0

    @property
    def keeps_calling(self) -> bool:
        return self.calls >= _CALLS_MIN and self.last_at - self.first_at >= _LASTING_S


class DuplicateNodes:
    """The processes that this node refuses because it knows another with their id."""

    def __init__(self) -> None:
        self._refused: dict[str, _Refused] = {}

    def on_refusal(self, packet: Packet, now: float) -> None:
        """Count a refused packet, and log a copy when it becomes plain."""
        process = packet.incarnation, packet.floor // SEQS_PER_INCARNATION
        one = self._refused.get(packet.sender)
        # of several refused ones the latest is followed, or each would reset the other's count
        if one is None or now - one.last_at > SILENT_S or process > one.process:
            one = _Refused(process, packet.address, now, now)
            put_bounded(self._refused, packet.sender, one, _KEPT_MAX)
        if process == one.process:
            was_known = one.keeps_calling
            one.calls, one.last_at = one.calls + 1, now
            if one.keeps_calling and not was_known:
                log.warning("%s", copy_warning(f"{packet.name} ({packet.sender[:8]})", one.address))

    def addresses(self, now: float) -> dict[str, str]:
        """Return where each copy that still calls runs, by id."""
        lately = ((n, one) for n, one in self._refused.items() if now - one.last_at <= SILENT_S)
        return {node: one.address for node, one in lately if one.keeps_calling}


def copy_warning(who: str, address: str) -> str:
    """Say that the device at this address runs under a member's id, and what to do."""
    return one_line(
        f"{who} at {address} is refused, since its state was copied from a device with the same "
        "id, or is from a backup; stop it, delete identity.json in its state directory, and start "
        "it again"
    )
