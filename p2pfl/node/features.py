"""Loads what stands on a node, when the node first asks for it by name.

No other file of the node may import the folders above it, so plain gossip runs without them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cached_property
from importlib import import_module
from typing import TYPE_CHECKING, Any

from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Busy
from p2pfl.node.exchange.responder import Handlers

if TYPE_CHECKING:
    from p2pfl.fleet.decisions import Decisions
    from p2pfl.fleet.restoring import Restoring
    from p2pfl.lockstep.member import Member
    from p2pfl.lockstep.mode import LockstepMode
    from p2pfl.lockstep.relay import Relay
    from p2pfl.models.keeper import Keeper
    from p2pfl.results.sealed_run import SealedRun
    from p2pfl.results.sealer import Sealer
    from p2pfl.updates.mode import EpochsMode
    from p2pfl.updates.replication.host import Host
    from p2pfl.updates.replication.inbox import Lock
    from p2pfl.updates.run import PlannedRun
    from p2pfl.updates.task import TaskTrainer

__all__ = [
    "Decisions",
    "EpochsMode",
    "Host",
    "Keeper",
    "Lock",
    "LockstepMode",
    "Member",
    "PlannedRun",
    "Relay",
    "Restoring",
    "SealedRun",
    "Sealer",
    "TaskTrainer",
]

_MODULES = {
    "Decisions": "p2pfl.fleet.decisions",
    "EpochsMode": "p2pfl.updates.mode",
    "Host": "p2pfl.updates.replication.host",
    "Keeper": "p2pfl.models.keeper",
    "Lock": "p2pfl.updates.replication.inbox",
    "LockstepMode": "p2pfl.lockstep.mode",
    "Member": "p2pfl.lockstep.member",
    "PlannedRun": "p2pfl.updates.run",
    "Relay": "p2pfl.lockstep.relay",
    "Restoring": "p2pfl.fleet.restoring",
    "SealedRun": "p2pfl.results.sealed_run",
    "Sealer": "p2pfl.results.sealer",
    "TaskTrainer": "p2pfl.updates.task",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    return getattr(import_module(_MODULES[name]), name)


class OnDemand:
    """A host's `hooks.Service` for a kind of run, which is loaded when its first member calls.

    Args:
        request: the type of the members' calls.
        load: returns the service that answers them.
    """

    def __init__(
        self, capability: Capability, request: type[Body], load: Callable[[], Relay | Host]
    ) -> None:
        self.capabilities: int = capability.value
        self.handlers: Handlers = {request: self}
        self._load = load
        self._called = asyncio.Event()

    @cached_property
    def _service(self) -> Relay | Host:
        self._called.set()
        return self._load()

    async def run(self) -> None:
        """Work until cancelled."""
        await self._called.wait()
        await self._service.run()

    def refusal(self, sender: str, request: Any) -> Busy | None:
        """See `Handler`."""
        return self._service.links.refusal(sender, request)

    def on_request(self, sender: str, request: Any) -> tuple[Body, Mixing | None]:
        """See `Handler`."""
        return self._service.links.on_request(sender, request)
