"""Attaches the links of a lockstep to a node: to a member, or to a host through which they meet."""

from __future__ import annotations

from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import RoundSync
from p2pfl.lockstep.links import RoundLinks
from p2pfl.node.components import Components
from p2pfl.node.exchange.responder import Handlers
from p2pfl.runtime.work import Spawn


class RoundRelay:
    """The `hooks.ModeService` that passes on the notes and updates of a lockstep's rounds."""

    def __init__(self, node: Components, spawn: Spawn) -> None:
        self.links = RoundLinks(
            me=node.id, peers=node.peers, rpc=node.rpc, clock=node.clock, spawn=spawn
        )
        self.capabilities: int = Capability.LOCKSTEP.value
        self.handlers: Handlers = {RoundSync: self.links}

    async def run(self) -> None:
        """Work until cancelled."""
        await self.links.run()
