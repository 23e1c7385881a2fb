"""Loads what stands on a node, when the node first asks for it by name.

No other file of the node may import `results`, `lockstep` or `sums`, so plain gossip runs without
them. Secure sums need no entry: they use only the node's documents, and `build` starts them.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pfl.lockstep.member import Member
    from p2pfl.lockstep.mode import LockstepMode
    from p2pfl.lockstep.relay import Relay
    from p2pfl.results.keeper import Keeper
    from p2pfl.results.sealed_run import SealedRun
    from p2pfl.results.sealer import Sealer

__all__ = ["Keeper", "LockstepMode", "Member", "Relay", "SealedRun", "Sealer"]

_MODULES = {
    "Keeper": "p2pfl.results.keeper",
    "LockstepMode": "p2pfl.lockstep.mode",
    "Member": "p2pfl.lockstep.member",
    "Relay": "p2pfl.lockstep.relay",
    "SealedRun": "p2pfl.results.sealed_run",
    "Sealer": "p2pfl.results.sealer",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    return getattr(import_module(_MODULES[name]), name)
