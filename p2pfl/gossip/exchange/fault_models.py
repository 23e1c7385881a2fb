"""Warns a member without data whose sites are in robust mode, and it is not.

An invitation does not hold the fault model. Under the crash fault model this member would take the
sites' clipping for corrupt models, and suspend them all.
"""

from __future__ import annotations

import logging

from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet

log = logging.getLogger(__name__)


class FaultModelWatch:
    """Compares the fault model of callers with that of a node without data, which is `crash`.

    Attributes:
        warnings: at most one sentence.
    """

    def __init__(self) -> None:
        self.warnings: list[str] = []

    def on_call(self, packet: Packet) -> None:
        """Warn once if the sender is in robust mode."""
        if not self.warnings and packet.capabilities & Capability.ROBUST.value:
            self.warnings.append(
                f"'{packet.name}' runs with --fault-model byzantine and cannot mix with this "
                "member; start this one with that option too"
            )
            log.warning("%s", self.warnings[0])
