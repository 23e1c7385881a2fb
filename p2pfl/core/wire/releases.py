"""Tells the releases of p2pfl whose nodes mix with this one from those that must be upgraded.

A node tells them by the capabilities in each packet, and a command by the version in a status.
"""

from __future__ import annotations

import re

from p2pfl.core.wire.capabilities import ALL, Capability

OLDEST = "0.19"
"""The oldest release that mixes with this one."""
MUST_UPGRADE = f"must be upgraded to {OLDEST} or later"
OUTDATED = f"it runs an older p2pfl, and {MUST_UPGRADE}"
"""Says of a node why it is left out."""

_OF_EVERY_NODE = (Capability.EXPERIMENTS | Capability.SOURCES).value


def needed_upgrade(capabilities: int) -> str:
    """Say what the sender of a packet with these capabilities must do to mix; empty if nothing."""
    if capabilities & _OF_EVERY_NODE != _OF_EVERY_NODE and capabilities != ALL:
        return MUST_UPGRADE
    if capabilities & Capability.LOCKSTEP.value and not capabilities & Capability.UPDATES.value:
        return "must be upgraded to 0.20 or later to train with members="
    return ""


def is_outdated_version(version: object) -> bool:
    """Whether the field `version` of an untrusted status names no release from `OLDEST` on."""
    found = re.match(r"[0-9]{1,4}\.[0-9]{1,4}", version) if isinstance(version, str) else None
    return found is None or _numbers(found[0]) < _numbers(OLDEST)


def _numbers(release: str) -> list[int]:
    return [int(part) for part in release.split(".")]
