"""The usual `Mode`: cycles of training with exchanges between them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.core.results.provenance import UNKNOWN, Provenance
from p2pfl.core.wire.capabilities import Capability
from p2pfl.node.components import Components
from p2pfl.node.exchange.responder import Handlers
from p2pfl.node.hooks import Run, Service
from p2pfl.node.training.trainer import Trainer
from p2pfl.node.weighting import WeightingRider
from p2pfl.node.work import Spawn
from p2pfl.ports import Clock, Executor

if TYPE_CHECKING:
    from p2pfl.node.mode import Routine


class GossipMode:
    """Trains at the node's own pace, and waits for nobody.

    Args:
        node: all its components exist already, but for `mode`, `peering` and `responder`.
        executor: runs the learner.
        queued_s: returns how long the calling thread has waited for a processor so far.
        resumed: describes the checkpoint that the node starts from.

    Attributes:
        trainer: takes the cycles.
    """

    takes_exchanges = True

    def __init__(
        self,
        node: Components,
        *,
        executor: Executor,
        rng: np.random.Generator,
        spawn: Spawn,
        queued_s: Clock,
        resumed: Provenance = UNKNOWN,
    ) -> None:
        self._resumed = resumed
        self._node = node
        self._executor = executor
        self.trainer = self._make_trainer(rng, spawn, queued_s)
        self.spending = self.trainer.spending
        self.capabilities = Capability.HANDS_OVER.value if node.learner.cues else 0
        self.capabilities |= node.masses.capabilities
        node.rpc.riders.append(WeightingRider(node))
        self.handlers: Handlers = {}
        loops: dict[str, Routine] = {"checkpoints": node.checkpointer.run}
        if node.keeper is not None:
            loops["keeper"] = node.keeper.run
        if node.status is not None:
            loops["sketches"] = node.status.sketch
        self.loops: Mapping[str, Routine] = loops

    @property
    def update_rule(self) -> list[str]:
        """See `Mode`."""
        return ["sparse_updates"] if self._node.learner.plan else self._node.state.rule.names

    @property
    def _run(self) -> Run | None:
        return self._node.current_run

    def attach(self, name: str, service: Service) -> None:
        """Have a service run beside the training, in a task of this name."""
        self.capabilities |= service.capabilities
        self.handlers = {**self.handlers, **service.handlers}
        self.loops = {**self.loops, name: service.run}

    def _make_trainer(self, rng: np.random.Generator, spawn: Spawn, queued_s: Clock) -> Trainer:
        node, initiator = self._node, self._node.initiator
        return Trainer(
            config=node.config,
            learner=node.learner,
            state=node.state,
            progress=node.progress,
            peers=node.peers,
            masses=node.masses,
            rest=node.rest,
            throttle=node.throttle,
            keeper=node.keeper,
            recorder=node.recorder,
            clock=node.clock,
            rng=rng,
            executor=self._executor,
            queued_s=queued_s,
            scratch=node.scratch,
            neighbours=initiator.neighbours,
            pace=node.pace,
            calls=node.calls,
            after_cycle=lambda met: spawn(initiator.after_cycle(met), name="exchanges"),
            before_update=self._before_update,
            is_halted=self._is_halted,
            before_pause=node.checkpointer.save_if_due,
        )

    def _before_update(self) -> None:
        if self._run is not None and self._run.is_early():
            self._node.progress.cycles_of_run = 0  # or it might end before the others have trained

    def _is_halted(self) -> bool:
        """A loop waits by itself, and its node must be ready for whatever it hands over."""
        run = self._node.current_run
        return run is not None and not self._node.learner.is_loop and run.halts_training()

    async def train(self) -> None:
        """Take cycles until a stop condition holds."""
        await self.trainer.train()

    def stays(self, reason: str) -> bool:
        """Return whether the node stays to end its run with the others."""
        return self._run is not None and self._run.stays(reason)

    async def catch_up(self, peer: str, age: int) -> None:
        """Download the peer's model if it is far ahead of this node's."""
        await self._node.puller.catch_up(peer, age)

    async def provenance(self) -> Provenance:
        """Tell who has trained the model, and when they last did so together."""
        keeper = self._node.keeper
        provenance = await keeper.before_checkpoint() if keeper else self._node.result().provenance
        if self._run is not None:
            return self._run.provenance(provenance)
        if (resumed := self._resumed).progress:  # a loop may not have called `epochs` again yet
            return replace(
                provenance,
                progress=resumed.progress,
                trained_by=resumed.trained_by,
                score_history=resumed.score_history,
            )
        return provenance

    def describe(self) -> dict[str, Any] | None:
        """Tell the state of the run; a node that does not seal has none."""
        return None if self._run is None else self._run.describe()
