"""Tells the releases of p2pfl whose nodes mix with this one from those that must be upgraded.

Every packet has its sender's capabilities, which give away most earlier releases. But 0.16 has
those of 0.17, and differs only in the version that its status states. So with
`status.enabled = false` it passes for 0.17, as does 0.15 outside plain gossip.
"""

from __future__ import annotations

import re
from functools import lru_cache

from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet
from p2pfl.core.wire.wire import unpack_values

OLDEST = "0.17"
"""The oldest release that mixes with this one."""
MUST_UPGRADE = f"must be upgraded to {OLDEST} or later"
UNSTATED = "0.15 or earlier"
"""Stands for the version of a node that states none."""

_SINCE_0_15 = Capability.DIRECTORY.value
_DECISIONS = (Capability.RETIREMENTS | Capability.DENIALS).value
_OF_0_15 = Capability.RETIREMENTS.value


def release_in(version: object) -> str:
    """Return the release that the field `version` of an untrusted status names."""
    found = re.match(r"[0-9]{1,4}\.[0-9]{1,4}", version) if isinstance(version, str) else None
    return found[0] if found else UNSTATED


def release_of(packet: Packet) -> str | None:
    """Return the release of a packet's sender; None if the packet does not tell."""
    capabilities = packet.capabilities
    if not capabilities & _SINCE_0_15 or capabilities & _DECISIONS == _OF_0_15:
        return UNSTATED
    if not packet.statuses or packet.statuses[0].node != packet.sender:
        return None
    return _release_stated(packet.statuses[0].values)


@lru_cache(maxsize=256)
def _release_stated(status_values: bytes) -> str:
    """Cached, since a peer's packets repeat one status for a second."""
    return release_in(unpack_values(status_values, only="version").get("version"))


@lru_cache(maxsize=16)
def is_outdated(release: str) -> bool:
    """Whether a result of `release_in` or `release_of` is before `OLDEST`."""
    return release == UNSTATED or _numbers(release) < _numbers(OLDEST)


def upgrade_text(release: str) -> str:
    """Say of a node with this release why it is left out."""
    return f"it runs p2pfl {release}, and {MUST_UPGRADE}"


def _numbers(release: str) -> list[int]:
    return [int(part) for part in release.split(".")]
