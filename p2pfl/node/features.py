"""Loads what stands on a node, when the node first asks for it by name.

No other file of the node may import `results`, `updates` or `lockstep`, so plain gossip runs
without them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cached_property
from importlib import import_module
from typing import TYPE_CHECKING

from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Busy, RoundSync, ShareUpdates
from p2pfl.node.exchange.responder import Handlers
from p2pfl.node.work import Spawn

if TYPE_CHECKING:
    from p2pfl.lockstep.links import RoundLinks
    from p2pfl.lockstep.member import Member
    from p2pfl.lockstep.mode import LockstepMode
    from p2pfl.node.components import Components
    from p2pfl.results.keeper import Keeper
    from p2pfl.results.sealed_run import SealedRun
    from p2pfl.results.sealer import Sealer
    from p2pfl.updates.mode import EpochsMode
    from p2pfl.updates.replication.host import Host
    from p2pfl.updates.replication.inbox import Lock
    from p2pfl.updates.run import PlannedRun
    from p2pfl.updates.task import TaskTrainer

__all__ = [
    "EpochsMode",
    "Keeper",
    "Lock",
    "LockstepMode",
    "Member",
    "PlannedRun",
    "SealedRun",
    "Sealer",
    "TaskTrainer",
]

_MODULES = {
    "EpochsMode": "p2pfl.updates.mode",
    "Keeper": "p2pfl.results.keeper",
    "Lock": "p2pfl.updates.replication.inbox",
    "LockstepMode": "p2pfl.lockstep.mode",
    "Member": "p2pfl.lockstep.member",
    "PlannedRun": "p2pfl.updates.run",
    "SealedRun": "p2pfl.results.sealed_run",
    "Sealer": "p2pfl.results.sealer",
    "TaskTrainer": "p2pfl.updates.task",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    return getattr(import_module(_MODULES[name]), name)


class RelayOnDemand:
    """The `hooks.Service` of a host for a lockstep, which is loaded when its first member calls."""

    def __init__(self, node: Components, spawn: Spawn) -> None:
        self.capabilities: int = Capability.LOCKSTEP.value
        self.handlers: Handlers = {RoundSync: self}
        self._node = node
        self._spawn = spawn
        self._called = asyncio.Event()

    @cached_property
    def links(self) -> RoundLinks:
        """They pass on the notes and updates of the rounds."""
        from p2pfl.lockstep.relay import Relay

        self._called.set()
        return Relay(self._node, self._spawn).links

    async def run(self) -> None:
        """Work until cancelled."""
        await self._called.wait()
        await self.links.run()

    def refusal(self, sender: str, request: RoundSync) -> Busy | None:
        """See `Handler`."""
        return self.links.refusal(sender, request)

    def on_request(self, sender: str, request: RoundSync) -> tuple[Body, Mixing | None]:
        """See `Handler`."""
        return self.links.on_request(sender, request)


class HostOnDemand:
    """The same for a run by epochs.

    Args:
        sealer: returns the node's, if it has one.
    """

    def __init__(self, node: Components, sealer: Callable[[], Sealer | None], spawn: Spawn) -> None:
        self.capabilities: int = Capability.UPDATES.value
        self.handlers: Handlers = {ShareUpdates: self}
        node.incompatible.may_host = True
        self._node = node
        self._sealer = sealer
        self._spawn = spawn
        self._called = asyncio.Event()

    @cached_property
    def host(self) -> Host:
        """It holds the run's common model."""
        from p2pfl.updates.replication.host import Host

        self._called.set()
        return Host(self._node, self._sealer(), self._spawn)

    async def run(self) -> None:
        """Work until cancelled."""
        await self._called.wait()
        await self.host.run()

    def refusal(self, sender: str, request: ShareUpdates) -> Busy | None:
        """See `Handler`."""
        return self.host.links.refusal(sender, request)

    def on_request(self, sender: str, request: ShareUpdates) -> tuple[Body, Mixing | None]:
        """See `Handler`."""
        return self.host.links.on_request(sender, request)
