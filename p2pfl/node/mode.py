"""The way in which a node trains with the others: by gossip, by epochs, or in lockstep.

A node chooses when it is built. Only a script states its epochs later, so its node begins in gossip
and changes its mode once (`Node.begin_planned_run`).
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire import Value
from p2pfl.node.exchange.responder import Handlers
from p2pfl.ports import Checkpoint

if TYPE_CHECKING:
    from p2pfl.node.training.privacy import Spending

Routine: TypeAlias = Callable[[], Coroutine[Any, Any, None]]


class Mode(Protocol):
    """Everything in which the modes differ.

    Attributes:
        capabilities: the bits that the node announces for this mode.
        handlers: answer the requests that only this mode knows.
        loops: run beside `train` for as long as the node does, by the names of their tasks.
        takes_exchanges: whether peers may mix their models with this node's.
        spending: schedules the steps of a private node; None without privacy.
    """

    capabilities: int
    handlers: Handlers
    loops: Mapping[str, Routine]
    takes_exchanges: bool
    spending: Spending | None

    @property
    def update_rule(self) -> list[str]:
        """Names the stages that an update goes through."""

    async def train(self) -> None:
        """Train until cancelled.

        Raises:
            Finished: a stop condition holds.
        """

    def stays(self, reason: str) -> bool:
        """Return whether the node stays for now, although this stop condition holds."""

    async def catch_up(self, peer: str, age: int) -> None:
        """Take the model of a peer that was just met, if its age calls for that."""

    async def provenance(self) -> Provenance:
        """Describe the model as it is now, for a checkpoint."""

    async def complete(self, saved: Checkpoint) -> Checkpoint:
        """Add to a checkpoint what this mode needs after a restart."""

    def compared_fields(self) -> dict[str, Value]:
        """Return the fields of the status from which peers notice unequal settings."""

    def describe(self) -> dict[str, Any] | None:
        """Return the entry `progress` of the status, which tells how far the run is."""
