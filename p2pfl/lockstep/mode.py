"""The `Mode` of a training loop in lockstep, whose model changes only in common rounds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire import Value
from p2pfl.lockstep.member import LockstepMember
from p2pfl.lockstep.relay import RoundRelay
from p2pfl.node.components import Components
from p2pfl.node.mode import Routine
from p2pfl.node.start import with_members_of
from p2pfl.ports import Checkpoint
from p2pfl.results.keeper import Keeper
from p2pfl.runtime.privacy import Spending
from p2pfl.runtime.work import Spawn

if TYPE_CHECKING:
    from p2pfl.node.hooks import Absence


class LockstepMode:
    """Takes part in rounds.

    After a crash it gets the model from the other members. Its checkpoints serve if all crash.

    Args:
        node: all its components exist already, but for `mode`, `peering` and `responder`.

    Attributes:
        member: the node's side of the rounds.
    """

    takes_exchanges = False
    spending: Spending | None = None
    absences: Absence | None = None

    def __init__(self, node: Components, *, keeper: Keeper, spawn: Spawn) -> None:
        self._keeper = keeper
        self.trainer = node.progress
        relay = RoundRelay(node, spawn)
        self.member = LockstepMember(
            me=node.id,
            config=node.config,
            state=node.state,
            learner=node.learner,
            peers=node.peers,
            links=relay.links,
            trust=node.trust,
            progress=node.progress,
            results=keeper.results,
            recorder=node.recorder,
            clock=node.clock,
        )
        self.capabilities = relay.capabilities
        self.handlers = relay.handlers
        self.loops: Mapping[str, Routine] = {
            "rounds": relay.run,
            "checkpoints": node.checkpointer.run,
        }
        self.update_rule = ["lockstep"]

    async def train(self) -> None:
        """Follow the rounds; the user's loop supplies the updates."""
        await self.member.run()

    def stays(self, reason: str) -> bool:
        """Return False, since the loop waits for the seal before it stops its node."""
        return False

    async def catch_up(self, peer: str, age: int) -> None:
        """Do nothing, since only the rounds say which model is the common one."""

    async def provenance(self) -> Provenance:
        """Tell which members' updates are in the model."""
        return with_members_of(self._keeper.latest(), self.member.provenance())

    async def complete(self, saved: Checkpoint) -> Checkpoint:
        """Return the checkpoint as it is, since the node's weights are the common model."""
        return saved

    def compared_fields(self) -> dict[str, Value]:
        """Return none, since the members compare their settings in the rounds."""
        return {}

    def describe(self) -> dict[str, Any] | None:
        """Tell the round, and for whom it waits."""
        return self.member.describe()
