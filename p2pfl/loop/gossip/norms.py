"""The norm layers of a loop in gossip, whose optimizers are watched only if they are to freeze."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

from p2pfl.loop.background.learner import LoopLearner

if TYPE_CHECKING:
    from p2pfl.gossip.rules.update.batch_norm import BatchNormStage


class LoopNorms:
    """A `NormControl` for any loop; without that stage it does nothing."""

    def __init__(self, learner: LoopLearner, stage: BatchNormStage | None) -> None:
        self._control = learner.followed_norms = None if stage is None else stage.control
        self._undo = ExitStack()
        if stage is None:
            return
        self._undo.callback(stage.control.close)
        if stage.freezes and (contract := learner.contract) is not None:
            from p2pfl.learning.pytorch.optimizer_watch import TorchOptimizerWatch

            stage.control.watch = watch = TorchOptimizerWatch(
                contract.optimizers, contract.parameters
            )
            contract.steps.listeners.append(watch)
            self._undo.callback(contract.steps.listeners.remove, watch)

    def follow(self) -> None:
        """Call after each step."""
        if self._control is not None:
            self._control.follow()

    def suspend(self) -> None:
        """Call before the script is shown another model; loading the own one undoes it."""
        if self._control is not None:
            self._control.suspend()

    def close(self) -> None:
        """Make the layers plain for good."""
        self._undo.close()
