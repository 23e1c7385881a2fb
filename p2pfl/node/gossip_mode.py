"""The usual `Mode`: cycles of training with exchanges between them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from p2pfl.core.mismatch import CORRECTED, FROZEN, PLAIN
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire import Value
from p2pfl.gossip.training.trainer import Trainer
from p2pfl.node import mode_parts
from p2pfl.node.exchange.responder import Handlers
from p2pfl.node.weighting import WeightingRider
from p2pfl.ports import Checkpoint

if TYPE_CHECKING:
    from p2pfl.node.components import Components
    from p2pfl.node.hooks import Absence, ModeService
    from p2pfl.node.mode import ModeInputs, Routine


class GossipMode:
    """Trains at the node's own pace, and waits only for slow members, as `speeds.py` says.

    Args:
        node: all its components exist already, but for `mode`, `peering` and `responder`.
        absences: see `Mode`; only with them does the node follow its members and spread decisions.

    Attributes:
        trainer: takes the cycles.
    """

    def __init__(
        self, node: Components, inputs: ModeInputs, absences: Absence | None = None
    ) -> None:
        self.absences = absences
        self._resumed = resumed = inputs.saved.provenance
        self._node = node
        if resumed.node_state.training_time is not None:
            node.state.staleness.time.restore(*resumed.node_state.training_time)
        self.trainer = Trainer(
            **mode_parts.trainer_arguments(node, inputs),
            before_cycle=node.decisions.rate.follow,
            before_update=self._before_update,
            is_halted=self._is_halted,
            # a loop waits in its own thread, so that it can always hand its steps over
            steps_allowed=(lambda: sys.maxsize)
            if node.learner.is_loop
            else node.speeds.steps_allowed,
        )
        self.spending = self.trainer.spending
        self.capabilities = mode_parts.exchange_capabilities(node)
        self.handlers: Handlers = {}
        self.loops: Mapping[str, Routine] = mode_parts.background_loops(node)
        node.rpc.riders.append(WeightingRider(node))
        if absences is not None:
            node.rpc.riders += [node.decisions, absences]
            self.capabilities |= node.decisions.capabilities
            node.decisions.rate.announce_saved()

    @property
    def update_rule(self) -> list[str]:
        """See `Mode`."""
        return self._node.state.rule.names

    def attach(self, name: str, service: ModeService) -> None:
        """Have a service run beside the training, in a task of this name."""
        self.capabilities |= service.capabilities
        self.handlers = {**self.handlers, **service.handlers}
        self.loops = {**self.loops, name: service.run}

    async def _before_update(self) -> None:
        run = self._node.current_run
        if run is not None and run.is_early():
            self._node.progress.cycles_of_run = 0  # or it might end before the others have trained
        if self.absences is not None:
            await self.absences.before_update()

    def _is_halted(self) -> bool:
        run = self._node.current_run
        return run is not None and run.halts_training()

    async def train(self) -> None:
        """Take cycles until a stop condition holds."""
        await self.trainer.train()

    def stays(self, reason: str) -> bool:
        """Return whether the node stays to end its run with the others."""
        run = self._node.current_run
        return run is not None and run.stays(reason)

    async def provenance(self) -> Provenance:
        """Tell who has trained the model, and when they last did so together."""
        absences, restoring = self.absences, self._node.restoring
        if restoring is not None:  # the last checkpoint may be the only copy of a replaced model
            await restoring.flush()
        provenance = (
            await absences.before_checkpoint() if absences else self._node.result().provenance
        )
        state = self._node.state
        time = state.staleness.time.saved(state.age, self._node.clock())
        rate = self._node.decisions.rate.decision
        provenance = provenance.with_node_state(training_time=time, swarm_rate=rate)
        if restoring is not None:
            provenance = restoring.provenance(provenance)
        run = self._node.current_run
        if run is not None:
            return run.provenance(provenance)
        if (resumed := self._resumed).progress:  # a loop may not have called `epochs` again yet
            return replace(
                provenance,
                progress=resumed.progress,
                trained_by=resumed.trained_by,
                score_history=resumed.score_history,
            )
        return provenance

    async def complete(self, saved: Checkpoint) -> Checkpoint:
        """Return the checkpoint as it is, since the node's state is all that gossip needs."""
        return saved

    def compared_fields(self) -> dict[str, Value]:
        """State the optimizer and its peak learning rate, and what is done with BatchNorm."""
        node, stage = self._node, self._node.state.rule.batch_norm
        fields = mode_parts.optimizer_fields(node)
        # not before its first step, since a script may still turn to epochs, where one key decides
        if node.learner.norm_control is not None and node.progress.learning_rate:
            fields["batchnorm"] = PLAIN if stage is None else FROZEN if stage.freezes else CORRECTED
        return fields

    def describe(self) -> dict[str, Any] | None:
        """Tell the state of the run; a node that does not seal has none."""
        run = self._node.current_run
        return None if run is None else run.describe()
