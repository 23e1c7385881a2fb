"""The `Mode` of a node in a run by epochs, for a task file and for a script."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire import Value
from p2pfl.epochs.run import PlannedRun
from p2pfl.epochs.task import TaskTrainer
from p2pfl.node import mode_parts
from p2pfl.node.components import Components
from p2pfl.node.mode import Routine
from p2pfl.ports import Checkpoint

if TYPE_CHECKING:
    from p2pfl.node.hooks import Absence
    from p2pfl.runtime.privacy import Spending


class EpochsMode:
    """Shares compressed updates, and ends when the members have done their plans.

    Args:
        trainer: takes the steps of a task; None for a script, which takes its own.
    """

    absences: Absence | None = None

    def __init__(
        self,
        node: Components,
        run: PlannedRun,
        trainer: TaskTrainer | None,
        spending: Spending | None,
    ) -> None:
        self.update_rule = ["sparse_updates"]
        self.capabilities = mode_parts.exchange_capabilities(node) | run.capabilities
        self.handlers = run.handlers
        self.loops: Mapping[str, Routine] = mode_parts.background_loops(node)
        if trainer is not None:
            self.loops = {**self.loops, "sealer": trainer.follow_run}
        self.spending = spending
        self.trainer = trainer or node.progress
        self._node = node
        self._run = run
        self._trainer = trainer

    async def train(self) -> None:
        """Take a task's steps, or follow the run while a script takes its own."""
        await (self._run.run() if self._trainer is None else self._trainer.train())

    def stays(self, reason: str) -> bool:
        """Return whether the node stays to seal the last model with the others."""
        return self._run.stays(reason)

    async def provenance(self) -> Provenance:
        """Tell who has trained the model."""
        self._node.roll_call.observe()
        return self._run.provenance(self._run.keeper.latest_with_baseline())

    async def complete(self, saved: Checkpoint) -> Checkpoint:
        """Put the common model into a checkpoint, with a record of the updates in it."""
        return await self._run.checkpoint(saved)

    def compared_fields(self) -> dict[str, Value]:
        """State the epochs. Scripts compare their rates at equal progress, in their updates."""
        rates = {} if self._trainer is None else mode_parts.optimizer_fields(self._node)
        return rates | {"epochs": self._run.plan.epochs}

    def describe(self) -> dict[str, Any]:
        """Tell how far the run is, and what each member has done."""
        return self._run.describe()
